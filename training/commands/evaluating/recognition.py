"""Commands that evaluate semantic segmentation and classification."""

from pathlib import Path
from typing import Annotated, Any

import typer

from midway_hub._utils import console
from midway_hub.cli.options import Device, SlideText, size_of, slide_of
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.training.commands._common import Json, command
from midway_hub.training.commands.evaluating.group import app
from midway_hub.training.commands.evaluating.options import WORLDS_HELP, Data, Place, Results, show, words_of


@command(app)
def segmentation(
    dataset: Annotated[
        str, typer.Option(help="Dataset name, e.g. bdd100k/val, ade20k/val, folder (your own), " + WORLDS_HELP)
    ],
    model: Annotated[str, typer.Option("--model", "-m", help="Checkpoint with a segmentation head.")],
    scale: Annotated[
        str | None,
        typer.Option(help="Resize images to fit within LONGxSHORT pixels, such as 2048x1024; default: the head's."),
    ] = None,
    slide: SlideText = "default",
    *,
    data: Data,
    place: Place,
    results: Results,
) -> None:
    """Evaluate semantic segmentation: mIoU, pixel accuracy and per-class IoU.

    Scores are computed over the whole dataset, as in mmsegmentation. The paper evaluates BDD100K and Cityscapes with
    --scale 2048x1024 --slide 512x341, ADE20K with --scale 2048x512.

    Examples: evaluate segmentation --dataset world -m runs/segmentation/export

    evaluate segmentation --dataset bdd100k/val --root /data/bdd100k -m runs/linear/export --scale 2048x1024 --slide
    512x341 -o results/bdd
    """
    from midway_hub.training.data.segmentation.pipeline import SegmentationPipeline
    from midway_hub.training.evaluation.segmentation import evaluate_segmentation, segmentation_tables

    pictures, network = data.labelled(dataset, results.out), place.network(model)
    sides = None if scale is None else size_of(scale, "--scale must be LONGxSHORT in pixels, such as 2048x1024")
    pipeline = None if sides is None else SegmentationPipeline(scale=sides)
    with results.measuring() as options:
        result = evaluate_segmentation(network, pictures, pipeline, slide=slide_of(slide), **options)
    results.show(result, segmentation_tables(result))


@command(app)
def actions(
    root: Annotated[
        list[Path], typer.Option(help="A folder with clips in train/CLASS/ and test/CLASS/. Can be repeated.")
    ],
    model: Annotated[
        list[str] | None,
        typer.Option("--model", "-m", help="A checkpoint. Can be repeated.", show_default=DEFAULT_CHECKPOINT),
    ] = None,
    baselines: Annotated[
        str,
        typer.Option(help="Comma-separated: dis (pooled flow), and encoders such as vjepa2_large (mean embedding)."),
    ] = "",
    out: Annotated[
        Path | None, typer.Option("--out", "-o", help="Folder for results.json and the embeddings; resumes from it.")
    ] = None,
    device: Device = None,
    as_json: Json = False,
) -> None:
    """Evaluate action recognition from 1, 3 and all examples per class: accuracy, and CPU time.

    Examples: evaluate actions --root /data/gestures --baselines dinov2_small,dis -o results/actions
    """
    from midway_hub.models.running.devices import choose_device
    from midway_hub.training.evaluation.actions import ActionSet, ClipMethod, evaluate_actions
    from midway_hub.training.evaluation.loop import write_results

    datasets = [ActionSet.open(folder) for folder in root]
    methods = [
        ClipMethod.load(name, choose_device(device))
        for name in (*(model or [DEFAULT_CHECKPOINT]), *words_of(baselines))
    ]
    with console.step_bars() as bars:
        results = [
            {
                "dataset": str(dataset.root),
                "method": method.name,
                **evaluate_actions(method, dataset, out=out, progress=bars),
            }
            for dataset in datasets
            for method in methods
        ]
    if out is not None:
        write_results(out, {"results": results})
    if as_json:
        console.print_json({"results": results})
        return
    rows = [
        (
            Path(row["dataset"]).name,
            row["method"],
            *(f"{value:.0f}" for value in row["accuracy"].values()),
            f"{row['cpu_seconds']:.2f}",
        )
        for row in results
    ]
    columns = ("dataset", "method", *results[0]["accuracy"], "CPU seconds per clip")
    console.table("Accuracy in %, by examples per class", columns, rows)


@command(app)
def classification(
    root: Annotated[
        Path, typer.Option(help="Image folder with train/CLASS/ and val/CLASS/, or with CLASS/ folders to split.")
    ],
    model: Annotated[str, typer.Option("--model", "-m", help="Checkpoint: name, Hub repo, folder or file.")],
    features: Annotated[str, typer.Option(help="cls, mean (of the patch tokens) or both.")] = "cls",
    size: Annotated[int, typer.Option(help="Side of the square crop in pixels.")] = 224,
    neighbors: Annotated[int, typer.Option("--neighbors", help="Number of neighbours.")] = 20,
    test_share: Annotated[
        float,
        typer.Option("--test-fraction", help="Fraction of each class to test on, if there is no val/."),
    ] = 0.2,
    batch: Annotated[int, typer.Option(help="Batch size.", min=1)] = 16,
    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            "-o",
            help="Save results.json and the features in this folder. An interrupted evaluation resumes from it.",
        ),
    ] = None,
    as_json: Json = False,
    *,
    place: Place,
) -> None:
    """Evaluate frozen features on your own classes: k-NN and linear probe accuracy.

    Example: evaluate classification --root flowers -m midway_vits_bdd100k -o results/flowers
    """
    from midway_hub import MidwayImageProcessor
    from midway_hub.training.evaluation import classification as task

    dataset, network = task.read_dataset(root, test_share=test_share), place.network(model)
    own: Any = network.image_processor
    processor = MidwayImageProcessor(fit="crop", size=size, multiple=own.multiple, **own.normalisation.to_dict())
    encoder = task.network_encoder(network, processor, name=model, kind=features)  # type: ignore[arg-type]
    with console.step_bars() as bars:
        result = task.evaluate_classification(
            encoder, dataset, neighbors=neighbors, batch=batch, out=out, progress=bars
        )
    show(result, task.classification_tables(result), as_json=as_json)
