"""What a run needs, known before it starts: cores and main memory from its settings alone, and its steps and disk."""

import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from midway_hub.training.data.loader import MAX_DEVICE_PIXELS
from midway_hub.training.data.workers import START_METHOD
from midway_hub.training.engine.cluster import devices_and_nodes
from midway_hub.training.engine.protocol import Plan
from midway_hub.training.engine.resources import GIB
from midway_hub.training.recipes.configuration import Configuration
from midway_hub.training.report.export_check import check_exportable
from midway_hub.training.runs.finetuning import build_task
from midway_hub.training.runs.pretraining import make_trainable
from midway_hub.training.runs.pretraining_config import RunConfig, make_plan
from midway_hub.training.tasks.config import FlowConfig, SegmentationConfig, make_task_plan, plan_batches
from midway_hub.training.tasks.data import SCENES_PER_EPOCH

PROCESS_BYTES = 3 * GIB  # of a training process without its data: the libraries, and a checkpoint as it is saved
WORKER_BYTES = GIB // 4  # of a forked data loader worker without its batch; see benchmarks/speed/workers.py
SPAWNED_WORKER_BYTES = GIB  # of one that imports the libraries itself
EXAMPLE_BYTES = 16  # per pixel of a labelled example: at most two frames, their flow and two masks
ACTIVATION_BYTES = 2048  # per pixel of the input, roughly those of a ViT-S with its head; on a CPU they are main memory
CACHED_BYTES = 8  # per pixel of a view in `data.cache`: two blocks of a ViT-S in float16
CACHED_ASPECT_RATIO = 16 / 9  # of its images
CPU_THREADS = 4  # of a process that trains on the CPU
OPTIMIZER_COPIES = 2  # of the trained weights in a checkpoint: AdamW's moments


@dataclass(frozen=True)
class HostNeeds:
    """What a run needs besides its GPUs, to whose memory it fits its passes.

    Attributes:
        processes: Training processes on all nodes.
        workers: Data loader workers per process.
        cores: CPU cores per process.
        memory_gb: An estimate of the main memory per node, in GiB, for frames of up to 720p.
    """

    processes: int
    workers: int
    cores: int
    memory_gb: int


def host_needs(config: Configuration, *, gpus: bool) -> HostNeeds:
    """Check that a run's settings suit its processes, and compute its needs. This reads no data.

    Args:
        config: The run's configuration.
        gpus: Whether its machine has GPUs.

    Raises:
        ConfigError: The processes cannot share a batch.
        ValueError: The settings do not suit the devices.
    """
    engine = config.engine
    if engine.accelerator == "cuda" and not gpus:
        raise ValueError("engine.accelerator=cuda needs GPUs; remove --no-gpus, or add engine.accelerator=cpu")
    on_gpu = gpus and engine.accelerator in ("auto", "cuda")
    engine.check_accelerator("cuda" if on_gpu else "cpu")
    devices, nodes = _devices_and_nodes(config, gpus=gpus)
    plan = plan_without_data(config, gpus=gpus)

    # The size of a micro-batch
    data: Any = config.data  # type: ignore[attr-defined]  # every kind has one
    samples = plan.visits_per_micro_batch * getattr(data, "pairs_per_visit", 1)
    pixels, sample_bytes = _sample_size(config, on_gpu=on_gpu)
    batch_bytes = samples * sample_bytes

    # Every worker builds one, and others wait in a queue. Torch rounds pinned memory up to a power of two.
    workers = getattr(data, "workers", 0)
    queued_bytes = 2 ** math.ceil(math.log2(batch_bytes)) if on_gpu else batch_bytes
    is_forked = (getattr(data, "start_method", None) or START_METHOD) == "fork"
    memory = PROCESS_BYTES + workers * ((WORKER_BYTES if is_forked else SPAWNED_WORKER_BYTES) + batch_bytes)
    memory += (workers * getattr(data, "prefetch", 0) + engine.accumulate) * queued_bytes
    if getattr(data, "reuse", False):
        memory += max(1, workers) * (data.epoch_examples or SCENES_PER_EPOCH) * sample_bytes
    if cache := getattr(data, "cache", None):  # every process keeps all views, and trains on small crops of them
        short_sides = [*cache.short_sides, *([cache.partial_short_side] if cache.partial else [])]
        memory += cache.limit * sum(CACHED_ASPECT_RATIO * side**2 for side in short_sides) * CACHED_BYTES
    elif not on_gpu:
        memory += samples * pixels * ACTIVATION_BYTES
    cores = workers + (1 if on_gpu else CPU_THREADS)
    return HostNeeds(devices * nodes, workers, cores, memory_gb=math.ceil(devices * memory / GIB))


