"""The training loop: start or resume a run, take optimizer steps, log, evaluate and save checkpoints."""

import contextlib
import logging
import math
import socket
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal

import safetensors.torch
import torch
from torch import Tensor

from midway_hub._utils.launch import cores_per_process
from midway_hub.models.storage.states import submodule_state, without_published_weights
from midway_hub.training.engine.checkpoint import Best, Checkpoint
from midway_hub.training.engine.feed import Feed
from midway_hub.training.engine.processes import Cancelled, Collectives, Interrupt
from midway_hub.training.engine.protocol import Batch, Monitor, Probe, Run, Trainable
from midway_hub.training.engine.random_state import RandomState, preserved, seed_all
from midway_hub.training.engine.requeue import EXIT_CODE
from midway_hub.training.engine.resources import (
    describe_gpu,
    describe_host,
    device_memory,
    how_to_load_faster,
)
from midway_hub.training.engine.run_directory import RunDirectory, check_shared, device_name
from midway_hub.training.engine.run_log import RunLog, check_writers
from midway_hub.training.engine.step import Guard, OptimizerStep, Step

_log = logging.getLogger("midway_hub")


SAVED_INCIDENTS = 3  # non-finite steps whose batch and random state are saved


@dataclass(frozen=True)
class Outcome:
    """How a run ended.

    Attributes:
        state: `finished`, or `interrupted` by a signal and ready to resume.
        step: Number of completed optimizer steps.
        checkpoint: Folder of the last checkpoint.
        exit_code: Exit code for this process: 75 on rank 0 of an interrupted run, otherwise 0.
    """

    state: Literal["finished", "interrupted"]
    step: int
    checkpoint: Path
    exit_code: int


def train(run: Run, interrupt: Interrupt | None = None) -> Outcome:
    """Train from the beginning, or resume from the last intact checkpoint in the run directory.

    Every process must call this. Resuming is bit-exact with the same hardware, package versions and number of
    processes. On GPUs this requires `engine.deterministic`, and holds only if torch warns of no operation.

    On SIGTERM or Ctrl+C, the current step is completed and saved; an evaluation is cancelled and repeated on resume.
    After SIGKILL, resuming discards partial checkpoints and the metrics logged after the last intact one.

    Args:
        run: The run, with its data and network.
        interrupt: An entered `Interrupt`, if the caller has more to finish after a signal. Default: a new one.

    Raises:
        RunDirectoryInUseError: Another job is running in the directory.
        RunDirectoryNotSharedError: A process cannot read the checkpoint that rank 0 resumes from.
        ConfigurationChangedError: The directory contains a run with a different configuration or dataset.
        CheckpointError: The directory has checkpoints, and all are damaged.
        NonFiniteError: Too many steps had a non-finite loss or gradient.
        DiskFullError: The disk is full. The last checkpoint is untouched.
        RankZeroError: On the other ranks, if a task of rank 0 failed.
    """
    check_writers(run.engine)
    with contextlib.ExitStack() as cleanup:
        interrupt = interrupt or cleanup.enter_context(Interrupt())
        collectives = cleanup.enter_context(contextlib.closing(Collectives(run.fabric, run.engine)))

        # Rank 0 locks the run directory and finds the step to resume from.
        directory = RunDirectory(run)
        steps_done = collectives.on_rank_zero(lambda: directory.open(run.batches.fingerprint()), slow=True)
        cleanup.callback(directory.close)
        has_checkpoint = _check_checkpoint(directory, collectives, steps_done)
        collectives.on_rank_zero(run.on_open, slow=True)

        # Train, and record any failure in `run.json`.
        loop = None
        try:
            loop = _Loop(run, directory, collectives, steps_done)
            return loop.start(interrupt, cleanup, has_checkpoint=has_checkpoint)
        except BaseException as error:
            if run.fabric.is_global_zero:
                with contextlib.suppress(OSError):
                    directory.record.end(
                        "failed", loop.steps_done if loop else steps_done, f"{type(error).__name__}: {error}"
                    )
            raise


def _check_checkpoint(directory: RunDirectory, collectives: Collectives, step: int) -> bool:
    """Return whether rank 0 has a checkpoint at `step`, after checking that all ranks have the same one."""
    checkpoints = directory.checkpoints
    manifest = collectives.on_rank_zero(lambda: checkpoints.read_manifest(step))
    if manifest is not None:
        check_shared(collectives, directory.path, collectives.rank == 0 or checkpoints.matches(step, manifest))
    return manifest is not None


