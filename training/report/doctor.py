"""Profile data loading and the training step, forecast a run's time, memory and disk use, and suggest speed-ups."""

import math
import shutil
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import Any, Literal

import numpy as np
import psutil
import torch
from torch import Tensor
from torch.utils.benchmark import Timer

from midway_hub._utils.console import text_table
from midway_hub.inference.collecting import total_memory
from midway_hub.models.states import without_published_weights
from midway_hub.training.data.clip import Clip, ClipSource, SampleError, ShardedSource, order_of
from midway_hub.training.data.flow_provider import FlowAsked
from midway_hub.training.data.needs import Needs
from midway_hub.training.data.packs.forecast import usable_cores
from midway_hub.training.data.views import apply_views, apply_views_batched, draw_views, normalise_views
from midway_hub.training.engine.protocol import Trainable

MIN_SPEEDUP = 1.05  # a change is recommended only if it speeds the run up by more than this factor
USABLE_FRACTION = 0.9  # of the memory or the free disk space, which a run may take up


@dataclass(frozen=True)
class Measured:
    """Timings and sizes measured on this data and machine; None where a value was not measured."""

    reading: float  # seconds per frame pair to read and decode it from the source, on one core
    augmenting: float  # seconds per pair to compute its views, on one core
    step: float  # seconds per pair for the forward pass, backward pass and update, on one device
    step_bf16: float | None = None  # the same with bfloat16 autocast; fp16 is assumed to be equally fast
    augmenting_on_device: float | None = None  # seconds per pair
    reading_packed: float | None = None  # seconds per pair to decode the same frames from a pack, on one core
    memory_fixed: int = 0  # bytes of weights, optimizer state and program on one device
    memory_per_pair: int = 0  # bytes that each pair of a micro-batch adds
    memory: int | None = None  # bytes that one process may use on its device
    checkpoint: int = 0  # bytes per checkpoint
    free_disk: int | None = None  # bytes free on the disk of the run directory
    cores: int = 1

    def __post_init__(self) -> None:
        for name in ("reading", "augmenting", "step"):
            if not (math.isfinite(getattr(self, name)) and getattr(self, name) >= 0):
                raise ValueError(f"{name} must be a finite, non-negative time, got {getattr(self, name)}")
        if self.step == 0:
            raise ValueError("the step time must be above 0 s; measure more steps")


