"""What the fork server imports, so that the processes forked from it need not."""

import gc

gc.disable()

import torch._dynamo  # noqa: E402, F401  # which the first optimizer would import

import midway_hub.cli  # noqa: E402
import midway_hub.training.__main__  # noqa: E402
import midway_hub.training.runs.chain  # noqa: E402
import midway_hub.training.runs.finetuning  # noqa: E402, F401

gc.freeze()
gc.enable()
