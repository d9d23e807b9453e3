"""A segmentation head for your own classes, from a few labelled images."""

import copy
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch

from midway_hub._utils.files.addresses import local_path
from midway_hub.models.heads.guided import GuidedHead, small_head_config
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.storage.heads.parts import check_head_folder
from midway_hub.segmentation.crops import LabelledFeatures, crop_loss, encode_labelled, label_weights, reduce_labels
from midway_hub.segmentation.examples import Examples, read_examples

STEPS = 300
BATCH_SIZE = 16  # crops
LEARNING_RATE = 4e-3
WEIGHT_DECAY = 1.0
ABSENT_LOGIT = -1e4  # of classes without examples; finite in float16
MIRROR_UP_TO = 10  # with at most so many examples, their mirror images are used as well


def fit_examples(
    network: MidwayNetwork,
    examples: str | os.PathLike[str],
    *,
    save: str | os.PathLike[str] | None = None,
    progress: Callable[[int, int], None] | None = None,
    verbose: bool = True,
) -> MidwayNetwork:
    """Fit a segmentation head to labelled images. The encoder stays frozen, so any encoder will do.

    The folder contains `images/NAME.jpg` (any image format), `labels/NAME.png` and optionally `classes.txt`, with one
    name per line. Labels are label maps, in which value i is class i and 255 is unlabelled; or black-and-white, grey or
    colour masks (`road #804080` in `classes.txt`). For scribbles on 0, make `_unlabelled_` the first line of that file.

    The exports of CVAT, labelme, Label Studio, Roboflow and napari are read as they are: VOC and Cityscapes folders,
    `NAME_mask.png`, the JSON of COCO, labelme and Label Studio, and YOLO's text files.

    Args:
        network: The network whose encoder the head reads. It is not changed.
        examples: The folder of labelled images.
        save: Folder to write the head to, for `MidwayNetwork.attach_head`.
        progress: Called with the number of images encoded so far and their total.
        verbose: Whether to print to stderr how the labels were read, and each class's share of the pixels.

    Returns:
        A copy of the network with the new head. The same examples give the same head. A class without
        labelled pixels keeps its id, and is never predicted.

    Raises:
        FileNotFoundError: Images or labels are missing.
        FileExistsError: `save` contains another model.
        ValueError: A file is unreadable or does not match its image, the layout is ambiguous, or fewer than two classes
            are labelled.

    Note:
        Images without labels are skipped with a warning, and so are a dataset's validation and test splits. All masks
        are read in the same way, at any bit depth:

        - Numbers or palette indices: value i is class i, and 255 is unlabelled.
        - Black and white: background and object. Soft edges go to the nearer one.
        - Greys from black to white, such as 0, 128 and 255: one class per grey, from dark to light.
        - Colours: one class per colour, with soft edges unlabelled. Palettes are read by colour too if they have soft
          edges, differ between files or match the class file.
        - One colour on a transparent layer: background and object.
        - Several colours on a transparent layer: one class per colour. Transparent pixels are unlabelled, unless the
          class file lists black and no mask uses it.

        Pixels outside all shapes are `background`. Where shapes overlap, the later one wins in labelme and Label
        Studio, and the smaller one in COCO and YOLO. A COCO or YOLO object that has only a bounding box is unlabelled,
        and so is a shape named `__ignore__`.

        A line of `classes.txt` is `road` for the next value, counting from 0; `road #804080` with its colour; or
        `7, road` for the value 7. Give either all lines a value or none. After a first line `_unlabelled_`, the value 1
        is class 0.

        `classes.txt` takes precedence over a tool's class file, such as `labelmap.txt`, `label_colors.txt`,
        `_classes.csv` or `data.yaml`. Whatever it does not list is unlabelled. If its only line is `_unlabelled_`, the
        names come from the export. A Cityscapes folder without a class file has Cityscapes' 19 classes.

        In a table of classes, the values are under a header such as `pixel value`, `value` or `id`, or else in an
        ascending first column, or else they count from 0. The names are under `name`, `class`, `label` or `category`,
        or else in the second column. Colours are under `color` or `r,g,b`. A table is refused if two numberings fit the
        masks, or if two columns may be the names. The headers `pixel value` and `name` settle that. Values
        are whole numbers, such as `7` or `7.0`. A row of totals at the end is skipped.
    """
    if save is not None:
        check_head_folder(local_path(save))
    labelled = read_examples(Path(examples).expanduser())
    if verbose:
        print(labelled.summary(), file=sys.stderr, flush=True)  # noqa: T201

    config = small_head_config(labelled.classes, labelled.palette, depth=network.config.depth)
    with torch.inference_mode(False), torch.random.fork_rng(devices=()):
        head = GuidedHead(config, network.config.feature_info)
        fitted = copy.deepcopy(network).eval()
        fitted.set_head(head)
        fitted.image_processor = network.image_processor.with_short_side(None, pad=True)  # the head chooses its size
        encoded = _encode(fitted, labelled, progress)
        _initialise(head.cpu().float(), labelled)
        _fit(head, encoded)

    # Attaching it from files records where the head came from
    with TemporaryDirectory() as temporary:
        folder = temporary if save is None else save
        fitted.save_head("segmentation", folder)
        return fitted.attach_head(folder)


def _encode(
    net: MidwayNetwork, examples: Examples, progress: Callable[[int, int], None] | None
) -> list[LabelledFeatures]:
    """Encode the examples at the size at which the head would see them."""
    flips = (False, True) if len(examples.images) <= MIRROR_UP_TO else (False,)
    encoded = []
    for done, (image, labels) in enumerate(zip(examples.images, examples.labels, strict=True), start=1):
        grid = net.segmentation_head.patch_grid((image.shape[0], image.shape[1]))
        cells = reduce_labels(labels, grid)
        encoded += [encode_labelled(net, image, cells, grid=grid, flip=flip) for flip in flips]
        if progress is not None:
            progress(done, len(examples.images))
    return encoded


@torch.no_grad()
def _initialise(head: GuidedHead, examples: Examples) -> None:
    """Start all labelled classes alike, so that their order does not matter, and rule out the others."""
    classifier = head.classifier
    torch.default_generator.manual_seed(0)
    classifier.hidden.reset_parameters()
    classifier.output.weight.zero_()
    classifier.linear.weight.zero_()
    absent = torch.from_numpy(examples.pixels[: len(examples.classes)] == 0)
    classifier.linear.bias.copy_(torch.where(absent, ABSENT_LOGIT, 0.0))


@torch.enable_grad()
def _fit(head: GuidedHead, encoded: Sequence[LabelledFeatures]) -> None:
    optimizer = torch.optim.AdamW(head.parameters(), weight_decay=WEIGHT_DECAY)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, LEARNING_RATE, total_steps=STEPS, pct_start=0.1)
    weights = label_weights(each.labels for each in encoded)
    generator = np.random.default_rng(0)

    head.train()
    for indices in generator.integers(len(encoded), size=(STEPS, BATCH_SIZE)):
        crops = [encoded[index].crop(generator) for index in indices]
        features = torch.from_numpy(np.stack([crop.features for crop in crops])).float().permute(0, 3, 1, 2)
        labels = torch.from_numpy(np.stack([crop.labels for crop in crops])).long()

        loss = crop_loss(head([features]), labels, weights[labels])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
    head.eval()