@dataclass(frozen=True)
class RunPlan:
    """The settings of a run that determine its cost."""

    steps: int
    pairs: int  # frame pairs per optimizer step, over all processes and micro-batches
    processes: int = 1  # training processes on this machine, one per device
    accumulate: int = 1  # micro-batches per step
    workers: int = 2  # data loader workers per process; 0 loads in the training process itself
    augment: Literal["cpu", "device"] = "cpu"
    packed: bool = False  # whether the source is already a pack
    precision: Literal["fp32", "bf16", "fp16"] = "fp32"
    checkpoints: int = 3  # on disk at a time, including the one being written
    shares_cores: bool = False  # whether the step runs on the same CPU cores as the workers
    cached: bool = False  # whether the run first caches the frames of its videos, or their features

    @property
    def micro_batch(self) -> int:
        """The number of pairs on one device at a time, rounded up."""
        return -(-self.pairs // (self.processes * self.accumulate))


@dataclass(frozen=True)
class Forecast:
    """The predicted time, memory and disk use of a plan."""

    data: float  # seconds that the workers of one process take to load the pairs of one step
    compute: float  # seconds that its device takes per step
    step: float  # seconds per step: the larger of the two, or their sum without workers
    wait: float  # fraction of a step in which the device waits for data
    hours: float  # duration of the run
    memory: int  # bytes per device
    disk: int  # bytes of the checkpoints that are kept


def forecast(measured: Measured, plan: RunPlan) -> Forecast:
    """Predict the time, memory and disk use of a plan."""
    pairs = plan.pairs / plan.processes
    cores = measured.cores / plan.processes

    # CPU time per pair: reading, and augmentation unless that runs on the device
    reading = measured.reading_packed if plan.packed and measured.reading_packed is not None else measured.reading
    device_augmenting = measured.augmenting_on_device if plan.augment == "device" else None
    cpu_per_pair = reading + (measured.augmenting if device_augmenting is None else 0.0)

    # Device time and loading time per step; workers beyond the number of cores do not help
    step_bf16 = None if plan.precision == "fp32" else measured.step_bf16
    step_per_pair = measured.step if step_bf16 is None else step_bf16
    compute = pairs * (step_per_pair + (device_augmenting or 0.0))
    data = pairs * cpu_per_pair / (min(plan.workers, cores) or 1)

    # Loading overlaps with the step if there are workers. If both use the same cores, their work adds up.
    if not plan.workers:
        step = data + compute
    elif plan.shares_cores:
        step = max(data, compute, (pairs * cpu_per_pair + compute * cores) / cores)
    else:
        step = max(data, compute)

    return Forecast(
        data=data,
        compute=compute,
        step=step,
        wait=1 - compute / step,
        hours=step * plan.steps / 3600,
        memory=measured.memory_fixed + plan.micro_batch * measured.memory_per_pair,
        disk=plan.checkpoints * measured.checkpoint,
    )


@dataclass(frozen=True)
class Change:
    """A recommended change to the plan, and its effect."""

    what: str  # such as `7 workers`
    how: str  # such as `data.workers=7`
    forecast: Forecast  # with this change alone
    factor: float  # speed-up of the run


@dataclass(frozen=True)
class Diagnosis:
    """The forecast of a plan, its problems, and the recommended changes."""

    forecast: Forecast  # of the unchanged plan
    problems: tuple[str, ...]  # reasons why the run cannot work, each with a remedy
    changes: tuple[Change, ...]  # each speeds the run up on its own; the largest speed-up first
    together: Forecast  # with all of `changes`


def diagnose(measured: Measured, plan: RunPlan) -> Diagnosis:
    """Forecast a run and rank the changes that speed it up."""
    baseline = forecast(measured, plan)
    changes = []
    improved_plan = plan
    for description, instruction, overrides in _candidate_changes(measured, plan):
        changed = forecast(measured, replace(plan, **overrides))
        speedup = baseline.hours / changed.hours
        if speedup > MIN_SPEEDUP:
            changes.append(Change(what=description, how=instruction, forecast=changed, factor=speedup))
            improved_plan = replace(improved_plan, **overrides)
    changes.sort(key=lambda change: -change.factor)

    return Diagnosis(
        forecast=baseline,
        problems=tuple(_find_problems(measured, plan, baseline)),
        changes=tuple(changes),
        together=forecast(measured, improved_plan),
    )


def _candidate_changes(measured: Measured, plan: RunPlan) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """Yield a description, an instruction and the `RunPlan` overrides of each change whose effect was measured."""
    if not plan.packed and measured.reading_packed is not None:
        yield "pack the videos", "`pack`, then data.source=pack", {"packed": True}
    max_workers = max(1, int(measured.cores / plan.processes) - 1)
    if max_workers > plan.workers:
        yield f"{max_workers} workers", f"data.workers={max_workers}", {"workers": max_workers}
    if plan.augment == "cpu" and measured.augmenting_on_device is not None:
        yield "augment on the device", "data.augment=device", {"augment": "device"}
    if plan.precision == "fp32" and measured.step_bf16 is not None:
        yield "bfloat16", "engine.precision=bf16", {"precision": "bf16"}


def _find_problems(measured: Measured, plan: RunPlan, predicted: Forecast) -> Iterator[str]:
    """Yield a message for each resource, memory or disk, that is too small for the run."""
    if measured.memory is not None and predicted.memory > USABLE_FRACTION * measured.memory:
        batch_memory = USABLE_FRACTION * measured.memory - measured.memory_fixed
        max_pairs = int(batch_memory // measured.memory_per_pair) if measured.memory_per_pair else 0
        available = _format_gib(measured.memory)
        needed = _format_gib(predicted.memory)
        if max_pairs < 1:
            yield f"memory: the model does not fit in {available}, even with one pair per batch; use a smaller model"
        else:
            accumulate = -(-plan.pairs // (plan.processes * max_pairs))  # rounded up
            yield (
                f"memory: a micro-batch of {plan.micro_batch} pairs needs {needed}, but only {available} is available "
                f"({max_pairs} pairs fit); set engine.accumulate={accumulate}, which keeps the batch size"
            )

    if measured.free_disk is not None and predicted.disk > USABLE_FRACTION * measured.free_disk:
        yield (
            f"disk: {plan.checkpoints} checkpoints need {_format_gib(predicted.disk)}, but only "
            f"{_format_gib(measured.free_disk)} is free; lower engine.keep_last, or use another --run-dir"
        )


def summarise(
    diagnosis: Diagnosis, measured: Measured, plan: RunPlan, *, readers: Mapping[str, float | str] | None = None
) -> str:
    """Format the measurements, the forecast and the recommended changes as text.

    Args:
        readers: The comparison of the video readers, `Examination.readers`.
    """
    # Measurements
    timings = [
        ("reading", measured.reading, "on one core"),
        ("reading from a pack", measured.reading_packed, "on one core (JPEG, short side 360)"),
        ("augmentation", measured.augmenting, "on one core"),
        ("augmentation on the device", measured.augmenting_on_device, "in batches"),
        ("training step", measured.step, "on one device"),
        ("training step, bfloat16", measured.step_bf16, "on one device"),
    ]
    timing_rows = [
        (name, f"{1000 * seconds:.3g} ms per pair", f"{1 / seconds:.1f} pairs/s {note}")
        for name, seconds, note in timings
        if seconds
    ]
    sections = [text_table(("part", "time", ""), timing_rows, title="Measured on this machine")]
    if readers:
        reader_rows = (
            (name, f"{rate:.2f} pairs/s per core" if isinstance(rate, float) else rate)
            for name, rate in readers.items()
        )
        sections.append(text_table(("reader", "rate"), reader_rows, title="Video readers on these files"))

    # Forecast and problems
    baseline = diagnosis.forecast
    total_time = _format_duration(baseline.hours)
    memory = _format_gib(measured.memory)
    free_disk = _format_gib(measured.free_disk)
    forecast_rows = [
        ("one step", f"{baseline.step:.3g} s", f"data {baseline.data:.3g} s, device {baseline.compute:.3g} s"),
        ("waiting for data", f"{baseline.wait:.0%}", f"with {plan.workers} workers per process"),
        ("pairs per second", f"{plan.pairs / baseline.step:.1f}", f"{plan.pairs} pairs per step"),
        ("total time", total_time, f"{plan.steps:,} steps" + (", after caching the videos" if plan.cached else "")),
        ("memory", _format_gib(baseline.memory), f"of {memory}, {plan.micro_batch} pairs per micro-batch"),
        ("checkpoints", _format_gib(baseline.disk), f"{plan.checkpoints} kept; {free_disk} free"),
    ]
    sections.append(text_table(("quantity", "estimate", ""), forecast_rows, title="Estimate for this run"))
    sections += [f"Not enough {problem}." for problem in diagnosis.problems]

    # Recommended changes
    if not diagnosis.changes:
        return "\n\n".join([*sections, "None of the changes tested makes the run noticeably faster."])
    header = ("change", "how", "speed-up", "total time", "waiting for data")
    change_rows = [
        (
            change.what,
            change.how,
            f"{change.factor:.1f}x",
            _format_duration(change.forecast.hours),
            f"{change.forecast.wait:.0%}",
        )
        for change in diagnosis.changes
    ]
    best = diagnosis.changes[0]
    gain = f"{total_time} -> {_format_duration(best.forecast.hours)}"
    sections.append(f"Biggest gain: {best.what} ({best.how}): {gain}.\n{text_table(header, change_rows)}")
    if len(diagnosis.changes) > 1:
        sections.append(f"With all changes: {_format_duration(diagnosis.together.hours)}.")
    return "\n\n".join(sections)


def _format_duration(hours: float) -> str:
    if hours < 1 / 60:
        return f"{3600 * hours:.0f} s"
    if hours < 1:
        return f"{60 * hours:.0f} min"
    return f"{hours:.1f} h" if hours < 48 else f"{hours / 24:.1f} days"


def _format_gib(num_bytes: float | None) -> str:
    return "an unknown amount" if num_bytes is None else f"{num_bytes / 2**30:.2f} GiB"


# -- measurements ------------------------------------------------------------------------------------------------------


DEFAULT_SECONDS = 5.0  # duration of each measurement
MAX_CPU_BATCH = 4  # pairs per timed micro-batch on a CPU, where the time per pair hardly depends on the batch size
QUICK_STEP = 2.0  # seconds; a quicker micro-batch from a cache is timed whole, since its fixed costs matter

_SEED = 20_251_005
_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}


class NothingToMeasureError(RuntimeError):
    """No item of the data could be read."""


@dataclass(frozen=True)
class Examination:
    """The result of `examine`."""

    measured: Measured
    readers: dict[str, float | str]  # by video reader: pairs per second on one core, or why it cannot be used
    device: str  # the device on which the step was timed
    batch: int  # pairs in the micro-batch that was timed


def examine(
    source: ClipSource,
    make_trainable: Callable[[], Trainable],
    plan: RunPlan,
    *,
    needs: Needs,
    flow: FlowAsked | None = None,
    pairs_per_visit: int,
    device: torch.device,
    run_dir: str | Path = ".",
    source_with_reader: Callable[[str], ClipSource] | None = None,
    readers: Collection[str] = (),
    can_pack: bool = False,
    seconds: float = DEFAULT_SECONDS,
    progress: Callable[[str], None] = lambda what: None,
) -> Examination:
    """Time reading, augmentation and the training step on this data and machine.

    Args:
        make_trainable: Builds the method. It is called once per timed precision, because timing changes the weights.
        plan: The run whose micro-batch is timed; on a CPU, `MAX_CPU_BATCH` pairs of it, unless it is quick.
        run_dir: Where the checkpoints will be written; its free disk space is measured.
        source_with_reader: Builds the source with a given video reader.
        readers: Names of the video readers to compare.
        can_pack: Whether to also time decoding from a pack.
        seconds: Approximate duration of each measurement.
        progress: Called with the name of a measurement when it starts.

    Raises:
        NothingToMeasureError: No item of the data can be read.
        RuntimeError: Not even one pair fits into the device's memory.
    """
    machine = describe_machine(device, run_dir)

    # Data loading on the CPU
    progress("reading")
    reading, pairs = measure_reading(source, pairs_per_visit=pairs_per_visit, seconds=seconds)
    reader_rates: dict[str, float | str] = {}
    if source_with_reader is not None:
        progress("video readers")
        reader_rates = measure_readers(source_with_reader, readers, pairs_per_visit=pairs_per_visit, seconds=seconds)
    progress("augmentation")
    augmenting = measure_augmentation(pairs, needs, flow=flow, seconds=seconds)

    def time_step(precision: str, batch: int) -> StepCost:
        progress(f"training step, {precision}")
        batch_views = views_of(pairs, needs, batch=batch, flow=flow)

        def views(count: int) -> dict[str, Tensor]:
            return {group: tensor[:count] for group, tensor in batch_views.items()}

        return measure_step(make_trainable(), views, device, batch=batch, precision=precision)

    # The training step: in float32, and in bfloat16 on a GPU or if the plan uses mixed precision
    on_gpu = device.type == "cuda"
    fp32_cost = time_step("fp32", plan.micro_batch if on_gpu else min(plan.micro_batch, MAX_CPU_BATCH))
    if plan.cached and fp32_cost.batch < plan.micro_batch and fp32_cost.seconds * plan.micro_batch < QUICK_STEP:
        fp32_cost = time_step("fp32", plan.micro_batch)
    bf16_cost = time_step("bf16", fp32_cost.batch) if on_gpu or plan.precision != "fp32" else None
    planned_cost = bf16_cost if bf16_cost is not None and plan.precision != "fp32" else fp32_cost

    # Augmentation in batches, which cached features do not need
    device_augmenting = None
    if (on_gpu or (plan.cached and plan.augment == "device")) and not pairs[0].features:
        progress("augmentation on the device")
        device_augmenting = measure_batched_augmentation(pairs, needs, device, batch=fp32_cost.batch, seconds=seconds)

    measured = Measured(
        reading=reading,
        augmenting=augmenting,
        step=fp32_cost.seconds,
        step_bf16=None if bf16_cost is None else bf16_cost.seconds,
        augmenting_on_device=device_augmenting,
        reading_packed=measure_packed_reading(pairs, seconds=seconds) if can_pack else None,
        memory_fixed=planned_cost.memory_fixed,
        memory_per_pair=planned_cost.memory_per_pair,
        memory=machine.memory,
        checkpoint=fp32_cost.checkpoint,
        free_disk=machine.free_disk,
        cores=machine.cores,
    )
    return Examination(measured=measured, readers=reader_rates, device=machine.device, batch=fp32_cost.batch)


@dataclass(frozen=True)
class Machine:
    """The resources that are available to one process."""

    device: str
    cores: int
    memory: int | None  # bytes of GPU memory, or of RAM if the device is the CPU; None if unknown
    free_disk: int  # bytes free on the disk of the run directory


def describe_machine(device: torch.device, run_dir: str | Path = ".") -> Machine:
    """Query the available cores, memory and disk space. The run directory need not exist yet."""
    path = Path(run_dir).absolute()
    existing = next(folder for folder in (path, *path.parents) if folder.exists())

    name = str(device)
    memory = None
    if device.type == "cuda":
        properties = torch.cuda.get_device_properties(device)
        name = properties.name
        memory = properties.total_memory
    elif device.type == "cpu":
        memory = total_memory()
    return Machine(device=name, cores=usable_cores(), memory=memory, free_disk=shutil.disk_usage(existing).free)


def measure_reading(
    source: ClipSource, *, pairs_per_visit: int, seconds: float = DEFAULT_SECONDS
) -> tuple[float, list[Clip]]:
    """Time reading random items of a source in this process, on one core, for about `seconds`.

    Returns:
        Seconds per pair, and the pairs of the last readable item as input for the other measurements.

    Raises:
        NothingToMeasureError: The source is empty, or every item that was tried is unreadable.
    """
    errors = []
    num_pairs = 0
    elapsed = 0.0
    pairs: list[Clip] = []
    for number, index in enumerate(order_of(source, np.random.default_rng(_SEED))):
        if isinstance(source, ShardedSource):
            source.fetch(source.shard_of(int(index)))  # not timed, because training prefetches shards
        start = time.perf_counter()
        try:
            pairs = source.clips(int(index), pairs_per_visit, np.random.default_rng((_SEED, number)))
            num_pairs += len(pairs)
            elapsed += time.perf_counter() - start
        except SampleError as error:
            errors.append(str(error))
        if elapsed > seconds or (not pairs and len(errors) >= 20):
            break

    if not pairs and not errors:
        raise NothingToMeasureError("the source has no items; check data.path")
    if not pairs:
        raise NothingToMeasureError(
            f"none of the {len(errors)} items tried (of {len(source)}) can be read; check data.path. First error: "
            f"{errors[0]}"
        )
    return elapsed / num_pairs, pairs


def measure_readers(
    make_source: Callable[[str], ClipSource],
    readers: Collection[str],
    *,
    pairs_per_visit: int,
    seconds: float = DEFAULT_SECONDS,
) -> dict[str, float | str]:
    """Time each video reader on the same files.

    Returns:
        By reader, the pairs per second on one core, or an error message if it cannot read these files.
    """
    rates: dict[str, float | str] = {}
    for name in readers:
        try:
            rates[name] = 1 / measure_reading(make_source(name), pairs_per_visit=pairs_per_visit, seconds=seconds)[0]
        except (NothingToMeasureError, ValueError) as error:
            rates[name] = str(error)
    return rates


def measure_packed_reading(
    clips: Sequence[Clip], *, short_side: int = 360, quality: int = 90, seconds: float = DEFAULT_SECONDS
) -> float:
    """Time decoding the clips' frames from JPEGs like those of a pack, on one core; returns seconds per pair."""
    from PIL import Image
    from torchvision.io import decode_jpeg

    from midway_hub.training.data.packs.forms import encode_jpeg

    # Downscale and encode the frames
    jpegs = []
    for frame in (frame for clip in clips for frame in clip.pictures):
        image = Image.fromarray(frame)
        scale = min(1.0, short_side / min(image.size))
        resized = image.resize((round(image.width * scale), round(image.height * scale)))
        jpegs.append(torch.frombuffer(bytearray(encode_jpeg(np.asarray(resized), quality)), dtype=torch.uint8))

    per_frame = _time_per_call(lambda number: decode_jpeg(jpegs[number % len(jpegs)]), seconds=seconds)
    return per_frame * len(jpegs) / len(clips)


def measure_augmentation(
    clips: Sequence[Clip], needs: Needs, *, flow: FlowAsked | None = None, seconds: float = DEFAULT_SECONDS
) -> float:
    """Time sampling and computing the views of a clip on one CPU core; returns seconds per pair."""
    return _time_per_call(lambda number: _make_views(clips, needs, flow, number), seconds=seconds)


def measure_batched_augmentation(
    clips: Sequence[Clip], needs: Needs, device: torch.device, *, batch: int, seconds: float = DEFAULT_SECONDS
) -> float:
    """Time copying a batch of full frames to a device and computing their views there; returns seconds per pair."""
    height, width, _ = clips[0].first.shape
    same_size = [clip for clip in clips if clip.first.shape == clips[0].first.shape]
    frames = torch.from_numpy(np.stack([same_size[number % len(same_size)].pictures for number in range(batch)]))

    def augment(number: int) -> None:
        generator = np.random.default_rng((_SEED, number))
        draws = [draw_views(needs, (height, width), generator) for _ in frames]
        apply_views_batched(frames.to(device).permute(0, 1, 4, 2, 3), draws)

    return _time_per_call(augment, seconds=seconds) / batch


def views_of(clips: Sequence[Clip], needs: Needs, *, batch: int, flow: FlowAsked | None = None) -> Mapping[str, Tensor]:
    """Build a micro-batch of uint8 views, (B, V, 3, h, w) by group, by cycling through a few clips."""
    samples = [_make_views(clips, needs, flow, number) for number in range(batch)]
    return {group: torch.stack([views[group] for views in samples]) for group in samples[0]}


def _make_views(clips: Sequence[Clip], needs: Needs, flow: FlowAsked | None, number: int) -> dict[str, Tensor]:
    """Compute the views of one sample; `number` selects the clip and seeds the augmentation."""
    clip = clips[number % len(clips)]
    height, width, _ = clip.first.shape
    draw = draw_views(needs, (height, width), np.random.default_rng((_SEED, number)))
    return apply_views(clip, draw) | (flow.of_clip(clip, draw) if flow is not None else {})


@dataclass(frozen=True)
class StepCost:
    """Time and memory of a training step on a device."""

    batch: int  # pairs in the micro-batch that was timed: the requested size, halved until it fit in memory
    seconds: float  # per pair, for the forward pass, backward pass and update
    memory_fixed: int  # bytes that do not depend on the batch size
    memory_per_pair: int  # bytes
    checkpoint: int  # bytes of weights, buffers and optimizer state


def measure_step(
    trainable: Trainable,
    views: Callable[[int], Mapping[str, Tensor]],
    device: torch.device,
    *,
    batch: int,
    precision: str = "fp32",
    steps: int = 3,
) -> StepCost:
    """Measure the time and memory of a few optimizer steps, after one warm-up step.

    Args:
        trainable: Its weights are updated, so pass an instance that is not used for anything else.
        views: Returns the uint8 views of a micro-batch with the given number of pairs.
        batch: Pairs per micro-batch. It is halved until it fits in memory.
        precision: `"fp32"`, `"bf16"` or `"fp16"`.

    Raises:
        RuntimeError: Not even one pair fits into the device's memory.
    """
    trainable.network.to(device).train()
    optimizer = trainable.make_optimizer()

    def run_steps(batch: int, steps: int) -> tuple[float, int]:
        """Return the median seconds per step after the warm-up, and the peak memory in bytes."""
        inputs = normalise_views({group: tensor.to(device) for group, tensor in views(batch).items()})
        if device.type == "cuda":
            torch.cuda.reset_peak_memory_stats(device)
        times = []
        for step in range(steps + 1):
            start = time.perf_counter()
            trainable.schedule(optimizer, step)
            with torch.autocast(device.type, _DTYPES.get(precision), enabled=precision in _DTYPES):
                output = trainable.network(inputs)
            torch.stack(list(output.losses.values())).sum().backward()
            trainable.before_update(step)
            optimizer.step()
            optimizer.zero_grad(set_to_none=True)
            trainable.after_update(step)
            if device.type != "cpu":
                torch.accelerator.synchronize(device)
            times.append(time.perf_counter() - start)
        return float(np.median(times[1:])), _peak_memory(device)

    # Run half the batch and the full batch; on running out of memory, halve both and retry
    while True:
        half_batch = max(1, batch // 2)
        try:
            _, half_peak = run_steps(half_batch, steps=1)
            seconds, full_peak = run_steps(batch, steps)
            break
        except torch.OutOfMemoryError as error:
            optimizer.zero_grad(set_to_none=True)
            torch.cuda.empty_cache()
            if batch == 1:
                raise RuntimeError(
                    "out of device memory with a single frame pair; use a smaller model or smaller views"
                ) from error
            batch //= 2

    # Model the memory as linear in the batch size, through the two peaks
    memory_per_pair = max(0, full_peak - half_peak) // max(1, batch - half_batch)
    memory_fixed = max(0, full_peak - batch * memory_per_pair)

    # A checkpoint contains the network's state and the optimizer's tensors
    optimizer_state = (value for state in optimizer.state.values() for value in state.values())
    optimizer_tensors = (value for value in optimizer_state if isinstance(value, Tensor))
    saved_tensors = [*without_published_weights(trainable.network).values(), *optimizer_tensors]
    return StepCost(
        batch=batch,
        seconds=seconds / batch,
        memory_fixed=memory_fixed,
        memory_per_pair=memory_per_pair,
        checkpoint=sum(tensor.nbytes for tensor in saved_tensors),
    )


def _peak_memory(device: torch.device) -> int:
    """Return this process's peak memory in bytes: allocated by torch on a GPU, otherwise the resident set size."""
    if device.type == "cuda":
        return torch.cuda.max_memory_allocated(device)
    if sys.platform == "win32":
        return psutil.Process().memory_info().peak_wset

    import resource

    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else 1024 * peak  # macOS reports bytes, Linux KiB


def _time_per_call(work: Callable[[int], object], *, seconds: float) -> float:
    """Return the median seconds of `work(call_number)` after a warm-up, on one thread as in a data loader worker."""
    timer = Timer("work(next(numbers))", globals={"work": work, "numbers": count()}, num_threads=1)
    return timer.blocked_autorange(min_run_time=seconds).median
