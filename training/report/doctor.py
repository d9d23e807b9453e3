"""Forecast of a run's time, memory and disk from measurements on this data and machine, with advice."""

import math
import os
import resource
import shutil
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor
from torch.utils.benchmark import Timer

from midway_hub._console import text_table
from midway_hub.training.data.clip import Clip, ClipSource, SampleError, ShardedSource, order_of
from midway_hub.training.data.flow_provider import FlowAsked
from midway_hub.training.data.needs import Needs
from midway_hub.training.data.packs.forecast import usable_cores
from midway_hub.training.data.views import apply_views, apply_views_batched, draw_views, normalise_views
from midway_hub.training.engine.protocol import Trainable

WORTH_IT = 1.05  # smallest speed-up of a recommended change
SAFE_SHARE = 0.9  # share of memory or disk that a run may take


@dataclass(frozen=True)
class Measured:
    """Times and sizes on this data and machine; None: not measured."""

    reading: float  # seconds that one core takes to read and decode a frame pair from the source
    augmenting: float  # seconds that one core takes to make the views of a pair
    step: float  # seconds per pair of forward, backward and update on one device
    step_bf16: float | None = None  # the same with bfloat16 autocast, which fp16 is taken to equal
    augmenting_on_device: float | None = None  # seconds per pair
    reading_packed: float | None = None  # seconds that one core takes to decode a pair of these frames from a pack
    memory_fixed: int = 0  # bytes of weights, optimizer state and program on one device
    memory_per_pair: int = 0  # bytes that each pair of a micro-batch adds
    memory: int | None = None  # bytes that one process may use on its device
    checkpoint: int = 0  # bytes
    free_disk: int | None = None  # bytes, where the run directory is
    cores: int = 1

    def __post_init__(self) -> None:
        for name in ("reading", "augmenting", "step"):
            if not (math.isfinite(getattr(self, name)) and getattr(self, name) >= 0):
                raise ValueError(f"{name} must be a finite, non-negative time, got {getattr(self, name)}")
        if self.step == 0:
            raise ValueError("the step time must be above 0 s; measure more steps")