def plan_without_data(config: Configuration, *, gpus: bool) -> Plan:
    """Return the plan of a run on a single item, whose batch sizes are those of the real one."""
    world_size = math.prod(_devices_and_nodes(config, gpus=gpus))
    if isinstance(config, RunConfig):
        return make_plan(config, items=1, world_size=world_size)
    if isinstance(config, FlowConfig | SegmentationConfig):
        return make_task_plan(config, items=1, world_size=world_size)
    batch_size, optimization = config.data.batch_size, config.task.optimization  # type: ignore[attr-defined]
    return plan_batches(config, batch_size, optimization, examples_per_epoch=1, world_size=world_size)


def _devices_and_nodes(config: Configuration, *, gpus: bool) -> tuple[int, int]:
    """Return the processes per node, which is 1 for `auto` on a machine that has no GPU to count, and the nodes."""
    devices, nodes = devices_and_nodes(config.engine, "cuda" if gpus and config.engine.accelerator != "cpu" else "cpu")
    return max(1, devices), nodes


def _sample_size(config: Configuration, *, on_gpu: bool) -> tuple[int, int]:
    """Return the pixels that the network gets of one sample, and the bytes in which a worker passes it on."""
    if isinstance(config, RunConfig):
        needs = config.needs
        frames = needs.frames.count
        groups = [crops for crops in needs.crops.values() if crops.pixels]
        pixels = sum(len(crops.frames or range(frames)) * crops.count * math.prod(crops.size) for crops in groups)
        data = config.data
        if data.augment == "device" or (data.augment == "auto" and on_gpu):  # whole frames, or views if they are larger
            frame_pixels = math.prod(data.world.size) if data.source == "synthetic" else MAX_DEVICE_PIXELS
            return pixels, 3 * max(pixels, frames * frame_pixels)
        return pixels, (EXAMPLE_BYTES if needs.flow else 3) * pixels

    is_task = isinstance(config, FlowConfig | SegmentationConfig)
    pixels = math.prod(config.data.example_size() if is_task else config.data.size)  # type: ignore[attr-defined]
    return (2 if isinstance(config, FlowConfig) else 1) * pixels, EXAMPLE_BYTES * pixels


def rehearse(config: Configuration, plan: Plan, export: Path) -> int | None:
    """Build a run's network from its initial weights, and save it untrained, for the runs that start from it.

    Returns:
        The most bytes that the run's checkpoints and export take; None for a kind of run that needs its data for this.

    Raises:
        ConfigError, ValueError: The settings do not suit the initial weights.
    """
    trainable: Any
    if isinstance(config, RunConfig):
        trainable, _ = make_trainable(config, plan)
    elif isinstance(config, FlowConfig | SegmentationConfig):
        trainable = build_task(config, plan.run_length)
    else:
        return None

    network = trainable.network
    weights = sum(tensor.nbytes for tensor in network.state_dict().values())
    trained = sum(parameter.nbytes for parameter in network.parameters() if parameter.requires_grad)
    keeps_best = not isinstance(config, RunConfig) and config.evaluation.keep_best is not None
    checkpoint = (1 + keeps_best) * weights + OPTIMIZER_COPIES * trained
    check_exportable(trainable)
    trainable.export().save_pretrained(export)

    # The oldest checkpoint is deleted only after the next one is written
    engine = config.engine
    kept = engine.keep_last + 1 + (plan.run_length.steps // engine.keep_every_steps if engine.keep_every_steps else 0)
    return kept * checkpoint + weights
