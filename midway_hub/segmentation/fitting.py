"""A segmentation head for your own classes, from a few labelled images."""

from __future__ import annotations

import copy
import os
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
import torch.nn.functional as F

from midway_hub.models.heads.base import build_head
from midway_hub.models.heads.guided import GuidedHeadConfig
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.parts import check_head_folder
from midway_hub.segmentation.examples import Examples, read_examples
from midway_hub.segmentation.patches import Patches, labelled_patches

STEPS = 300
BATCH_SIZE = 512  # patches
LEARNING_RATE = 3e-3
WEIGHT_DECAY = 1.0
DROPOUT = 0.3
MIRROR_UP_TO = 10  # with at most so many examples, their mirror images are used as well


def fit_examples(
    network: MidwayNetwork,
    examples: str | os.PathLike[str],
    *,
    save: str | os.PathLike[str] | None = None,
    progress: Callable[[int, int], None] | None = None,
) -> MidwayNetwork:
    """Fit a segmentation head to labelled images. The encoder stays frozen, so any encoder will do.

    The folder contains `images/NAME.jpg` (any image format) and `labels/NAME.png`. Labels are either label maps, in
    which value i is class i and 255 is unlabelled, so scribbles are enough; or black-and-white masks; or colour masks.
    An optional `classes.txt` names one class per line, with its colour for colour masks: `road #804080`. Values and
    colours that it does not list are unlabelled.

    Args:
        network: The network whose encoder the head reads. It is not changed.
        examples: The folder of labelled images.
        save: Folder to write the head to, for `MidwayNetwork.attach_head`.
        progress: Called with the number of images encoded so far and their total.

    Returns:
        A copy of the network with the new head. The same examples give the same head.

    Raises:
        FileNotFoundError: Images or labels are missing.
        FileExistsError: `save` contains another model.
        ValueError: A file is unreadable or does not match its image, or fewer than two classes are labelled.
    """
    if save is not None:
        check_head_folder(Path(save).expanduser())
    labelled = read_examples(Path(examples).expanduser())
    config = GuidedHeadConfig(classes=labelled.classes, palette=labelled.palette, dropout=DROPOUT, refinements=0)

    with torch.inference_mode(False), torch.random.fork_rng(devices=()):
        torch.default_generator.manual_seed(0)
        fitted = copy.deepcopy(network).eval()
        head = build_head("segmentation", config, fitted.config.feature_info)
        fitted.set_head(head)
        patches = _encode(fitted, labelled, progress)
        _fit(head.get_submodule("classifier").cpu().float(), patches)

    # Attaching it from files records where the head came from
    with TemporaryDirectory() as temporary:
        folder = temporary if save is None else save
        fitted.save_head("segmentation", folder)
        return fitted.attach_head(folder)


def _encode(net: MidwayNetwork, examples: Examples, progress: Callable[[int, int], None] | None) -> Patches:
    """Encode the examples at the size at which the head would see them."""
    flips = (False, True) if len(examples.images) <= MIRROR_UP_TO else (False,)
    parts = []
    for done, (image, labels) in enumerate(zip(examples.images, examples.labels, strict=True), start=1):
        grid = net.segmentation_head.patch_grid((image.shape[0], image.shape[1]))
        for flip in flips:
            parts.append(labelled_patches(net, image, labels, classes=len(examples.classes), grid=grid, flip=flip))
        if progress is not None:
            progress(done, len(examples.images))
    return Patches.concatenate(parts)


@torch.enable_grad()
def _fit(classifier: torch.nn.Module, patches: Patches) -> None:
    optimizer = torch.optim.AdamW(classifier.parameters(), weight_decay=WEIGHT_DECAY)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, LEARNING_RATE, total_steps=STEPS, pct_start=0.1)
    batches = torch.multinomial(patches.sampling_weights(), STEPS * BATCH_SIZE, replacement=True).split(BATCH_SIZE)

    classifier.train()
    for batch in batches:
        loss = F.cross_entropy(classifier(patches.features[batch].float()), patches.shares[batch])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
    classifier.eval()
