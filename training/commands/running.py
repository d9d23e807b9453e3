"""Commands that list recipes, start and resume runs, and write their results."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from midway_hub._utils import console
from midway_hub.training.commands._common import Json, Overrides, Recipe, RunDir, command
from midway_hub.training.commands._launching import fail_with_other_nodes, resume_command, suggesting_a_command
from midway_hub.training.commands._preparing import Coco, prepare_manifests
from midway_hub.training.engine.requeue import EXIT_CODE, exit_on_signal

if TYPE_CHECKING:
    from midway_hub.training.engine.loop import Outcome
    from midway_hub.training.engine.protocol import Plan
    from midway_hub.training.runs.chain_config import Chain, Stage
    from midway_hub.training.runs.run import TrainingRun

app = typer.Typer()
more_app = typer.Typer()  # the commands that --help lists last

Scale = Annotated[
    str | None, typer.Option(help="Size of a chain's run: cpu for two cores, or smoke for two steps per stage.")
]

MAX_MISSING_IMAGES = 10  # of about 700; `complete` trains without a few that are no longer at their source
TRACKER_THINGS = Path("data/coco133")
THING_CLASSES = 80  # the first of its classes
REFINER_DATA = (Path("data/coco133"), Path("data/coco133_things"))

START_HERE = (
    ("Check the installation (CPU, minutes)", "pretrain smoke"),
    ("Learn from random weights on your videos (CPU)", "pretrain nano data.path=VIDEOS"),
    ("Continue pretraining on your videos (CPU)", "pretrain continue_dino data.path=VIDEOS"),
    ("The same, with the encoder trained too (CPU)", "pretrain continue_small data.path=VIDEOS"),
    ("Continue from the paper's ViT-S (GPU)", "pretrain continue data.path=VIDEOS"),
    ("Add flow and segmentation to a checkpoint (CPU)", "complete midway_vits"),
    ("Learn optical flow from your videos (GPU)", "flow flow_unsupervised_videos data.path=VIDEOS"),
    ("Reproduce the paper's pretraining (GPUs)", "pretrain paper/bdd_vits data.path=BDD100K/videos/train"),
)
RECIPE_GROUPS = {
    "": "General recipes",
    "nano": "Short runs on real video, for `compare`",
    "small": "Small versions of every method, for a CPU",
    "paper": "Published experiments",
}
"""Table titles by the folder that a recipe is in."""


@command(app, panel="Train")
def recipes(
    show: Annotated[
        str | None,
        typer.Option(help="Print this recipe (name or file) as YAML, with every key explained."),
    ] = None,
    as_json: Json = False,
) -> None:
    """List the recipes, and which ones to start with.

    To write your own: recipes --show smoke > mine.yaml
    """
    from midway_hub.training.recipes import CHECKPOINTS, command_of, folder_of, kind_of, list_recipes, read_recipe
    from midway_hub.training.runs.run import KINDS, settings_of

    if show is not None:
        from midway_hub.training.configuration.text import parse_yaml
        from midway_hub.training.recipes.configuration import shown

        kind = kind_of(show)
        settings = settings_of(kind)
        heading = "" if "kind" in settings.model_fields else f"kind: {kind}\n"
        text = heading + shown(settings, read_recipe(show, kind=kind))
        if as_json:
            console.print_json(parse_yaml(text, show))
        else:
            console.say(text.rstrip())
        return

    def description(name: str, kind: str) -> str:
        return " ".join(read_recipe(name, kind=kind).get("description", "").split())

    rows = [(name, kind, description(name, kind)) for kind in KINDS for name in list_recipes(kind)]
    if as_json:
        console.print_json({name: {"kind": kind, "description": text} for name, kind, text in rows})
        return
    for folder, title in RECIPE_GROUPS.items():
        group = [(name, command_of(kind), text) for name, kind, text in rows if folder_of(name) == folder]
        console.table(title, ["recipe", "command", "description"], group)

    by_checkpoint: dict[str, list[str]] = {}
    for name in list_recipes():
        parent, _, checkpoint = folder_of(name).partition("/")
        if parent == CHECKPOINTS:
            by_checkpoint.setdefault(checkpoint, []).append(name)
    stages = [(checkpoint, ", ".join(names)) for checkpoint, names in sorted(by_checkpoint.items())]
    console.table("Recipes of the bundled checkpoints, for `reproduce` and `init`", ["checkpoint", "recipes"], stages)

    # Last, because the lists scroll off the screen.
    console.table("Start here", ["goal", "python -m midway_hub.training ..."], START_HERE)
    console.say("`recipes --show NAME` explains every key of a recipe.")


def _add_training_command(name: str, kind: str, help_text: str) -> None:
    """Add the command that starts runs of a kind, or resumes them."""

    @exit_on_signal()
    def start(
        recipe: Recipe,
        overrides: Overrides = None,
        run_dir: Annotated[
            Path | None,
            typer.Option(
                "--run-dir", "--out", "-o", help="Folder for checkpoints, logs and results. Default: runs/RECIPE."
            ),
        ] = None,
        dry_run: Annotated[
            bool, typer.Option("--dry-run", help="Print the steps, batch size and learning rate without training.")
        ] = False,
        as_json: Json = False,
    ) -> None:
        from midway_hub.training.engine.processes import gpu_shortage
        from midway_hub.training.runs import run as runs

        run_class = runs.kind(kind)
        config = run_class.load(recipe, overrides or ())
        if dry_run:
            if shortage := gpu_shortage(config.engine):
                console.warning(shortage)
            _show_plan(run_class.forecast(config), as_json=as_json)
            return
        run = run_class(config, run_dir or Path("runs") / recipe.replace("/", "-").removesuffix(".yaml"))
        with suggesting_a_command(run, name, recipe, overrides or ()):
            _run_and_report(run)

    start.__doc__ = help_text
    command(app, panel="Train", name=name)(start)


_add_training_command(
    "pretrain",
    "pretrain",
    """Pretrain a network on videos or synthetic scenes, without labels.

    Ctrl+C or SIGTERM saves a checkpoint and exits with 75; the same command resumes from it. For several GPUs, use
    engine.devices=N, torchrun, or `submit` on Slurm.

    Examples: pretrain smoke

    pretrain continue_dino data.path=VIDEOS steps=100

    pretrain paper/bdd_vits data.path=/data/bdd100k/videos/train --dry-run
    """,
)
_add_training_command(
    "flow",
    "flow",
    """Finetune a network for optical flow.

    start.weights is the checkpoint to start from: a name, a Hub repo, or the export of a pretraining run.
    start.freeze=true trains only the head; start.dynamics=reinitialised keeps only the encoder.

    Examples: flow flow_synthetic_small start.weights=runs/synthetic_small/export

    flow paper/flow_vits data.roots.sintel=/data/sintel data.roots.things=/data/FlyingThings
    data.roots.chairs=/data/FlyingChairs data.roots.tartanair=/data/tartanair --dry-run
    """,
)
_add_training_command(
    "segmentation",
    "segmentation",
    """Train a segmentation head on frozen features, or finetune the whole network.

    Examples: segmentation segmentation_synthetic_small start.weights=runs/synthetic_small/export

    segmentation paper/segmentation_bdd_linear_vits data.root=/data/bdd100k --dry-run
    """,
)
_add_training_command(
    "segment-motion",
    "moving_objects",
    """Learn from videos, without labels, to find moving things in single images.

    The masks are trained to explain the optical flow. The recipe guess_what_moves trains a head on a frozen encoder, in
    minutes on a CPU; use its export with `midway-hub segment IMAGE --model`.

    Examples: segment-motion guess_what_moves data.path=VIDEOS

    segment-motion guess_what_moves data.source=frames data.path=FOLDERS_OF_IMAGES --dry-run
    """,
)


@command(app, panel="Train")
@exit_on_signal()
def resume(run_dir: RunDir, overrides: Overrides = None) -> None:
    """Resume a run from its last checkpoint.

    The result is identical to an uninterrupted run. Overrides must not affect the result (e.g. engine.log_every,
    data.workers), except that steps=N or epochs=N extends the run.
    """
    from midway_hub.training.recipes.configuration import lengthened
    from midway_hub.training.runs.run import kind, kind_of_run

    if not run_dir.is_dir():
        fail_with_other_nodes(run_dir)
    run_class = kind(kind_of_run(run_dir))
    config = run_class.load_stored(run_dir, overrides or ())
    if longer := lengthened(run_class.load_stored(run_dir), config):
        console.say(longer)
    run = run_class(config, run_dir, longer=longer is not None)
    with suggesting_a_command(run, "resume", str(run_dir), overrides or ()):
        _run_and_report(run)


@command(app, panel="Train")
@exit_on_signal()
def reproduce(
    name: Annotated[str, typer.Argument(help="Checkpoint to train, e.g. midway_vits, or a YAML file of kind chain.")],
    overrides: Overrides = None,
    out: Annotated[Path | None, typer.Option("--out", "-o", help="Output folder. Default: runs/NAME.")] = None,
    scale: Scale = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Check the data and settings, and print steps, cores, memory and disk.")
    ] = False,
) -> None:
    """Run the stages that made a released checkpoint: pretraining, then its heads.

    The result is exported with a model card and verified; midway_vits ends with its scores beside the paper's. If
    interrupted, run the same command to resume; a folder that was made with other settings or data is refused. An
    override applies to the stages that have its key, and STAGE.key=value to one stage. NAME=PATH says where the data
    are: `recipes --show NAME` lists the stages and their inputs, and `prepare-data NAME` gets the data.

    Examples: reproduce midway_vits --scale smoke

    reproduce midway_vits videos=/data/bdd_pack pretrain.data.workers=4 --dry-run

    reproduce midway_pico --scale cpu

    reproduce midway_pico_flow_v3 photographs=photos engine.devices=2
    """
    from midway_hub.training.runs import chain as chains
    from midway_hub.training.runs.chain_config import read_chain

    folder = out or Path("runs") / Path(name).stem
    chain = read_chain(name)
    if chain.cost and scale is None:
        console.say(chain.cost)
    if dry_run:
        _show_forecast(chain, folder, scale, overrides or ())
        return

    export_dir = chains.reproduce(
        chain, folder, scale=scale, overrides=overrides or (), progress=partial(_report_stage, folder)
    )
    if export_dir is None:  # not the first process
        return
    if any(stage.benchmarks for stage in chain.stages):
        _show_results(folder)
    console.say(f"{export_dir}: load it with MidwayNetwork.from_pretrained({str(export_dir)!r})")


def _show_results(folder: Path) -> None:
    from midway_hub.training.report.results import HEADER, RESULTS, Results

    results = Results.read(folder)
    console.table(f"Results of {results.chain}", HEADER, results.rows())
    for line in filter(None, [results.warning(), *results.notes(), f"{folder}: {RESULTS}, report.html"]):
        console.say(line)


def _show_forecast(chain: Chain, folder: Path, scale: str | None, overrides: Sequence[str]) -> None:
    from midway_hub.training.runs.chain_forecast import HEADER, forecast_chain

    forecast = forecast_chain(chain, folder, scale, overrides)
    console.table(f"Plan of {chain.recipe}", HEADER, forecast.rows())
    for line in forecast.notes():
        console.say(line)


@command(app, panel="Train")
@exit_on_signal()
def complete(
    checkpoint: Annotated[
        str, typer.Argument(help="A name such as midway_vits, a run's export, a Hub repo, or the authors' .pth file.")
    ],
    overrides: Overrides = None,
    out: Annotated[
        Path | None, typer.Option("--out", "-o", help="Output folder. Default: runs/CHECKPOINT-complete.")
    ] = None,
    data: Annotated[Path, typer.Option(help="Folder for the images and labels; files in it are kept.")] = Path("data"),
    coco: Coco = None,
) -> None:
    """Add heads for segmentation and optical flow to a checkpoint, on a CPU.

    Downloads about 800 MB of COCO, trains a head for its 133 classes and their 27 groups on the frozen encoder, and
    adds the flow head of midway_pico_flow_v3 unless the checkpoint has one. The result is one checkpoint with a model
    card. If interrupted, run the same command to resume.

    `segment` then works for the authors' checkpoints, which also load with both heads by a name such as
    midway_vits_seg.

    Examples: complete midway_vits

    complete runs/continue_dino/export -o mine
    """
    from midway_hub.hub.completed import install_completed
    from midway_hub.training.runs.completion import Completion
    from midway_hub.training.runs.run import last_values

    path = Path(checkpoint).absolute()
    name = path.parent.name if path.name == "export" else path.stem  # an export is named after its run
    folder = out or Path("runs") / f"{name}-complete"
    with console.download_lines():
        completion = Completion(checkpoint, folder, overrides or ())

    if not completion.started:
        given = {override.partition("=")[0] for override in overrides or ()}
        manifests = [str(entry.prepared) for key, entry in completion.chain.inputs.items() if key not in given]
        try:
            _prepare_images(manifests, data, coco)
        except OSError as error:
            if not completion.use_earlier_data(data):
                raise
            console.warning(f"Training a head for only the 27 groups, on the images that are in {data}: {error}")

    export_dir = completion.run(data, partial(_report_stage, folder))
    if export_dir is None:  # not the first process
        return
    scores = last_values(folder / "segmentation", "evaluation/segmentation/")
    if scores:
        console.say(f"held-out images: {scores['miou']:.1f} mIoU, {scores['accuracy']:.1f} % of the pixels correct")
    if completion.name is not None:
        console.say(f"{completion.name} now loads a copy in {install_completed(completion.name, export_dir)}")
    console.say(f"{export_dir}: load it with MidwayNetwork.from_pretrained({completion.name or str(export_dir)!r})")


def _prepare_images(manifests: Sequence[str], data: Path, coco: Path | None) -> None:
    """Prepare the images of `complete`.

    Raises:
        OSError: They cannot be written, or more than `MAX_MISSING_IMAGES` are missing.
    """
    if (missing := prepare_manifests(manifests, data, coco)) > MAX_MISSING_IMAGES:
        raise OSError(f"{missing} images could not be prepared; run the command again, or pass --coco FOLDER")


def _report_stage(folder: Path, stage: Stage, state: str) -> None:
    if state == "scored":
        from midway_hub.training.report.results import METRIC_NAMES, Results

        for score in Results.read(folder).of_stage(stage.name).scores:
            console.say(f"{stage.name}: {score.dataset_text}, {METRIC_NAMES[score.metric]}: {score.value_text}")
        return
    console.say(f"{stage.name}: {state} ({stage.kind} {stage.recipe}, {folder / stage.name})")
    if state == "interrupted":  # only the first process is told; an error code of another would end it unsaved
        raise typer.Exit(EXIT_CODE)


@command(more_app, panel="More")
def reproduce_tracker(
    photographs: Annotated[Path, typer.Option(help="Folder of photographs.")] = Path("data/photographs"),
    things: Annotated[
        Path | None,
        typer.Option(
            help="Folder with images/ and labels/; every labelled region is cut out as an object.",
            show_default=f"the things of {TRACKER_THINGS}",
        ),
    ] = None,
    out: Annotated[Path, typer.Option("--out", "-o", help="Output folder.")] = Path("runs/point_tracker"),
) -> None:
    """Train the small network that the point tracker decides with, on synthetic clips.

    Takes about two hours on one CPU core, and 4.4 GB of disk. If interrupted, run the same command to resume.
    `prepare-data midway_pico_flow_v3` gets the images of the bundled weights.

    Example: reproduce-tracker --photographs data/photographs
    """
    from midway_hub.registry import FIRST_RELEASE, RELEASES
    from midway_hub.training.data.collages.materials import Materials
    from midway_hub.training.migrations import tracker_things
    from midway_hub.training.tracker.training import WEIGHTS, TrackerSettings, train_tracker

    settings = TrackerSettings.for_folder(out)
    release = next((each for each in RELEASES.values() if each.full_model == settings.encoder), FIRST_RELEASE)
    things = things or tracker_things(settings.encoder, TRACKER_THINGS)
    materials = Materials(photographs, things) if things else Materials(photographs, TRACKER_THINGS, THING_CLASSES)

    with console.step_bars() as bars:
        outcome = train_tracker(materials, out, settings, progress=bars)
    _exit_if_interrupted(outcome)
    console.say(f"{out / WEIGHTS}: to track with it, copy it to midway_hub/{release.point_tracker}")


@command(more_app, panel="More")
def reproduce_refiner(
    data: Annotated[
        list[Path] | None,
        typer.Option(
            help="Folder with images/ and labels/, whose values are COCO's 133 classes; may be repeated.",
            show_default=" and ".join(map(str, REFINER_DATA)),
        ),
    ] = None,
    out: Annotated[Path, typer.Option("--out", "-o", help="Output folder.")] = Path("runs/mask_refiner"),
) -> None:
    """Train the small network that completes the masks of `segment-motion` and `propagate`.

    Takes about 70 minutes on one CPU core, and 4.3 GB of disk. If interrupted, run the same command to resume.
    `prepare-data midway_dinov2_v3` gets the images of the bundled weights.

    Example: reproduce-refiner -o runs/mask_refiner
    """
    from midway_hub.tracking.objects.refiner import WEIGHTS as BUNDLED
    from midway_hub.training.refiner.training import WEIGHTS, RefinerSettings, train_refiner
    from midway_hub.training.runs.run import last_values

    with console.step_bars() as bars:
        outcome = train_refiner(data or REFINER_DATA, out, RefinerSettings(), progress=bars)
    _exit_if_interrupted(outcome)
    if scores := last_values(out, "held_out/"):
        console.say(f"J of held-out masks: {scores['rough_j']:.3f} rough, {scores['refined_j']:.3f} refined")
    console.say(f"{out / WEIGHTS}: to use it, copy it to midway_hub/{BUNDLED}")


def _exit_if_interrupted(outcome: Outcome | None) -> None:
    if outcome is not None and outcome.state != "finished":
        console.say(f"{outcome.state} at step {outcome.step}: run the same command to resume")
        raise typer.Exit(outcome.exit_code)


@command(more_app, panel="More")
def trace(recipe: Recipe, overrides: Overrides = None) -> None:
    """Run one pretraining step on the CPU and print its shapes, losses and parameter groups."""
    from midway_hub.training.runs.pretraining_config import load_config
    from midway_hub.training.runs.tracing import trace_run

    console.say(trace_run(load_config(recipe, overrides or ())))


def _run_and_report(run: TrainingRun) -> None:
    outcome = run.run()
    if outcome is None:  # not the first process
        return
    console.say(f"{outcome.state} at step {outcome.step}: {run.directory}")
    if outcome.state == "finished":
        for name, text in _summary(run).items():
            if text:
                console.say(f"  {name:8} {text}")
        console.say(f"  weights  {run.directory / 'export'}\n  report   {run.directory / 'report.html'}")
    else:
        console.say(f"  resume with: {resume_command(run)}")
    if outcome.exit_code:
        raise typer.Exit(outcome.exit_code)


def _summary(run: TrainingRun) -> dict[str, str | None]:
    """Return the lines that describe a finished run, by their labels."""
    recipe = run.config.description
    if recipe and run.config.typed_keys & {"steps", "epochs"}:  # the description may name another length
        recipe += f" (this run: {run.outcome.step:,} steps)"

    verdict = run.judge()
    label = "learned" if verdict.outcome == "learned" else "measured"
    return {"recipe": recipe, label: run.learned(), "verdict": f"{verdict.outcome}: {verdict.reason}"}


def _show_plan(plan: Plan, *, as_json: bool) -> None:
    def text(value: object) -> str:
        if isinstance(value, int):
            return f"{value:,}"
        return f"{value:g}" if isinstance(value, float) else str(value)

    if as_json:
        console.print_json({derived.name: derived.value for derived in plan.derived})
    else:
        console.table(
            "Training plan",
            ["quantity", "value", "derived from"],
            [(derived.name, text(derived.value), derived.reason) for derived in plan.derived],
        )


@command(app, panel="Results")
def report(
    run_dir: RunDir,
    out: Annotated[
        Path | None, typer.Option("--out", "-o", help="An .html file. Default: RUN_DIR/report.html.")
    ] = None,
) -> None:
    """Write a run's HTML report: curves, sample crops and incidents.

    Also works while the run is training.
    """
    from midway_hub.training.report import write_report

    console.say(str(write_report(run_dir, out=out)))


@command(app, panel="Results")
def export(
    run_dir: RunDir,
    out: Annotated[
        Path | None,
        typer.Option("--out", "-o", help="Output folder, new or empty. Default: the run's name with -export."),
    ] = None,
    step: Annotated[
        int | None, typer.Option(help="Step of the checkpoint to export. Default: the latest complete one.")
    ] = None,
    dtype: Annotated[str, typer.Option(help="Storage dtype: float32, float16 or bfloat16.")] = "float32",
    licence: Annotated[str | None, typer.Option("--license", help="Licence of the weights, e.g. cc-by-4.0.")] = None,
    name: Annotated[str | None, typer.Option(help="Model name for the model card.")] = None,
    best: Annotated[
        bool, typer.Option("--best", help="Export the best weights, as chosen by evaluation.keep_best.")
    ] = False,
) -> None:
    """Export a run's weights and a model card for MidwayNetwork.from_pretrained."""
    from midway_hub.training.runs.run import exporter

    export_weights = exporter(run_dir)
    out = out or Path(f"{run_dir.resolve().name}-export")
    written = export_weights(run_dir, out, step=step, dtype=dtype, licence=licence, name=name, best=best)
    console.say(f"{written}: load it with MidwayNetwork.from_pretrained({str(written)!r})")


