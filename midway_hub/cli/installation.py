"""Report on this installation: versions, devices, video readers, cache."""

import os
import platform
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from midway_hub._utils.files.caches import is_writable
from midway_hub._utils.installation import versions_of

PACKAGES = (
    *("midway-hub", "torch", "timm", "transformers", "huggingface-hub", "safetensors", "numpy", "pillow", "requests"),
    *("av", "decord", "torchcodec", "torchvision", "lightning-fabric", "gradio"),
)
LITTLE_DISK = 2.0  # GiB, about the size of the largest checkpoint
HIDES_DAMAGE = "used only with --reader, because it does not report damaged frames"


def examine() -> dict[str, Any]:
    """Return `versions`, `devices`, `readers`, `cache`, `would_use` and `advice`, a list of sentences."""
    import torch
    from huggingface_hub import constants

    from midway_hub.media.samples import sample_clip
    from midway_hub.media.video import READERS, available_readers, open_video
    from midway_hub.models.running.devices import checked_device, default_device, gpu_problem
    from midway_hub.models.running.precision import explain_precision
    from midway_hub.registry import DEFAULT_CHECKPOINT

    # The GPUs, and what keeps them from being used
    indices = range(torch.cuda.device_count())
    gpu_advice = [*dict.fromkeys(filter(None, map(gpu_problem, indices)))]  # an old driver concerns all of them
    gpus = []
    with suppress(RuntimeError):  # CUDA cannot start
        gpus = [torch.cuda.get_device_properties(index) for index in indices]
    device = default_device(warn=False)
    try:
        precision = explain_precision(checked_device(device))
    except RuntimeError as error:
        precision = "unknown"
        gpu_advice.append(str(error))
    if torch.version.cuda and not indices and shutil.which("nvidia-smi"):
        gpu_advice.append(
            "torch finds no GPU, although a driver is installed; check nvidia-smi and CUDA_VISIBLE_DEVICES"
        )

    folder = Path(constants.HF_HUB_CACHE)
    existing = next(parent for parent in (folder, *folder.parents) if os.access(parent, os.F_OK))
    with open_video(sample_clip()) as reader:
        reader_used = reader.name
    report: dict[str, Any] = {
        "versions": {
            "python": platform.python_version(),
            "platform": f"{platform.system()} {platform.machine()}",
            **versions_of(PACKAGES),
        },
        "devices": {
            "cpu_threads": torch.get_num_threads(),
            "cuda": [f"{gpu.name}, {gpu.total_memory / 2**30:.0f} GiB" for gpu in gpus],
            "mps": torch.backends.mps.is_available(),
            "torch_built_for_cuda": torch.version.cuda,
        },
        "readers": {
            name: said if READERS[name].reports_damage or not said[0].isdigit() else f"{said}, {HIDES_DAMAGE}"
            for name, said in available_readers().items()
        },
        "cache": {
            "folder": str(folder),
            "writable": is_writable(folder),
            "free_gib": round(shutil.disk_usage(existing).free / 2**30, 1),
            "endpoint": constants.ENDPOINT,
            "offline": constants.HF_HUB_OFFLINE,
        },
        "would_use": {
            "device": str(device),
            "precision": precision,
            "reader_for_the_sample_clip": reader_used,
            "demo_model": DEFAULT_CHECKPOINT,
        },
    }
    return {**report, "advice": [*_advice(report["readers"], report["cache"]), *gpu_advice]}


def _advice(readers: dict[str, str], cache: dict[str, Any]) -> Iterator[str]:
    if "pyav" in readers and not readers["pyav"][:1].isdigit():
        yield f"PyAV cannot be used ({readers['pyav']}); reinstall it: pip install --force-reinstall av"
    if not cache["writable"]:
        yield f"the cache {cache['folder']} is not writable; set HF_HOME to a writable folder"
    if cache["free_gib"] < LITTLE_DISK:
        yield f"only {cache['free_gib']} GiB are free and a checkpoint needs up to 2 GiB; set HF_HOME to a larger disk"
    if cache["offline"]:
        yield "HF_HUB_OFFLINE or TRANSFORMERS_OFFLINE is set, so only cached and bundled checkpoints can be loaded"
