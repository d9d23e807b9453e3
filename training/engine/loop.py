"""The training loop: from a run directory, new or left behind, to its last checkpoint."""

import contextlib
import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import safetensors.torch
import torch
from torch import Tensor

from midway_hub.training.engine.checkpoint import Best, Checkpoint
from midway_hub.training.engine.processes import EXIT_CODE, Cancelled, Collectives, Interrupt
from midway_hub.training.engine.protocol import Probe, Run, Trainable
from midway_hub.training.engine.run_directory import RunDirectory, device_name
from midway_hub.training.engine.run_log import RunLog, check_writers
from midway_hub.training.engine.step import Feed, Guard, OptimizerStep, RandomState, Step, preserved, seed_all

_log = logging.getLogger("midway_hub")


@dataclass(frozen=True)
class Outcome:
    """How a run ended."""

    state: Literal["finished", "interrupted"]  # `finished`, or `interrupted` by a signal and ready to resume
    step: int  # optimizer steps done
    checkpoint: Path  # folder of the last checkpoint
    exit_code: int  # what the process should exit with: 75 from the first process of an interrupted run, else 0


def train(run: Run) -> Outcome:
    """Train from the beginning, or resume where the run directory's last whole checkpoint is.

    Every process calls this. Resuming is exact: the weights are those of a run that was never stopped, bit for bit, on
    the same hardware, versions and number of processes (on GPUs with `engine.deterministic`, unless it warns). After
    SIGTERM or Ctrl+C the step is finished and saved; an evaluation is cancelled, and repeated on resume. After SIGKILL,
    partial checkpoints and metrics past the last whole one are dropped.

    Raises:
        RunDirectoryInUseError: Another job runs in the directory.
        ConfigurationChangedError: The directory holds a run of another configuration, or on other data.
        CheckpointError: The directory has checkpoints and none is whole.
        NonFiniteError: Too many steps were not finite.
        DiskFullError: Nothing more can be written; the last checkpoint is untouched.
        RankZeroError: In the other processes, whatever the first one failed with.
    """
    check_writers(run.engine)
    with contextlib.ExitStack() as cleanup:
        collectives = cleanup.enter_context(contextlib.closing(Collectives(run.fabric, run.engine)))
        directory, fingerprint = RunDirectory(run), run.batches.fingerprint()
        done = collectives.on_rank_zero(lambda: directory.open(fingerprint), slow=True)
        cleanup.callback(directory.close)
        collectives.on_rank_zero(run.on_open, slow=True)
        interrupt = cleanup.enter_context(Interrupt())
        loop = _Loop(run, directory, collectives, done)
        try:
            return loop.start(interrupt, cleanup)
        except BaseException as error:
            if run.fabric.is_global_zero:
                with contextlib.suppress(OSError):
                    directory.record.end("failed", loop.done, f"{type(error).__name__}: {error}")
            raise


