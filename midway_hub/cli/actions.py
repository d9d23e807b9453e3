"""The command `classify`."""

from itertools import chain
from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from midway_hub._utils import console
from midway_hub.cli import options as opt
from midway_hub.registry import DEFAULT_SIDE

MAX_ROWS = 20  # of the printed table


def classify(
    inputs: Annotated[list[str], Argument(help="Videos, folders of videos or frames, lists, or http(s) URLs.")],
    examples: Annotated[
        Path | None,
        Option(help="A folder with one subfolder of example clips per class, or a .csv or .txt list with labels."),
    ] = None,
    save_classifier: Annotated[Path | None, Option(help="Save the classifier as this .safetensors file.")] = None,
    classifier: Annotated[
        Path | None, Option(help="A saved classifier, or the folder of a trained one, in place of --examples.")
    ] = None,
    window: Annotated[
        float | None,
        Option(help="Make a timeline of windows of this length; use about that of the examples.", metavar="SECONDS"),
    ] = None,
    out: Annotated[
        list[Path] | None,
        opt.out_option("A .csv table, a .png chart or a captioned .mp4. Can be repeated.", default="classes.csv"),
    ] = None,
    model: opt.DefaultModel = None,
    size: Annotated[str | None, opt.size_option(str(DEFAULT_SIDE))] = None,
    batch: opt.Batch = None,
    *,
    frames: opt.FrameRange,
    runtime: opt.FastRuntime,
    as_json: opt.Json = False,
) -> None:
    """Recognise actions from a few example clips.

    The examples are encoded once, and cached. Every clip gets one of their classes, so add one for "nothing happens".

    Examples:
      midway-hub classify clip.mp4 --examples actions/ --save-classifier actions.safetensors
      midway-hub classify long.mp4 --classifier actions.safetensors --window 3 -o timeline.csv -o timeline.mp4
    """
    from midway_hub.inference.actions import functions
    from midway_hub.inference.actions.classifier import ClipClassifier
    from midway_hub.inference.actions.collection import read_collection
    from midway_hub.inference.actions.examples import read_examples
    from midway_hub.inference.actions.result import LABEL_SEPARATOR, ClassificationResult, labels_in
    from midway_hub.inference.core.file_guards import clip_files, keeping_user_files
    from midway_hub.inference.core.stored_models import StoredModel
    from midway_hub.media.outputs import check_places

    opt.check_last_input(inputs)
    files = opt.fetched(inputs)
    clips = read_collection(files[0] if len(files) == 1 else files, skip_missing=True)
    outputs = out or [Path("classes.csv")]
    labelled = None if examples is None else read_examples(examples)
    example_files = [] if examples is None or labelled is None else [examples, *labelled.paths]
    check_places(chain(files, clips.paths, clip_files(example_files)), [*outputs, save_classifier])
    for path in outputs:
        ClassificationResult.check_suffix(path, is_one_video=len(clips.entries) == 1)

    saved = None if classifier is None else ClipClassifier.load(classifier, offline=runtime.offline)
    name, net = runtime.model_for(model, StoredModel(saved.model) if saved else None)
    with console.step_bars() as bars:
        result = functions.classify(
            clips,
            examples=labelled,
            save_classifier=save_classifier,
            classifier=saved,
            window=window,
            model=net,
            size=opt.size_value(size),
            batch=batch,
            progress=bars,
            **vars(frames),
        )
    with keeping_user_files(None if out else outputs[0]):
        written = [str(result.save(path)) for path in outputs]

    rows = result.rows()
    if as_json:
        console.print_json({"model": name, "out": written, "accuracy": result.classifier.accuracy, "rows": rows})
        return
    for line in result.classifier.summary().splitlines():
        console.say(line)
    cells = [
        (
            Path(row["file"]).name,
            f"{row['start']:.1f}",
            f"{row['end']:.1f}",
            LABEL_SEPARATOR.join(labels_in(row)),
            LABEL_SEPARATOR.join(f"{row['probabilities'][label]:.0%}" for label in labels_in(row)),
        )
        for row in rows[:MAX_ROWS]
    ]
    title = "Classes" if len(rows) <= MAX_ROWS else f"The first {MAX_ROWS} of {len(rows)} rows"
    console.table(title, ("video", "from (s)", "to (s)", "class", "probability"), cells)
    console.say(f"wrote {', '.join(written)}; model {name}")
