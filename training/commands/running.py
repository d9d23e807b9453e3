"""Commands about runs: recipes and trace before one; pretrain, flow, segmentation, segment_motion, resume, reproduce;
report, export, submit and init.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from midway_hub import _console as console
from midway_hub.training.commands._common import Json, Overrides, Recipe, RunDir, command

if TYPE_CHECKING:
    from midway_hub.training.engine.protocol import Plan
    from midway_hub.training.runs.run import TrainingRun

app = typer.Typer()


@command(app, panel="Train")
def recipes(
    show: Annotated[
        str | None,
        typer.Option(help="Print this recipe (a name or a file) instead: every key, its value and what it means."),
    ] = None,
    as_json: Json = False,
) -> None:
    """List the recipes for pretraining, flow and segmentation.

    Example: recipes --show smoke > mine.yaml
    """
    from midway_hub.training.recipes import kind_of, list_recipes, read_recipe
    from midway_hub.training.runs.run import KINDS, settings_of

    if show is not None:
        from midway_hub.training.configuration.text import parse_yaml
        from midway_hub.training.recipes.configuration import shown

        kind = kind_of(show)
        text = shown(settings_of(kind), read_recipe(show, kind=kind))
        text = text if "\nkind: " in text else f"kind: {kind}\n{text}"
        if as_json:
            console.print_json(parse_yaml(text, show))
        else:
            console.say(text.rstrip())
        return
    found = [(kind, name) for kind in KINDS for name in list_recipes(kind)]
    rows = [(name, kind, " ".join(read_recipe(name, kind=kind).get("description", "").split())) for kind, name in found]
    if as_json:
        console.print_json({name: {"kind": kind, "description": text} for name, kind, text in rows})
    else:
        console.table("recipes", ["recipe", "for", "what it is"], rows)


def _trains(kind: str, text: str) -> None:
    """Add the command that starts runs of a kind, or resumes them."""

    def start(
        recipe: Recipe,
        overrides: Overrides = None,
        run_dir: Annotated[Path | None, typer.Option(help="Where everything is written; default: runs/RECIPE.")] = None,
        dry_run: Annotated[bool, typer.Option("--dry-run", help="Print every derived number, and do nothing.")] = False,
        as_json: Json = False,
    ) -> None:
        from midway_hub.training.runs import run as runs

        run_class = runs.kind(kind)
        config = run_class.load(recipe, overrides or ())
        if dry_run:
            _show_plan(run_class.forecast(config), as_json=as_json)
        else:
            _run_and_report(run_class(config, run_dir or Path("runs") / recipe.replace("/", "-").removesuffix(".yaml")))

    start.__doc__ = text
    command(app, panel="Train", name=kind)(start)


_trains(
    "pretrain",
    """Pretrain by a recipe, from the start or from where the run directory's last checkpoint is.

    Several GPUs: engine.devices=N, torchrun, or `submit` for Slurm. SIGTERM saves, and exits with 75.

    Examples: pretrain smoke --run-dir runs/smoke; pretrain paper/bdd_vits data.path=/data/bdd100k/videos/train
    --dry-run
    """,
)
_trains(
    "flow",
    """Finetune a network for optical flow by a recipe, from the start or from the last checkpoint.

    start.weights says what it starts from: a registry name, a Hub repo, or the export of a pretraining run.
    start.freeze=true trains the head alone, start.dynamics=reinitialised keeps the encoder only.

    Examples: flow flow_synthetic_small start.weights=runs/synthetic_small/export

    flow paper/flow_vits data.roots.sintel=/data/sintel data.roots.things=/data/FlyingThings
    data.roots.chairs=/data/FlyingChairs data.roots.tartanair=/data/tartanair --dry-run
    """,
)
_trains(
    "segmentation",
    """Train a segmentation head by a recipe, on frozen features or with the whole network.

    Examples: segmentation segmentation_synthetic_small start.weights=runs/synthetic_small/export

    segmentation paper/segmentation_bdd_linear_vits data.root=/data/bdd100k --dry-run
    """,
)
_trains(
    "segment_motion",
    """Learn to mark what moves, without labels: masks of single frames that explain how a video moves.

    Examples: segment_motion small/segment_motion

    segment_motion segment_motion_videos data.path=MY_VIDEOS --dry-run
    """,
)


@command(app, panel="Train")
def resume(run_dir: RunDir, overrides: Overrides = None) -> None:
    """Resume a run of any kind from its last checkpoint. The result is identical to an uninterrupted run.

    Only what does not say what is learned may be overridden, e.g. engine.log_every or data.workers; and steps=N (or
    epochs=N) makes a run longer.
    """
    from midway_hub.training.recipes.configuration import lengthened
    from midway_hub.training.runs.run import kind, kind_of_run

    run = kind(kind_of_run(run_dir))
    config = run.load_stored(run_dir, overrides or ())
    if longer := lengthened(run.load_stored(run_dir), config):
        console.say(longer)
    _run_and_report(run(config, run_dir, longer=longer is not None))


@command(app, panel="Train")
def reproduce(
    name: Annotated[str, typer.Argument(help="What to make, e.g. midway_pico, or a chain's YAML file.")],
    overrides: Overrides = None,
    out: Annotated[Path | None, typer.Option("--out", "-o", help="Where everything goes; default: runs/NAME.")] = None,
    scale: Annotated[str | None, typer.Option(help="A reduced version, e.g. cpu for two cores.")] = None,
) -> None:
    """Train a checkpoint from scratch: pretraining, then heads, to an exported, verified network with a card.

    Stop it any time; the same command resumes it. Overrides apply to every stage.

    Example: reproduce midway_pico --scale cpu
    """
    from midway_hub.training.engine.processes import EXIT_CODE
    from midway_hub.training.runs import chain as chains

    chain = chains.read_chain(name)
    folder = out or Path("runs") / Path(name).stem

    def tell(stage: chains.Stage, state: str) -> None:
        console.say(f"{stage.name}: {state} ({stage.kind} {stage.recipe}, {folder / stage.name})")
        if state == "interrupted":  # only the first process is told; an error code of another would end it unsaved
            raise typer.Exit(EXIT_CODE)

    made = chains.reproduce(chain, folder, scale=scale, overrides=overrides or (), progress=tell)
    if made is not None:
        console.say(f"{made}: load it with MidwayNetwork.from_pretrained({str(made)!r})")


@command(app, panel="Train")
def trace(recipe: Recipe, overrides: Overrides = None) -> None:
    """Print one step on the CPU as a reading map: shapes, losses, parameter groups, moving averages."""
    from midway_hub.training.runs.preparation import trace_run
    from midway_hub.training.runs.pretraining_config import load_config

    console.say(trace_run(load_config(recipe, overrides or ())))


def _run_and_report(run: TrainingRun) -> None:
    outcome = run.run()
    if outcome is None:  # not the first process
        return
    console.say(f"{outcome.state} at step {outcome.step}: {run.directory}")
    if outcome.state == "finished":
        told = {"recipe": run.config.description, "learned": run.learned()}
        for name, text in told.items():
            if text:
                console.say(f"  {name:8} {text}")
        console.say(f"  weights  {run.directory / 'export'}\n  report   {run.directory / 'report.html'}")
    else:
        console.say(f"  resume with: python -m midway_hub.training resume {run.directory}")
    if outcome.exit_code:
        raise typer.Exit(outcome.exit_code)


def _show_plan(plan: Plan, *, as_json: bool) -> None:
    def text(value: object) -> str:
        return f"{value:,}" if isinstance(value, int) else f"{value:g}" if isinstance(value, float) else str(value)

    if as_json:
        console.print_json({derived.name: derived.value for derived in plan.derived})
    else:
        console.table(
            "the run", ["number", "value", "because"], [(d.name, text(d.value), d.reason) for d in plan.derived]
        )


@command(app, panel="Results")
def report(run_dir: RunDir, out: Annotated[Path | None, typer.Option("--out", "-o", help="Where to.")] = None) -> None:
    """Write the page of a run: curves, sample crops, incidents. Works during a run."""
    from midway_hub.training.report import write_report

    console.say(str(write_report(run_dir, out=out)))


@command(app, panel="Results")
def export(
    run_dir: RunDir,
    out: Annotated[Path, typer.Argument(help="Folder to write; must be new or empty.", show_default=False)],
    step: Annotated[int | None, typer.Option(help="Which checkpoint; default: the newest whole one.")] = None,
    dtype: Annotated[str, typer.Option(help="float32, float16 or bfloat16.")] = "float32",
    licence: Annotated[
        str | None, typer.Option("--license", "--licence", help="Licence of the weights, e.g. cc-by-4.0.")
    ] = None,
    name: Annotated[str | None, typer.Option(help="What the card calls the network.")] = None,
    best: Annotated[bool, typer.Option("--best", help="The best weights kept by evaluation.keep_best.")] = False,
) -> None:
    """Write a run's weights as a folder that MidwayNetwork.from_pretrained loads, with a card of measured facts."""
    from midway_hub.training.runs.run import kind, kind_of_run

    run = kind(kind_of_run(run_dir))
    written = run.export(run_dir, out, step=step, dtype=dtype, licence=licence, name=name, best=best)
    console.say(f"{written}: load it with MidwayNetwork.from_pretrained({str(written)!r})")