class _Loop:
    """The steps of a run, with everything that the next one depends on.

    `done` are the optimizer steps that the last checkpoint has, 0 without one; there may be one of 0 steps.
    """

    log: RunLog  # in the first process only

    def __init__(self, run: Run, directory: RunDirectory, collectives: Collectives, done: int) -> None:
        self.run, self.directory, self.collectives, self.done = run, directory, collectives, done
        self.best = Best(run.keep) if run.keep else None
        self.probes_pending = False  # a signal cancelled the probes of step `done`

    def start(self, interrupt: Interrupt, cleanup: contextlib.ExitStack) -> Outcome:
        """Set everything up as it was after `done` steps, and train on."""
        run, settings, checkpoints = self.run, self.run.engine, self.directory.checkpoints
        self.stepper = OptimizerStep(run)
        self.guard = Guard(settings, scaled=self.stepper.scaler is not None)
        last = checkpoints.load(self.done) if self.done in checkpoints.steps() else None
        self.saved_step, self.saved_time = None if last is None else self.done, time.monotonic()
        if last is not None:
            self._load_weights(last)
        if self.done >= run.run_length.steps and not self.probes_pending:
            return self._end("finished")
        self.stepper.wrap(settings.compile)  # after the weights are loaded, so that every process starts from the same
        devices = self.collectives.gather(device_name(run.fabric.device))
        self.collectives.on_rank_zero(lambda: self._open_log(devices, cleanup))
        feed = Feed(run.batches, self.done * settings.accumulate, run.run_length.steps * settings.accumulate)
        cleanup.callback(feed.close)
        self._load_random_state(last)  # right before the next step, since setting up may draw
        last = None  # its tensors would take memory until the end
        if run.start is not None and not self.done:
            self._save()
        return self._end(self._train(feed, interrupt))

    def _train(self, feed: Feed, interrupt: Interrupt) -> Literal["finished", "interrupted"]:
        settings, steps = self.run.engine, self.run.run_length.steps
        every, minutes = settings.checkpoint_every_steps, settings.checkpoint_every_minutes
        if self.probes_pending:
            self._probe(interrupt)
            if self.probes_pending:
                return "interrupted"
            self.saved_step = None  # write the checkpoint again, with the best weights
            self.collectives.on_rank_zero(lambda: self.log.sync())
            self._save()

        for step in range(self.done, steps):
            last = step + 1 == steps
            age = time.monotonic() - self.saved_time
            record = self.stepper.take(
                step,
                feed,
                stop=interrupt.requested is not None,
                save=self.collectives.rank == 0 and minutes is not None and age > 60 * minutes,
                read=last or (step + 1) % settings.log_every == 0,
            )
            self.done = step + 1
            if self.run.fabric.is_global_zero:
                self.log.step(self.done)
            if self.guard.is_incident(record):
                self._keep_incident(record)
            if record.means is not None:
                self._log_means(record, record.means, feed)
            self._probe(interrupt, stopping=record.stop)
            stop = self.probes_pending or (record.stop and not last)
            if last or record.save or stop or (every is not None and self.done % every == 0):
                self.collectives.on_rank_zero(lambda: self.log.sync())
                self._save()
            if stop:
                return "interrupted"
        return "finished"

    def _open_log(self, devices: list[str], cleanup: contextlib.ExitStack) -> None:
        run = self.run
        facts = {"steps": run.run_length.steps, "seed": run.seed, "world_size": len(devices), "devices": devices}
        facts |= {} if run.start is None else {"start": dict(run.start)}
        self.directory.record.start(step=self.done, **facts)
        self.log = RunLog(run, self.directory, self.done)
        cleanup.callback(self.log.close)

    def _log_means(self, record: Step, means: dict[str, float], feed: Feed) -> None:
        waited, feed.waited = feed.waited, 0.0
        self.collectives.on_rank_zero(lambda: self.log.means(self.done, means, record.rates, waited))

    def _probe(self, interrupt: Interrupt, *, stopping: bool = False) -> None:
        """Run the probes that are due, or leave them pending: they may take longer than a scheduler waits."""
        due = [probe for probe in self.run.probes if self.done % probe.every == 0]

        def measure() -> bool:
            try:
                values, errors = run_probes(due, self.run.trainable, self.run.fabric.device, interrupt=interrupt)
            except Cancelled:
                return False
            if values:
                self.log.values(self.done, values)
            if self.best is not None:
                self.best.observe(self.done, values, self.run.trainable.network)
            for error in errors:
                self.directory.record.incident("probe failed", self.done, {"reason": error})
            return True

        self.probes_pending = bool(due) and (stopping or not self.collectives.on_rank_zero(measure, slow=True))

    def _keep_incident(self, record: Step) -> None:
        """Note a step that was not taken, keep its batch if it is one of the first, and stop if there were too many."""
        run, collectives = self.run, self.collectives
        bad = sorted(name for name, value in record.values.items() if not torch.isfinite(value))
        folder = self.directory.incidents / f"step_{self.done}"
        others = [path for path in self.directory.incidents.glob("step_*") if path != folder]
        kept = None
        if len(others) < run.engine.saved_incidents and ("loss" in bad or record.loss_finite):
            finished = [run.batches.finish(batch, run.fabric.device) for batch in record.micro_batches]
            kept = _save_incident(folder, collectives.rank, finished, record.random_state)
        ranks: list[dict[str, Any]] = collectives.gather({"not_finite": bad, "kept": kept})
        collectives.on_rank_zero(lambda: self.directory.record.incident("not finite", self.done, {"ranks": ranks}))
        what = "; ".join(f"process {rank}: {', '.join(found['not_finite'])}" for rank, found in enumerate(ranks))
        if run.fabric.is_global_zero:
            _log.warning("skipped step %d: NaN or infinity in %s", self.done, what)
        self.guard.stop_if_hopeless(f"Step {self.done} had NaN or infinity in {what}; see {self.directory.incidents}")

    def _end(self, state: Literal["finished", "interrupted"]) -> Outcome:
        self.collectives.on_rank_zero(lambda: self.directory.record.end(state, self.done))
        code = EXIT_CODE if state == "interrupted" and self.run.fabric.is_global_zero else 0
        return Outcome(state, self.done, self.directory.checkpoints.path(self.done), code)

    # -- between memory and checkpoints ----------------------------------------------------------------------------

    def _save(self) -> None:
        """Write a checkpoint unless there is one of this step; every process calls this."""
        if self.saved_step == self.done:
            return
        stepper, collectives = self.stepper, self.collectives
        generators = _prefixed("random.", RandomState.capture(self.run.fabric.device).tensors())
        ranks = collectives.gather(generators | _prefixed("mean.", stepper.averages.state()))
        rejected = [entry for found in collectives.gather(self.run.batches.rejected()) for entry in found]

        def write() -> None:
            self.directory.write_rejected(rejected)
            scaler = stepper.scaler.state_dict() if stepper.scaler else None
            best, weights = (self.best.facts, self.best.network) if self.best else (None, {})
            pending = {"probes_pending": True} if self.probes_pending else {}
            self.directory.checkpoints.save(
                Checkpoint(
                    step=self.done,
                    network=self.run.trainable.network.state_dict(),
                    optimizer=stepper.optimizer.state_dict(),
                    engine={"guard": self.guard.counts, "scaler": scaler, "best": best, **pending},
                    ranks=ranks,
                    best=weights,
                )
            )

        collectives.on_rank_zero(write, slow=True)
        self.saved_step, self.saved_time = self.done, time.monotonic()

    def _load_weights(self, last: Checkpoint) -> None:
        self.run.trainable.network.load_state_dict(last.network)
        self.stepper.optimizer.load_state_dict(last.optimizer)
        self.guard.counts |= last.engine["guard"]
        self.probes_pending = last.engine.get("probes_pending", False)
        if self.best is not None:
            self.best.load(last.engine.get("best"), last.best)
        if self.stepper.scaler and last.engine["scaler"]:
            self.stepper.scaler.load_state_dict(last.engine["scaler"])

    def _load_random_state(self, last: Checkpoint | None) -> None:
        rank, size, seed = self.collectives.rank, self.collectives.size, self.run.seed
        seeded_as = 0 if self.run.alike else rank
        if last is None:
            seed_all(seed, seeded_as)
        elif len(last.ranks) == size:
            self.stepper.averages.load(_below("mean.", last.ranks[rank]))
            RandomState.from_tensors(_below("random.", last.ranks[rank])).restore(self.run.fabric.device)
        else:
            seed_all(seed + last.step, seeded_as)
            _log.warning(
                "resuming with %d processes from a checkpoint written by %d: weights and samples are the same, "
                "dropout masks will differ",
                size,
                len(last.ranks),
            )