@dataclass(frozen=True)
class RunPlan:
    """The planned run."""

    steps: int
    pairs: int  # frame pairs of one optimizer step, over all processes and micro-batches
    processes: int = 1  # on this machine, each with a device of its own
    accumulate: int = 1  # micro-batches of one step
    workers: int = 2  # reading processes of every training process; 0 reads in the training process itself
    augment: Literal["cpu", "device"] = "cpu"
    packed: bool = False  # whether the source is a pack already
    precision: Literal["fp32", "bf16", "fp16"] = "fp32"
    checkpoints: int = 3  # that are kept at a time, the one being written included
    shares_cores: bool = False  # whether the step runs on the same CPU cores as the workers

    @property
    def micro_batch(self) -> int:
        """Pairs that a device holds at a time, rounded up."""
        return -(-self.pairs // (self.processes * self.accumulate))


@dataclass(frozen=True)
class Forecast:
    """Predicted time, memory and disk of a plan."""

    data: float  # seconds that the workers of a process take for one step's pairs
    compute: float  # seconds that its device takes
    step: float  # seconds of one step: the slower of the two, or their sum without workers
    wait: float  # share of a step in which the device waits for data
    hours: float  # of the whole run
    memory: int  # bytes on every device
    disk: int  # bytes of the checkpoints that are kept


def forecast(measured: Measured, plan: RunPlan) -> Forecast:
    """Predict time, memory and disk of a plan.

    Workers beyond the cores add nothing. Where the step runs on the CPU it shares the cores with the workers, so the
    work of both adds up over all cores.
    """
    pairs = plan.pairs / plan.processes
    reading = measured.reading_packed if plan.packed and measured.reading_packed is not None else measured.reading
    on_device = measured.augmenting_on_device if plan.augment == "device" else None
    per_pair = reading + (measured.augmenting if on_device is None else 0.0)
    bf16 = None if plan.precision == "fp32" else measured.step_bf16
    compute = pairs * ((measured.step if bf16 is None else bf16) + (on_device or 0.0))
    cores = measured.cores / plan.processes
    data = pairs * per_pair / (min(plan.workers, cores) or 1)
    if not plan.workers:
        step = data + compute
    elif plan.shares_cores:
        step = max(data, compute, (pairs * per_pair + compute * cores) / cores)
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
    """A change of the plan and its effect."""

    what: str
    how: str
    forecast: Forecast
    factor: float  # by which the run gets faster


@dataclass(frozen=True)
class Diagnosis:
    """Forecast, problems, and recommended changes."""

    forecast: Forecast  # of the plan as it is
    problems: tuple[str, ...]  # what makes the run impossible, with what to do
    changes: tuple[Change, ...]  # what makes it faster by itself, the most helpful first
    together: Forecast  # with all of `changes`


def diagnose(measured: Measured, plan: RunPlan) -> Diagnosis:
    """Forecast a run and rank the changes that speed it up."""
    now, changes, together = forecast(measured, plan), [], plan
    for what, how, setting in _possible_changes(measured, plan):
        then = forecast(measured, replace(plan, **setting))
        if now.hours / then.hours > WORTH_IT:
            changes.append(Change(what, how, then, now.hours / then.hours))
            together = replace(together, **setting)
    changes.sort(key=lambda change: -change.factor)
    return Diagnosis(now, tuple(_problems(measured, plan, now)), tuple(changes), forecast(measured, together))


def _possible_changes(measured: Measured, plan: RunPlan) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """Yield changes whose effect was measured: what, how, and what the plan is then."""
    if not plan.packed and measured.reading_packed is not None:
        yield "pack the videos", "`pack`, then data.source=pack", {"packed": True}
    most = max(1, int(measured.cores / plan.processes) - 1)
    if most > plan.workers:
        yield f"{most} workers", f"data.workers={most}", {"workers": most}
    if plan.augment == "cpu" and measured.augmenting_on_device is not None:
        yield "augment on the device", "data.augment=device", {"augment": "device"}
    if plan.precision == "fp32" and measured.step_bf16 is not None:
        yield "bfloat16", "engine.precision=bf16", {"precision": "bf16"}


def _problems(measured: Measured, plan: RunPlan, now: Forecast) -> Iterator[str]:
    if measured.memory is not None and now.memory > SAFE_SHARE * measured.memory:
        room = SAFE_SHARE * measured.memory - measured.memory_fixed
        fits = int(room // measured.memory_per_pair) if measured.memory_per_pair else 0
        have, want = _gib(measured.memory), _gib(now.memory)
        if fits < 1:
            yield f"memory: the model does not fit in {have}, even with one pair per batch; use a smaller model"
        else:
            accumulate = -(-plan.pairs // (plan.processes * fits))
            yield (
                f"memory: a micro-batch of {plan.micro_batch} pairs needs {want}, but only {have} is available "
                f"({fits} pairs fit); set engine.accumulate={accumulate}, which keeps the batch size"
            )
    if measured.free_disk is not None and now.disk > SAFE_SHARE * measured.free_disk:
        yield (
            f"disk: {plan.checkpoints} checkpoints need {_gib(now.disk)}, but only {_gib(measured.free_disk)} is "
            "free; lower engine.keep_last, or use another --run-dir"
        )


def summarise(
    diagnosis: Diagnosis, measured: Measured, plan: RunPlan, *, readers: Mapping[str, float | str] | None = None
) -> str:
    """Write what was measured, what follows, and what to change; `readers` are those of the examination."""
    now, best = diagnosis.forecast, next(iter(diagnosis.changes), None)
    timed = [
        ("reading", measured.reading, "on one core"),
        ("reading from a pack", measured.reading_packed, "on one core (JPEG, short side 360)"),
        ("augmentation", measured.augmenting, "on one core"),
        ("augmentation on the device", measured.augmenting_on_device, "in batches"),
        ("training step", measured.step, "on one device"),
        ("training step, bfloat16", measured.step_bf16, "on one device"),
    ]
    rows = [(name, f"{1000 * s:.3g} ms per pair", f"{1 / s:.1f} pairs/s {where}") for name, s, where in timed if s]
    parts = [text_table(("part", "time", ""), rows, title="Measured on this machine")]
    if readers:
        rates = ((name, f"{r:.2f} pairs/s per core" if isinstance(r, float) else r) for name, r in readers.items())
        parts.append(text_table(("reader", "rate"), rates, title="Video readers on these files"))
    expected = [
        ("one step", f"{now.step:.3g} s", f"data {now.data:.3g} s, device {now.compute:.3g} s"),
        ("waiting for data", f"{now.wait:.0%}", f"with {plan.workers} workers per process"),
        ("pairs per second", f"{plan.pairs / now.step:.1f}", f"{plan.pairs} pairs per step"),
        ("total time", _duration(now.hours), f"{plan.steps:,} steps"),
        ("memory", _gib(now.memory), f"of {_gib(measured.memory)}, {plan.micro_batch} pairs per micro-batch"),
        ("checkpoints", _gib(now.disk), f"{plan.checkpoints} kept; {_gib(measured.free_disk)} free"),
    ]
    parts.append(text_table(("quantity", "estimate", ""), expected, title="Estimate for this run"))
    parts += [f"Not enough {problem}." for problem in diagnosis.problems]
    if best is None:
        return "\n\n".join([*parts, "None of the changes tested makes the run noticeably faster."])
    header = ("change", "how", "speed-up", "total time", "waiting for data")
    changes = [
        (it.what, it.how, f"{it.factor:.1f}x", _duration(it.forecast.hours), f"{it.forecast.wait:.0%}")
        for it in diagnosis.changes
    ]
    gain = f"{_duration(now.hours)} -> {_duration(best.forecast.hours)}"
    parts.append(f"Biggest gain: {best.what} ({best.how}): {gain}.\n{text_table(header, changes)}")
    if len(diagnosis.changes) > 1:
        parts.append(f"With all changes: {_duration(diagnosis.together.hours)}.")
    return "\n\n".join(parts)


def _duration(hours: float) -> str:
    if hours < 1 / 60:
        return f"{3600 * hours:.0f} s"
    if hours < 1:
        return f"{60 * hours:.0f} min"
    return f"{hours:.1f} h" if hours < 48 else f"{hours / 24:.1f} days"


def _gib(count: float | None) -> str:
    return "an unknown amount" if count is None else f"{count / 2**30:.2f} GiB"


# -- measurements ------------------------------------------------------------------------------------------------------


ENOUGH = 5.0  # default duration of a measurement in seconds
LARGEST_ON_CPU = 4  # pairs of the micro-batch that is timed on a CPU, where the time per pair hardly depends on it

_SEED = 20_251_005
_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
_MEMORY_LIMITS = (Path("/sys/fs/cgroup/memory.max"), Path("/sys/fs/cgroup/memory/memory.limit_in_bytes"))


class NothingToMeasureError(RuntimeError):
    """No item of the data could be read."""


@dataclass(frozen=True)
class Examination:
    """Measurements of a run."""

    measured: Measured
    readers: dict[str, float | str]  # pairs per second of each on one core, or why it cannot be used
    device: str  # that the step was timed on
    batch: int  # pairs of the micro-batch that was timed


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
    seconds: float = ENOUGH,
    progress: Callable[[str], None] = lambda what: None,
) -> Examination:
    """Measure reading, views and the step on this data and this machine.

    Args:
        make_trainable: Builds the method; called once per precision that is timed, because steps change it.
        plan: The run; its micro-batch is timed (on a CPU a smaller one).
        run_dir: Where its checkpoints will be: its disk is looked at.
        source_with_reader: Builds the source with one of `readers`, which are to be compared.
        seconds: About how long every single measurement takes.

    Raises:
        NothingToMeasureError: No item of the data can be read.
        RuntimeError: Not even one pair fits into the device's memory.
    """
    machine = describe_machine(device, run_dir)
    progress("reading")
    reading, pairs = measure_reading(source, pairs_per_visit=pairs_per_visit, seconds=seconds)
    rates: dict[str, float | str] = {}
    if source_with_reader is not None:
        progress("video readers")
        rates = measure_readers(source_with_reader, readers, pairs_per_visit=pairs_per_visit, seconds=seconds)
    progress("augmentation")
    augmenting = measure_augmentation(pairs, needs, flow=flow, seconds=seconds)
    on_gpu = device.type == "cuda"

    def step(precision: str, batch: int) -> StepCost:
        progress(f"training step, {precision}")
        made = views_of(pairs, needs, batch=batch, flow=flow)

        def views(count: int) -> dict[str, Tensor]:
            return {group: tensor[:count] for group, tensor in made.items()}

        return measure_step(make_trainable(), views, device, batch=batch, precision=precision)

    cost = step("fp32", plan.micro_batch if on_gpu else min(plan.micro_batch, LARGEST_ON_CPU))
    low = step("bf16", cost.batch) if on_gpu or plan.precision != "fp32" else None
    taken = low if low is not None and plan.precision != "fp32" else cost
    on_device = None
    if on_gpu:
        progress("augmentation on the device")
        on_device = measure_batched_augmentation(pairs, needs, device, batch=cost.batch, seconds=seconds)
    measured = Measured(
        reading=reading,
        augmenting=augmenting,
        step=cost.seconds,
        step_bf16=None if low is None else low.seconds,
        augmenting_on_device=on_device,
        reading_packed=measure_packed_reading(pairs, seconds=seconds) if can_pack else None,
        memory_fixed=taken.memory_fixed,
        memory_per_pair=taken.memory_per_pair,
        memory=machine.memory,
        checkpoint=cost.checkpoint,
        free_disk=machine.free_disk,
        cores=machine.cores,
    )
    return Examination(measured, rates, machine.device, cost.batch)


@dataclass(frozen=True)
class Machine:
    """This machine, as one process sees it."""

    device: str
    cores: int  # that this process may use
    memory: int | None  # bytes of the device, of the machine where that is the CPU; None if they cannot be told
    free_disk: int  # bytes, where the run directory is to be


def describe_machine(device: torch.device, run_dir: str | Path = ".") -> Machine:
    """Look at cores, memory and disk; the run directory need not exist yet."""
    path = Path(run_dir).absolute()
    folder = next(folder for folder in (path, *path.parents) if folder.exists())
    name, memory = str(device), None
    if device.type == "cuda":
        about = torch.cuda.get_device_properties(device)
        name, memory = about.name, about.total_memory
    elif device.type == "cpu" and "SC_PHYS_PAGES" in os.sysconf_names:
        limits = [file.read_text(encoding="utf-8").strip() for file in _MEMORY_LIMITS if file.is_file()]
        installed = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        memory = min([installed, *(int(limit) for limit in limits if limit.isdigit())])
    return Machine(name, usable_cores(), memory, shutil.disk_usage(folder).free)


def measure_reading(source: ClipSource, *, pairs_per_visit: int, seconds: float = ENOUGH) -> tuple[float, list[Clip]]:
    """Time reading random items of a source in this process, on one core, until `seconds` are over.

    Returns:
        Seconds per pair, and the pairs of the last item for the other measurements.

    Raises:
        NothingToMeasureError: Every item that was tried is unreadable; the message has the first reason.
    """
    reasons, read, spent, pairs = [], 0, 0.0, []
    for number, index in enumerate(order_of(source, np.random.default_rng(_SEED))):
        if isinstance(source, ShardedSource):
            source.fetch(source.shard_of(int(index)))  # which training does ahead
        start = time.perf_counter()
        try:
            pairs = source.clips(int(index), pairs_per_visit, np.random.default_rng((_SEED, number)))
            read += len(pairs)
            spent += time.perf_counter() - start
        except SampleError as error:
            reasons.append(str(error))
        if spent > seconds or (not pairs and len(reasons) >= 20):
            break
    if not pairs:
        raise NothingToMeasureError(
            f"none of the {len(reasons)} items tried (of {len(source)}) can be read; check data.path. First error: "
            f"{reasons[0]}"
        )
    return spent / read, pairs


def measure_readers(
    make_source: Callable[[str], ClipSource], readers: Collection[str], *, pairs_per_visit: int, seconds: float = ENOUGH
) -> dict[str, float | str]:
    """Time each video reader on the same files: pairs per second on one core, or why it cannot be used for them."""
    rates: dict[str, float | str] = {}
    for name in readers:
        try:
            rates[name] = 1 / measure_reading(make_source(name), pairs_per_visit=pairs_per_visit, seconds=seconds)[0]
        except (NothingToMeasureError, ValueError) as error:
            rates[name] = str(error)
    return rates


def measure_packed_reading(
    clips: Sequence[Clip], *, short_side: int = 360, quality: int = 90, seconds: float = ENOUGH
) -> float:
    """Time decoding these frames from JPEG of a pack's size, on one core; returns seconds per pair."""
    from PIL import Image
    from torchvision.io import decode_jpeg

    from midway_hub.training.data.packs.forms import encode_jpeg

    stored = []
    for frame in (frame for clip in clips for frame in clip.pictures):
        image = Image.fromarray(frame)
        scale = min(1.0, short_side / min(image.size))
        small = image.resize((round(image.width * scale), round(image.height * scale)))
        stored.append(torch.frombuffer(bytearray(encode_jpeg(np.asarray(small), quality)), dtype=torch.uint8))
    each = _seconds_each(lambda number: decode_jpeg(stored[number % len(stored)]), seconds=seconds)
    return each * len(stored) / len(clips)


def measure_augmentation(
    clips: Sequence[Clip], needs: Needs, *, flow: FlowAsked | None = None, seconds: float = ENOUGH
) -> float:
    """Time drawing and making the views of a clip on one CPU core; returns seconds per pair."""
    return _seconds_each(lambda number: _views(clips, needs, flow, number), seconds=seconds)


def measure_batched_augmentation(
    clips: Sequence[Clip], needs: Needs, device: torch.device, *, batch: int, seconds: float = ENOUGH
) -> float:
    """Time moving whole frames to a device and making their views there, in batches; returns seconds per pair."""
    height, width, _ = clips[0].first.shape
    alike = [clip for clip in clips if clip.first.shape == clips[0].first.shape]
    frames = torch.from_numpy(np.stack([alike[number % len(alike)].pictures for number in range(batch)]))

    def make(number: int) -> None:
        generator = np.random.default_rng((_SEED, number))
        draws = [draw_views(needs, (height, width), generator) for _ in frames]
        apply_views_batched(frames.to(device).permute(0, 1, 4, 2, 3), draws)

    return _seconds_each(make, seconds=seconds) / batch


def views_of(clips: Sequence[Clip], needs: Needs, *, batch: int, flow: FlowAsked | None = None) -> Mapping[str, Tensor]:
    """Make a micro-batch of uint8 views, (B, V, 3, h, w) by group, from a few clips used again and again."""
    made = [_views(clips, needs, flow, number) for number in range(batch)]
    return {group: torch.stack([views[group] for views in made]) for group in made[0]}


def _views(clips: Sequence[Clip], needs: Needs, flow: FlowAsked | None, number: int) -> dict[str, Tensor]:
    clip = clips[number % len(clips)]
    height, width, _ = clip.first.shape
    draw = draw_views(needs, (height, width), np.random.default_rng((_SEED, number)))
    return apply_views(clip, draw) | (flow.of_clip(clip, draw) if flow is not None else {})


@dataclass(frozen=True)
class StepCost:
    """Time and memory of a training step on a device."""

    batch: int  # pairs of the micro-batch that was timed: the one asked for, halved until it fit
    seconds: float  # per pair: forward, backward and update
    memory_fixed: int  # bytes that do not grow with the batch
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
    """Take a few optimizer steps and time them, after one that warms up.

    The trainable's weights change: give one made for this. `views` makes the uint8 views of a micro-batch of so many
    pairs; precision is `"fp32"`, `"bf16"` or `"fp16"`.

    Raises:
        RuntimeError: Not even one pair fits into the device's memory.
    """
    trainable.network.to(device).train()
    optimizer = trainable.make_optimizer()

    def timed(batch: int, steps: int) -> tuple[float, int]:
        """Median seconds of a step after the first, and peak memory."""
        inputs = normalise_views({group: made.to(device) for group, made in views(batch).items()})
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

    while True:
        small = max(1, batch // 2)
        try:
            _, low = timed(small, steps=1)
            seconds, high = timed(batch, steps)
            break
        except torch.OutOfMemoryError as error:
            optimizer.zero_grad(set_to_none=True)
            torch.cuda.empty_cache()
            if batch == 1:
                raise RuntimeError(
                    "out of device memory with a single frame pair; use a smaller model or smaller views"
                ) from error
            batch //= 2
    per_pair = max(0, high - low) // max(1, batch - small)
    moments = (value for state in optimizer.state.values() for value in state.values())
    held = [*trainable.network.state_dict().values(), *(value for value in moments if isinstance(value, Tensor))]
    fixed, checkpoint = max(0, high - batch * per_pair), sum(tensor.nbytes for tensor in held)
    return StepCost(batch, seconds / batch, memory_fixed=fixed, memory_per_pair=per_pair, checkpoint=checkpoint)


def _peak_memory(device: torch.device) -> int:
    """Return the bytes that this process took at its worst: on a GPU allocated by torch, else resident."""
    if device.type == "cuda":
        return torch.cuda.max_memory_allocated(device)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else 1024 * peak


def _seconds_each(work: Callable[[int], object], *, seconds: float) -> float:
    """Median time of a call, given its number, on one core as in a reading process; the first ones only warm up."""
    timer = Timer("work(next(numbers))", globals={"work": work, "numbers": count()}, num_threads=1)
    return timer.blocked_autorange(min_run_time=seconds).median