@command(app, panel="Results")
def submit(
    recipe: Recipe,
    overrides: Overrides = None,
    run_dir: Annotated[Path, typer.Option(help="Where everything is written; all nodes must see it.")] = Path(
        "runs/job"
    ),
    nodes: int = 1,
    processes: Annotated[int, typer.Option(help="Training processes on every node, a GPU each.")] = 1,
    gpus: Annotated[bool, typer.Option(help="Whether every process gets a GPU.")] = True,
    cpus: Annotated[int, typer.Option(help="CPU cores of every process.")] = 8,
    hours: Annotated[float, typer.Option(help="Time of one submission; the run is saved and queued again.")] = 24.0,
    partition: str | None = None,
    account: str | None = None,
    qos: str | None = None,
    memory_gb: Annotated[float | None, typer.Option(help="Memory per node in GB; default: the cluster's.")] = None,
    constraint: Annotated[str | None, typer.Option(help="Required node features, e.g. 'a100|h100'.")] = None,
    save_seconds: Annotated[int, typer.Option(help="Seconds before the time limit at which the run is saved.")] = 180,
    cluster: Annotated[str, typer.Option(help="slurm, or local for processes on this machine.")] = "slurm",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print the sbatch script only.")] = False,
) -> None:
    """Hand a run of any kind to Slurm: saved before its time is up, queued again, and resumed."""
    from midway_hub.training.recipes import kind_of
    from midway_hub.training.runs import submit as jobs
    from midway_hub.training.runs.run import kind

    name = kind_of(recipe)
    wanted = [*(overrides or ()), f"engine.devices={processes}", f"engine.nodes={nodes}"]
    kind(name).load(recipe, wanted)  # errors now, not in the queue
    resources = jobs.Resources(
        nodes=nodes,
        processes=processes,
        gpus=gpus,
        cpus=cpus,
        hours=hours,
        memory_gb=memory_gb,
        partition=partition,
        account=account,
        qos=qos,
        constraint=constraint,
        save_seconds=save_seconds,
    )
    if dry_run:
        console.say(jobs.sbatch_script(run_dir, resources))
        return
    arguments = (name, recipe, *wanted, "--run-dir", str(run_dir))
    job = jobs.submit(arguments, run_dir=run_dir, resources=resources, cluster=cluster)  # type: ignore[arg-type]
    console.say(f"job {job.job_id}; its output: {job.paths.stdout}")


@command(app, panel="Results")
def init(
    recipe: Annotated[
        str, typer.Argument(help="A recipe of kind init, or of kind pretrain: what its training begins with.")
    ],
    out: Annotated[Path, typer.Argument(help="Folder to write config.json, model.safetensors, ... into.")],
) -> None:
    """Write the seeded, untrained checkpoint that a recipe describes."""
    from midway_hub.training.runs.chain import initialise

    net = initialise(recipe, out)
    count = sum(parameter.numel() for parameter in net.parameters())
    console.say(f"{out}: {count / 1e6:.2f} M parameters, {net.dtype}, untrained")