def _prefixed(prefix: str, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {prefix + name: value for name, value in tensors.items()}


def _below(prefix: str, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name.removeprefix(prefix): value for name, value in state.items() if name.startswith(prefix)}


def run_probes(
    probes: Iterable[Probe], trainable: Trainable, device: torch.device, *, interrupt: Interrupt | None = None
) -> tuple[dict[str, float], list[str]]:
    """Return what the probes measured, and the errors of those that failed.

    Random states, each module's training mode and gradients are afterwards as they were, so that a run with probes
    gives the weights of one without. With `interrupt`, a signal ends the probes with `Cancelled`.
    """
    modes = {module: module.training for module in trainable.network.modules()}
    values: dict[str, float] = {}
    errors = []
    with preserved(device):
        trainable.network.eval()
        try:
            for probe in probes:
                begin = time.monotonic()
                try:
                    with interrupt.cancellable() if interrupt else contextlib.nullcontext():
                        measured = probe(trainable)
                except Exception as error:
                    _log.exception("probe %s failed; training continues", probe.name)
                    errors.append(f"{probe.name}: {type(error).__name__}: {error}")
                    continue
                values |= {f"{probe.name}/{key}": float(value) for key, value in measured.items()}
                values[f"{probe.name}/seconds"] = time.monotonic() - begin
        finally:
            for module, mode in modes.items():
                module.training = mode
            trainable.network.zero_grad(set_to_none=True)
    return values, errors


def _save_incident(
    folder: Path, rank: int, micro_batches: Sequence[Mapping[str, Any]], random_state: RandomState | None
) -> str:
    """Write what one process saw in a step: its micro-batches as the network took them, and its generators before.

    Returns where it is, or why it could not be written: keeping evidence must not end a run.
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
