"""Attach stored heads to a network, and write one of its heads. `parts.py` describes the files, and reads them."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from safetensors.torch import save_file

from midway_hub._utils.files.atomic import whole_file
from midway_hub._utils.files.json import write_json
from midway_hub._utils.files.shared_paths import shown_name
from midway_hub.hub.credits import merged, origins_of, write_credits
from midway_hub.hub.sources import Resolved
from midway_hub.hub.weight_files import (
    CONFIG,
    HEAD_TYPE,
    WEIGHTS,
)
from midway_hub.models.heads.base import build_head
from midway_hub.models.heads.staleness import refuse_stale_head
from midway_hub.models.layers.sampling import sample_weights
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.running.auxiliary import auxiliary_of
from midway_hub.models.storage.heads.parts import (
    Trunk,
    check_head_folder,
    head_resizing,
    load_head,
    read_heads,
    record_normalisation,
)
from midway_hub.models.storage.wrappers import check_loadable, tensor_shapes, unwrapped
from midway_hub.registry import HeadSource

if TYPE_CHECKING:
    from midway_hub.models.network import MidwayNetwork


def require_heads(model: Any) -> MidwayNetwork:
    """Return a model, unless it is of a class that has no heads."""
    if not hasattr(model, "set_head"):
        raise ValueError(f"{type(model).__name__} does not support heads; load the checkpoint with MidwayNetwork")
    return model


def attach_heads(model: Any, source: HeadSource, files: Resolved) -> None:
    """Attach the heads that a source asks for, all of them or none, and record where they came from.

    Raises:
        IncompatibleHeadError: A head was trained on other features.
        ValueError: There is no such head, or its settings or weights do not fit its configuration.
    """
    net = require_heads(model)
    trunk = Trunk.of_network(net)
    for stored, head in [(stored, load_head(stored, trunk)) for stored in read_heads(source, files)]:
        net.set_head(head)
        if stored.resizing and "scale" not in source.settings:
            net.image_processor = MidwayImageProcessor(**{**net.image_processor.to_dict(), **stored.resizing})
        elif getattr(head.config, "scale", None) and net.image_processor.scale:  # that of the head that it replaces
            net.image_processor = net.image_processor.with_short_side(None, pad=True)
        record_normalisation(net.config, stored, trunk)
        net.loaded_state = net.loaded_state.with_sample(f"{stored.task}_head", sample_weights(head))
        if net.load_report is not None:
            net.load_report = net.load_report.with_head(stored.task, files, source.settings)
    net.origins = merged(net.origins, origins_of(files))


def write_head(net: Any, task: str, directory: Path) -> None:
    """Write one head of a network into a folder; see `MidwayNetwork.save_head`."""
    if task not in require_heads(net).heads:
        raise ValueError(
            f"this network has no head for task {task!r}; available heads: {', '.join(net.heads) or 'none'}"
        )
    check_head_folder(directory)
    refuse_stale_head(net, task)
    head = unwrapped(net.require_head(task))
    with torch.device("meta"):
        rebuilt = build_head(task, getattr(net.config, f"{task}_head"), net.config.feature_info)
    check_loadable(head.state_dict(), tensor_shapes(rebuilt.state_dict()))

    settings = head.config.to_dict()
    if resizing := head_resizing(task, net.image_processor):  # a head is saved without a processor
        settings["scale"] = list(net.image_processor.scale)
    trunk = Trunk.of_network(net)
    report = net.load_report
    config = {
        "model_type": HEAD_TYPE,
        # A head is shared, and a path would mean nothing on another machine.
        "model": auxiliary_of(net).full_model if report is None or report.is_local else shown_name(report.name),
        f"{task}_head": settings,
        "head_normalisation": {task: trunk.head_normalisation(task).to_dict()},
        "reads": trunk.signature(task, head.config.requires),
        **({"resizing": resizing} if resizing else {}),
    }
    weights = {f"{task}_head.{key}": value.cpu().contiguous() for key, value in head.state_dict().items()}

    directory.mkdir(parents=True, exist_ok=True)
    with whole_file(directory / WEIGHTS) as partial:
        save_file(weights, partial, metadata={"format": "pt"})
        write_json(directory / CONFIG, config)
    write_credits(directory, net.origins)