class _Loop:
    """The training loop and its state.

    Attributes:
        steps_done: Number of completed optimizer steps. It starts at the step of the last checkpoint, or at 0 if there
            is none. A checkpoint of step 0 can exist; see `Run.start`.
        probes_pending: Whether a signal cancelled the probes of the last completed step.
        saved_step: The step of the latest checkpoint, if it is up to date.
        saved_time: When that checkpoint was saved, or else when the loop was created, by `time.monotonic`.
        log: The open log on rank 0. It stays None on the other ranks.
    """

    def __init__(self, run: Run, directory: RunDirectory, collectives: Collectives, steps_done: int) -> None:
        self.run = run
        self.directory = directory
        self.collectives = collectives
        self.steps_done = steps_done
        self.best = Best(run.keep) if run.keep else None
        self.probes_pending = False
        self.stepper = OptimizerStep(run)
        self.guard = Guard(run.engine, scaled=self.stepper.scaler is not None)
        self.saved_step: int | None = None
        self.saved_time = time.monotonic()
        self.log: RunLog | None = None

    def start(self, interrupt: Interrupt, cleanup: contextlib.ExitStack, *, has_checkpoint: bool) -> Outcome:
        """Restore the state after `steps_done` steps, and train until the run finishes or is interrupted."""
        run = self.run
        settings = run.engine

        # Load the last checkpoint.
        checkpoint = self.directory.checkpoints.load(self.steps_done) if has_checkpoint else None
        if checkpoint is not None:
            self._load_training_state(checkpoint)
        if self.steps_done >= run.run_length.steps and not self.probes_pending:
            self.collectives.on_rank_zero(lambda: self._revisit(interrupt), slow=True)
            return self._end("finished")

        # Wrap the network only after loading, so that all processes start from the same weights.
        self.stepper.wrap(settings.compile)

        # Open the log and the data. They are closed before the export.
        training = cleanup.enter_context(contextlib.ExitStack())
        devices = self.collectives.gather(device_name(run.fabric.device))
        self.collectives.on_rank_zero(lambda: self._open_log(devices, training))
        feed = Feed(run.batches, self.steps_done * settings.accumulate, run.run_length.steps * settings.accumulate)
        training.callback(feed.close)

        # Restore the RNGs last, because the setup above may draw random numbers.
        self._load_random_state(checkpoint)
        checkpoint = None  # free its tensors

        # Save pretrained starting weights as step 0, so that resuming does not need their source.
        if run.start is not None and not self.steps_done:
            self._save_checkpoint()
        with training:
            state = self._train(feed, interrupt)
        return self._end(state)

    def _revisit(self, interrupt: Interrupt) -> None:
        """For a run that had already finished, warn about changed plugins, and run the probes that it lacks."""
        _log.info("the run had already finished at step %d, so nothing is trained", self.steps_done)
        for name in self.directory.record.changed_plugins():
            _log.warning(
                "the plugin %s has changed since this run finished, so its weights and scores are those of the earlier "
                "version; to train with the present one, choose another --run-dir",
                name,
            )

        if probes := self.run.late_probes():
            self.log = RunLog(self.run, self.directory, self.steps_done)
            with contextlib.closing(self.log):
                self._evaluate(probes, interrupt)

    def _train(self, feed: Feed, interrupt: Interrupt) -> Literal["finished", "interrupted"]:
        settings = self.run.engine
        total_steps = self.run.run_length.steps
        save_steps = settings.checkpoint_every_steps
        save_minutes = settings.checkpoint_every_minutes

        # Measure the starting weights, or repeat an evaluation that a signal cancelled.
        if not self.steps_done or self.probes_pending:
            self._run_due_probes(interrupt)
            if self.probes_pending:
                self._save_checkpoint()
                return "interrupted"
            if self.steps_done:
                self.saved_step = None  # write the checkpoint again, with the best weights
                self._save_checkpoint()

        if self.steps_done < total_steps:
            self._plan_resources(feed.peek())

        # Gradients are checked once, in the first step that detaches no part of the network.
        checked_step = max(self.steps_done, min(self.run.trainable.detached_steps, total_steps - 1))
        for step in range(self.steps_done, total_steps):
            # Take the step. It also shares each process's requests to stop or save with all others.
            is_last = step + 1 == total_steps
            seconds_since_save = time.monotonic() - self.saved_time
            result = self.stepper.take(
                step,
                feed,
                stop=interrupt.requested is not None,
                save=self.collectives.rank == 0 and save_minutes is not None and seconds_since_save > 60 * save_minutes,
                read=is_last or (step + 1) % settings.log_every == 0,
                check=step == checked_step,
            )
            self.steps_done = step + 1

            # Log and evaluate.
            if self.log is not None:
                self.log.step(self.steps_done)
                self._record_warnings(result)
            if self.guard.is_incident(result):
                self._record_incident(result)
            if result.means is not None:
                self.collectives.on_rank_zero(partial(self._log_means, result.means, result.rates, feed.waited))
                feed.waited = 0.0
            self._run_due_probes(interrupt, stopping=result.stop)

            # Save a checkpoint if one is due, and always before stopping.
            stop = self.probes_pending or (result.stop and not is_last)
            if is_last or result.save or stop or (save_steps is not None and self.steps_done % save_steps == 0):
                self._save_checkpoint()
            if stop:
                return "interrupted"
            del result  # with its micro-batches
        return "finished"

    def _plan_resources(self, batch: Batch) -> None:
        """Split the micro-batches to fit the GPU's memory, and log the resources that the run needs and has."""
        run = self.run
        data = run.values().get("data", {})
        processes = self.collectives.gather(socket.gethostname()).count(socket.gethostname())
        lines = describe_host(
            batch,
            workers=data.get("workers", 0),
            prefetch=data.get("prefetch", 0),
            processes=processes,
            accumulate=run.engine.accumulate,
            pinned=run.fabric.device.type == "cuda",
        )
        if run.fabric.device.type == "cuda":
            lines.append(self._fit_on_gpu(batch))
        if run.engine.compile:
            lines.append("the first step compiles the network, which takes minutes; engine.compile=false skips that")
        if self.log is not None:
            self.log.loading_advice = how_to_load_faster(run.values(), cores_per_process(processes), run.fabric.device)
            for line in lines:
                _log.info("%s", line)

    def _fit_on_gpu(self, batch: Batch) -> str:
        """Choose the samples per pass of a new run, and describe them. A resumed run keeps its own if they can fit."""
        stepper = self.stepper
        estimates = self.collectives.gather(stepper.estimate_memory(batch, self.run.run_length.steps - 1))
        memory = max(estimates, key=lambda estimate: estimate.needed())
        capacity = min(self.collectives.gather(device_memory(self.run.fabric.device)))

        if not self.steps_done:
            stepper.limit = memory.limit_for(capacity)
        elif not memory.fits(stepper.limit, capacity) and memory.limit_for(capacity) != stepper.limit:
            stepper.limit = memory.limit_for(capacity)
            _log.warning(
                "the run's passes do not fit on this GPU, so it resumes with %s samples in each: weights and samples "
                "are the same, dropout masks will differ",
                stepper.limit,
            )
        return describe_gpu(memory, stepper.limit, capacity)

    def _open_log(self, devices: list[str], cleanup: contextlib.ExitStack) -> None:
        run = self.run
        metadata = {"steps": run.run_length.steps, "seed": run.seed, "world_size": len(devices), "devices": devices}
        metadata |= {} if run.start is None else {"start": dict(run.start)}
        self.directory.record.start(step=self.steps_done, **metadata)
        if self.steps_done:
            _log.info("resuming from step %d of %d", self.steps_done, run.run_length.steps)
        self.log = RunLog(run, self.directory, self.steps_done)
        cleanup.callback(self.log.close)

    def _record_warnings(self, result: Step) -> None:
        detached_steps = self.run.trainable.detached_steps
        record = self.directory.record
        for warning in result.warnings:
            if self.steps_done <= detached_steps:
                warning += (
                    f". This run ends within the first {detached_steps} steps, which detach a part of the network; "
                    "train for longer, or lower method.shift_only_steps"
                )
            _log.warning("%s", warning)
            if all(incident.get("warning") != warning for incident in record.facts["incidents"]):
                record.incident("gradient", self.steps_done, {"warning": warning})

    def _log_means(self, means: Mapping[str, float], rates: Mapping[str, float], wait_seconds: float) -> None:
        assert self.log is not None
        self.log.means(self.steps_done, means, rates, wait_seconds)

    def _run_due_probes(self, interrupt: Interrupt, *, stopping: bool = False) -> None:
        """Run the probes that are due on rank 0.

        After a signal they are left pending instead, because they may outlast the job scheduler's grace period.
        """
        probes = [*self.run.probes, *filter(None, [self.run.monitor])]
        due = [probe for probe in probes if _is_due(probe, self.steps_done, self.run.run_length.steps)]
        self.probes_pending = bool(due) and (
            stopping or not self.collectives.on_rank_zero(lambda: self._evaluate(due, interrupt), slow=True)
        )

    def _evaluate(self, probes: Sequence[Probe], interrupt: Interrupt) -> bool:
        """Run probes and log their results. Return False if a signal cancelled them."""
        assert self.log is not None
        step = self.steps_done
        try:
            metrics, errors = run_probes(probes, self.run.trainable, self.run.fabric.device, interrupt=interrupt)
        except Cancelled:
            return False
        if metrics:
            self.log.values(step, metrics)
        for probe in probes:
            if isinstance(probe, Monitor) and (monitored := submodule_state(metrics, f"{probe.name}/")):
                self.log.review(step, probe.review(step, monitored), probe.name)
        if self.best is not None and step:  # a run never exports its starting weights
            self.best.observe(step, metrics, self.run.trainable.network)
        for error in errors:
            self.directory.record.incident("probe failed", step, {"reason": error})
        return True

    def _record_incident(self, result: Step) -> None:
        """Record a step that was skipped for a non-finite loss or gradient, and raise if there were too many."""
        run = self.run
        collectives = self.collectives
        step = self.steps_done
        non_finite = sorted(name for name, value in result.values.items() if not torch.isfinite(value))

        # For the first few incidents, save the batch on the ranks whose loss was non-finite. If only the gradient was,
        # the responsible rank is unknown, and every rank saves its batch.
        folder = self.directory.incidents / f"step_{step}"
        other_incidents = [path for path in self.directory.incidents.glob("step_*") if path != folder]
        saved_to = None
        if len(other_incidents) < SAVED_INCIDENTS and ("loss" in non_finite or result.loss_finite):
            inputs = [run.batches.finish(batch, run.fabric.device) for batch in result.micro_batches]
            saved_to = _save_incident(folder, collectives.rank, inputs, result.random_state)

        # Report which values were non-finite on which rank.
        reports: list[dict[str, Any]] = collectives.gather({"not_finite": non_finite, "kept": saved_to})
        collectives.on_rank_zero(lambda: self.directory.record.incident("not finite", step, {"ranks": reports}))
        summary = "; ".join(f"process {rank}: {', '.join(report['not_finite'])}" for rank, report in enumerate(reports))
        if run.fabric.is_global_zero:
            _log.warning("skipped step %d: NaN or infinity in %s", step, summary)
        self.guard.raise_if_diverged(f"Step {step} had NaN or infinity in {summary}; see {self.directory.incidents}")

    def _end(self, state: Literal["finished", "interrupted"]) -> Outcome:
        checkpoint = self.directory.checkpoints.path(self.steps_done)
        if state == "finished":
            self.collectives.on_rank_zero(lambda: self.run.on_finish(checkpoint), slow=True)
            self.collectives.on_rank_zero(lambda: self.directory.record.set_verdict(self.run.judge()))
        self.collectives.on_rank_zero(lambda: self.directory.record.end(state, self.steps_done))
        return Outcome(
            state=state,
            step=self.steps_done,
            checkpoint=checkpoint,
            exit_code=EXIT_CODE if state == "interrupted" and self.run.fabric.is_global_zero else 0,
        )

    # Saving and loading checkpoints

    def _save_checkpoint(self) -> None:
        """Write a checkpoint unless this step already has one. Every process must call this."""
        if self.saved_step == self.steps_done:
            return
        stepper = self.stepper
        collectives = self.collectives

        # Gather the state that differs between processes.
        random_state = _add_prefix("random.", RandomState.capture(self.run.fabric.device).tensors())
        rank_states = collectives.gather(random_state | _add_prefix("mean.", stepper.averages.state()))
        rejected = [entry for entries in collectives.gather(self.run.batches.rejected()) for entry in entries]
        stepper.limit = min(filter(None, collectives.gather(stepper.limit)), default=None)

        def write() -> None:
            if self.log is not None:
                self.log.sync()  # so that the metrics on disk reach at least as far as the checkpoint
            self.directory.write_rejected(rejected)
            self.directory.checkpoints.save(
                Checkpoint(
                    step=self.steps_done,
                    network=without_published_weights(self.run.trainable.network),
                    optimizer=stepper.optimizer.state_dict(),
                    engine={
                        "guard": self.guard.counts,
                        "scaler": stepper.scaler.state_dict() if stepper.scaler else None,
                        "best": self.best.facts if self.best else None,
                        "probes_pending": self.probes_pending,
                        "samples_per_pass": stepper.limit,
                        "counts_whole_batch": stepper.counts_whole_batch,
                    },
                    ranks=rank_states,
                    best=self.best.network if self.best else {},
                )
            )

        collectives.on_rank_zero(write, slow=True)
        self.saved_step = self.steps_done
        self.saved_time = time.monotonic()

    def _load_training_state(self, checkpoint: Checkpoint) -> None:
        """Restore the state that all processes share."""
        self.saved_step = self.steps_done
        self.run.trainable.network.load_state_dict(checkpoint.network)
        self.stepper.optimizer.load_state_dict(checkpoint.optimizer)
        self.guard.counts |= checkpoint.engine["guard"]
        self.probes_pending = checkpoint.engine.get("probes_pending", False)
        self.stepper.limit = checkpoint.engine.get("samples_per_pass")
        self.stepper.counts_whole_batch = checkpoint.engine["counts_whole_batch"]
        if self.best is not None:
            self.best.load(checkpoint.engine.get("best"), checkpoint.best)
        if self.stepper.scaler and checkpoint.engine["scaler"]:
            self.stepper.scaler.load_state_dict(checkpoint.engine["scaler"])

    def _load_random_state(self, checkpoint: Checkpoint | None) -> None:
        """Restore this process's RNGs and metric sums, or seed the RNGs if the checkpoint cannot provide them."""
        rank = self.collectives.rank
        world_size = self.collectives.size
        seed = self.run.seed
        seed_rank = rank % math.ceil(world_size / self.run.alike)

        if checkpoint is None:
            seed_all(seed, seed_rank)
        elif len(checkpoint.ranks) == world_size:
            self.stepper.averages.load(submodule_state(checkpoint.ranks[rank], "mean."))
            RandomState.from_tensors(submodule_state(checkpoint.ranks[rank], "random.")).restore(self.run.fabric.device)
        else:
            seed_all(seed + checkpoint.step, seed_rank)
            _log.warning(
                "resuming with %d processes from a checkpoint written by %d: weights and samples are the same, "
                "dropout masks will differ",
                world_size,
                len(checkpoint.ranks),
            )


