"""What the bare fork server imports: the large libraries that transformers brings in."""

import gc

gc.disable()

import scipy.optimize  # noqa: E402, F401
import torch._dynamo  # noqa: E402, F401
import torchvision  # noqa: E402, F401

gc.freeze()
gc.enable()