@command(app, panel="Train")
def submit(
    recipe: Recipe,
    overrides: Overrides = None,
    run_dir: Annotated[
        Path,
        typer.Option("--run-dir", "--out", "-o", help="Folder for checkpoints, logs and results, shared by all nodes."),
    ] = Path("runs/job"),
    scale: Scale = None,
    nodes: Annotated[int, typer.Option(help="Number of nodes.")] = 1,
    processes: Annotated[int, typer.Option(help="Training processes per node, one GPU each.")] = 1,
    gpus: Annotated[bool, typer.Option(help="Request a GPU for each process.")] = True,
    cpus: Annotated[
        int | None, typer.Option(help="CPU cores per process. Default: enough for it and its data.workers.")
    ] = None,
    hours: Annotated[
        float, typer.Option(help="Time limit per job. The run is saved and requeued before it expires.")
    ] = 24.0,
    partition: Annotated[str | None, typer.Option(help="Slurm partition.")] = None,
    account: Annotated[str | None, typer.Option(help="Slurm account.")] = None,
    qos: Annotated[str | None, typer.Option(help="Slurm quality of service.")] = None,
    memory_gb: Annotated[
        float | None, typer.Option(help="Memory per node in GB. Default: an estimate from the run's settings.")
    ] = None,
    constraint: Annotated[str | None, typer.Option(help="Required node features, e.g. 'a100|h100'.")] = None,
    save_seconds: Annotated[int, typer.Option(help="Save a checkpoint this many seconds before the time limit.")] = 180,
    cluster: Annotated[str, typer.Option(help="slurm, or local to run on this machine.")] = "slurm",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only print the sbatch script.")] = False,
) -> None:
    """Submit a run, or the chain of `reproduce`, to Slurm. It is requeued and resumed until it has finished.

    The settings are checked before the job is queued, but the data are not read: the --dry-run of the command that
    trains checks them too. If your cluster requires Slurm's --wckey, set the environment variable SBATCH_WCKEY.

    Examples: submit midway_vits videos=/data/bdd_pack --processes 2 -o runs/midway_vits

    submit paper/bdd_vits data.path=/data/bdd100k/videos/train --nodes 2 --processes 4 -o runs/bdd
    """
    from midway_hub.training.recipes import command_of, kind_of
    from midway_hub.training.runs import run as runs
    from midway_hub.training.runs import submit as jobs
    from midway_hub.training.runs.chain_config import read_chain, recipe_name
    from midway_hub.training.runs.chain_forecast import chain_needs
    from midway_hub.training.runs.forecast import host_needs
    from midway_hub.training.runs.stages import TrainingStage

    # Report errors now, and not after the wait in the queue.
    kind = kind_of(recipe_name(recipe))
    job_overrides = [*(overrides or ()), f"engine.devices={processes}", f"engine.nodes={nodes}"]
    if kind == "chain":
        needs = chain_needs(read_chain(recipe), run_dir, scale, job_overrides, gpus=gpus)
    elif scale is not None:
        raise ValueError(f"--scale {scale} needs a chain, but {recipe} is a recipe of kind {kind}; use steps=N")
    else:
        run_class = runs.kind(kind)
        run = run_class(run_class.load(recipe, job_overrides), run_dir)
        needs = host_needs(run.config, gpus=gpus)
        TrainingStage(run, follows=False).check(with_data=False)

    if cpus is not None and 0 < cpus <= needs.workers:
        console.warning(f"--cpus {cpus} is too few for data.workers={needs.workers}, so training may wait for data")
    if memory_gb is not None and 0 < memory_gb < needs.memory_gb:
        console.warning(f"--memory-gb {memory_gb:g} is less than the {needs.memory_gb} GB that the run may need")
    resources = jobs.Resources(
        nodes=nodes,
        processes=processes,
        gpus=gpus,
        cpus=needs.cores if cpus is None else cpus,
        hours=hours,
        memory_gb=needs.memory_gb if memory_gb is None else memory_gb,
        partition=partition,
        account=account,
        qos=qos,
        constraint=constraint,
        save_seconds=save_seconds,
    )
    if dry_run:
        console.say(jobs.sbatch_script(run_dir, resources))
        return
    scale_option = ["--scale", scale] if scale else []
    arguments = (command_of(kind), recipe, *job_overrides, *scale_option, "--out", str(run_dir))
    job = jobs.submit(arguments, run_dir=run_dir, resources=resources, cluster=cluster)  # type: ignore[arg-type]
    console.say(f"submitted job {job.job_id}; log: {job.paths.stdout}")


@command(more_app, panel="More")
def init(
    recipe: Annotated[
        str, typer.Argument(help="A recipe of kind init, or a pretraining recipe for its initial weights.")
    ],
    out: Annotated[Path | None, typer.Option("--out", "-o", help="Output folder. Default: the recipe's name.")] = None,
) -> None:
    """Write a recipe's untrained checkpoint, with seeded random weights."""
    from midway_hub.training.runs.chain import initialise

    out = out or Path(Path(recipe).stem)
    net = initialise(recipe, out)
    count = sum(parameter.numel() for parameter in net.parameters())
    console.say(f"{out}: {count / 1e6:.2f} M parameters, {net.dtype}, untrained")