def _is_due(probe: Probe, step: int, total_steps: int) -> bool:
    if step in (0, total_steps) and isinstance(probe, Monitor):
        return True
    return step > 0 and step % probe.every == 0


def _add_prefix(prefix: str, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {prefix + name: value for name, value in tensors.items()}


def run_probes(
    probes: Iterable[Probe], trainable: Trainable, device: torch.device, *, interrupt: Interrupt | None = None
) -> tuple[dict[str, float], list[str]]:
    """Run probes with the network in eval mode, without affecting training.

    Afterwards the RNG states and each module's training mode are restored and the gradients are cleared, so a run
    produces the same weights with and without probes. A probe that raises an exception is logged and skipped.

    Returns:
        The metrics as `probe/key`, including each probe's duration as `probe/seconds`; and an error message for each
        probe that failed.

    Raises:
        Cancelled: `interrupt` is given and received a signal.
    """
    modes = {module: module.training for module in trainable.network.modules()}
    metrics: dict[str, float] = {}
    errors = []
    with preserved(device):
        trainable.network.eval()
        try:
            for probe in probes:
                start_time = time.monotonic()
                try:
                    with interrupt.cancellable() if interrupt else contextlib.nullcontext():
                        probe_metrics = probe(trainable)
                except Exception as error:
                    _log.exception("probe %s failed; training continues", probe.name)
                    errors.append(f"{probe.name}: {type(error).__name__}: {error}")
                    continue
                metrics |= {f"{probe.name}/{key}": float(value) for key, value in probe_metrics.items()}
                metrics[f"{probe.name}/seconds"] = time.monotonic() - start_time
        finally:
            for module, mode in modes.items():
                module.training = mode
            trainable.network.zero_grad(set_to_none=True)
    return metrics, errors


def _save_incident(
    folder: Path, rank: int, micro_batches: Sequence[Mapping[str, Any]], random_state: RandomState | None
) -> str:
    """Save one process's network inputs and its RNG state from before the step, so that the step can be reproduced.

    Returns:
        The folder, or the reason why it could not be written. Failing to save them must not end the run.
    """

    def save(name: str, values: Mapping[str, Any]) -> None:
        tensors = {key: value for key, value in values.items() if isinstance(value, Tensor)}
        tensors = {key: value.detach().to("cpu", copy=True).contiguous() for key, value in tensors.items()}
        safetensors.torch.save_file(tensors, folder / f"rank_{rank}_{name}.safetensors")

    try:
        folder.mkdir(parents=True, exist_ok=True)
        for index, batch in enumerate(micro_batches):
            save(f"micro_{index}", batch)
        if random_state is not None:
            save("random", random_state.tensors())
    except (OSError, safetensors.SafetensorError) as error:
        return f"not saved: {error}"
    return str(folder)
