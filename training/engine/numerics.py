"""Set and restore torch's process-wide flags for TF32 and deterministic algorithms."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from midway_hub.training.engine.settings import EngineSettings


def configure_numerics(settings: EngineSettings, accelerator: str) -> None:
    """Apply `engine.tf32` and `engine.deterministic` to this process."""
    # Lightning Fabric reads torch's legacy flag, which raises if only the newer `fp32_precision` was set.
    tf32_already_set = torch.backends.cuda.matmul.fp32_precision == "tf32"
    if accelerator == "cuda" and (settings.tf32 or tf32_already_set):
        torch.backends.cuda.matmul.allow_tf32 = True

    if settings.deterministic:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
        # Some CUDA kernels, such as the backward pass of grid_sample, have no deterministic version: only warn.
        torch.use_deterministic_algorithms(True, warn_only=accelerator != "cpu")
        if accelerator == "cuda":
            # With `warn_only`, fused attention would keep its nondeterministic backward pass.
            _enable_fused_attention(flash=False, efficient=False, cudnn=False)


@contextmanager
def preserved_numerics() -> Iterator[None]:
    """On exit, restore the torch flags that `configure_numerics` changes."""
    cuda = torch.backends.cuda
    deterministic = torch.are_deterministic_algorithms_enabled()
    warn_only = torch.is_deterministic_algorithms_warn_only_enabled()
    flash = cuda.flash_sdp_enabled()
    efficient = cuda.mem_efficient_sdp_enabled()
    cudnn = cuda.cudnn_sdp_enabled()
    try:
        with preserved_matmul_precision():
            yield
    finally:
        torch.use_deterministic_algorithms(deterministic, warn_only=warn_only)
        _enable_fused_attention(flash=flash, efficient=efficient, cudnn=cudnn)


@contextmanager
def preserved_matmul_precision() -> Iterator[None]:
    """On exit, restore the float32 matmul precision, whether it was set with torch's legacy or its newer API."""
    backends = (torch.backends.cuda.matmul, torch.backends.mkldnn.matmul)
    backend_precisions = {backend: backend.fp32_precision for backend in backends}
    try:
        legacy_precision = torch.get_float32_matmul_precision()
    except RuntimeError:  # only `fp32_precision` was set, so the legacy flag is at its default
        legacy_precision = "highest"

    try:
        yield
    finally:
        torch.set_float32_matmul_precision(legacy_precision)
        for backend, precision in backend_precisions.items():
            backend.fp32_precision = "none"  # inherit from `torch.backends.fp32_precision`, if it did before
            if backend.fp32_precision != precision:
                backend.fp32_precision = precision


def _enable_fused_attention(*, flash: bool, efficient: bool, cudnn: bool) -> None:
    torch.backends.cuda.enable_flash_sdp(flash)
    torch.backends.cuda.enable_mem_efficient_sdp(efficient)
    torch.backends.cuda.enable_cudnn_sdp(cudnn)
