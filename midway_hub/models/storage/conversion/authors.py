"""Read the authors' checkpoints: tensor names, architecture and training settings."""

import logging
import math
import re
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn

from midway_hub._utils.files.pickles import ConversionError, unwrap
from midway_hub._utils.messages import shown
from midway_hub.hub.weight_files import Shape, count_blocks
from midway_hub.models.config import MidwayConfig
from midway_hub.models.dynamics.attention import Dynamics
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.layers.initialisation import SkipMetaInitialisation

logger = logging.getLogger("midway_hub")

LEVELS = (2, 5, 8)  # encoder blocks of the authors' prediction levels 0, 1 and 2
TENSOR_ENTRIES = ("student", "teacher", "motion_loss")
TRAINING_STATE = {
    "args": "training recipe; the head counts were read from it",
    "dino_loss": "centre of the DINO loss, used in pretraining only",
    "epoch": "training state",
    "fp16_scaler": "training state",
    "optimizer": "training state",
}
_DINO_HEAD = re.compile(r"dino_head\.(mlp\.[024]\.(weight|bias)|last_layer\.weight_[gv])")
CENTRE = "centre"  # our pretraining's name for the centre of the teacher's outputs
_WEIGHT_NORM = {"weight_g": "parametrizations.weight.original0", "weight_v": "parametrizations.weight.original1"}
_SHARED_BY_LEVELS = {
    "pos_embed": "position_embedding",
    "motion_tokens": "motion_tokens",
    "student_embed": "source_embed",
    "teacher_embed": "target_embed",
    "motion_proj": "motion_proj",
}
_PER_LEVEL = {
    "student_feature_blocks": "backward",
    "teacher_feature_blocks": "backward_ema",
    "motion_blocks": "midway",
    "forward_predictor": "predictor",
    "gating_mlps": "gates",
}
_LEVEL_KEY = re.compile(rf"({'|'.join(_PER_LEVEL)})_([0-9])\.(.+)")
# By our setting: the number of heads in the released recipes, and the recipes' key for it.
_DYNAMICS_HEADS = {
    "midway_heads": (3, "num_motion_heads"),
    "backward_heads": (6, "num_feature_heads"),
    "predictor_heads": (6, "num_pred_heads"),
}
# The recipes' section for the dynamics, and its other spelling, which counts if a recipe lacks the first.
_DYNAMICS_SECTIONS = ("midway_model_configs", "motion_model_configs")
# The released values of the options that change what the dynamics compute, although the tensors need not show it.
_RELEASED_OPTIONS = {"motion_feature_levels": [2, 5, 8, 11]}
_RELEASED_DYNAMICS_OPTIONS = {
    "motion_agg_type": "add",
    "motion_pred_input": True,
    "gating_type": "pred-vector",
    "gating_bias": 4,
    "gating_tau": None,
    "use_cls_token": True,
    "use_pos_embed": True,
    "pos_embed_mode": "learn",
    "feature_block_type": "cross",
    "pred_type": "self",
    "target_type": "forward",
    "motion_head_type": "identity",
}
_HEADS_BY_ARCH = {"vit_small": 6, "vit_base": 12}
_HEADS_BY_WIDTH = {384: 6, 768: 12}


def converted_name(entry: str, key: str, *, shared: bool) -> str | None:
    """Translate the authors' name of a tensor to ours.

    Args:
        entry: The checkpoint's entry that contains the tensor, one of `TENSOR_ENTRIES`.
        key: The tensor's key in that entry, without `module.`.
        shared: Whether the checkpoint contains only the teacher, which then becomes our `student`.

    Returns:
        Our name, or None if our network has no such tensor.
    """
    if entry != "motion_loss":
        network = "student" if shared else entry
        return f"{network}.{key.removeprefix('backbone.')}" if key.startswith("backbone.") else None
    first, dot, rest = key.partition(".")
    if first in _SHARED_BY_LEVELS:
        return f"dynamics.{_SHARED_BY_LEVELS[first]}{dot}{rest}"
    match = _LEVEL_KEY.fullmatch(key)
    if match is None or int(match[2]) >= len(LEVELS):
        return None
    part = _PER_LEVEL[match[1]]
    rest = match[3]
    if part == "gates":
        rest = rest.replace(".norm_layer.", ".norm.")
    return f"dynamics.levels.{LEVELS[int(match[2])]}.{part}.{rest}"


def original_name(name: str, *, shared: bool) -> str:
    """Invert `converted_name`: return the authors' key, prefixed with its entry and without `module.`."""
    network, _, rest = name.partition(".")
    if network != "dynamics":
        return f"{'teacher' if shared else network}.backbone.{rest}"
    for source, target in _SHARED_BY_LEVELS.items():
        if rest == target or rest.startswith(f"{target}."):
            return f"motion_loss.{source}{rest.removeprefix(target)}"
    _, block, part, rest = rest.split(".", 3)
    first = next(source for source, target in _PER_LEVEL.items() if target == part)
    if part == "gates":
        rest = rest.replace(".norm.", ".norm_layer.")
    return f"motion_loss.{first}_{LEVELS.index(int(block))}.{rest}"


def head_name(entry: str, key: str) -> str | None:
    """Return our pretraining's name for a DINO head tensor, such as `student_head.mlp.0.weight`; None for others."""
    if entry == "motion_loss" or not _DINO_HEAD.fullmatch(key):
        return None
    *path, last = key.removeprefix("dino_head.").split(".")
    return ".".join([f"{entry}_head", *path, _WEIGHT_NORM.get(last, last)])


def expected_shapes(config: MidwayConfig) -> dict[str, Shape]:
    """Return the shape of every tensor of a Midway Network without heads, by its name."""
    with torch.device("meta"), SkipMetaInitialisation():  # allocates no memory
        parts: dict[str, nn.Module] = {"student": MidwayEncoder(config)}
        if config.target_network == "ema":
            parts["teacher"] = parts["student"]
        if config.dynamics:
            parts["dynamics"] = Dynamics(config)
    return {f"{part}.{key}": tuple(t.shape) for part, module in parts.items() for key, t in module.state_dict().items()}


def is_trained(name: str) -> bool:
    """Return whether a tensor of the dynamics is trained by gradients, as opposed to being an EMA copy."""
    return not name.startswith("dynamics.target_embed.") and ".backward_ema." not in name


# Architecture


def read_architecture(shapes: Mapping[str, Shape], args: Any, *, shared: bool) -> tuple[MidwayConfig, dict[str, str]]:
    """Infer widths and depths from tensor shapes, and the numbers of attention heads from the training recipe.

    Each setting is read from a single tensor; the caller must check that all other tensors agree.

    Args:
        shapes: Tensor shapes by our names.
        args: The checkpoint's training recipe.
        shared: Whether the checkpoint contains only the teacher.

    Returns:
        The configuration, and for each number of heads in it a description of where it came from.

    Raises:
        ConversionError: A tensor is missing, or the shapes and the recipe do not describe a Midway Network.
    """

    def shape_of(name: str, dimensions: int) -> Shape:
        shape = shapes.get(name)
        original = original_name(name, shared=shared)
        if shape is None:
            raise ConversionError(f"{original} is missing; its shape is needed to infer the architecture")
        if len(shape) != dimensions or 0 in shape:
            raise ConversionError(f"{original} has shape {shape}; expected {dimensions} non-empty dimensions")
        return shape

    # The encoder
    width = shape_of("student.cls_token", 3)[2]
    tokens = shape_of("student.pos_embed", 3)[1]
    _, channels, patch, _ = shape_of("student.patch_embed.proj.weight", 4)
    grid = math.isqrt(tokens - 1)
    if grid < 1 or grid**2 != tokens - 1:
        raise ConversionError(f"the position embedding has {tokens} positions; expected a square number plus 1")
    settings: dict[str, Any] = {
        "embed_dim": width,
        "depth": _num_blocks(shapes, r"student\.blocks\."),
        "patch_size": patch,
        "image_size": grid * patch,
        "num_channels": channels,
        "mlp_ratio": shape_of("student.blocks.0.mlp.fc1.weight", 2)[0] / width,
        "levels": sorted(LEVELS, reverse=True),
        "dynamics": not shared,
        "target_network": "shared" if shared else "ema",
    }
    recipe = _as_mapping(args)
    settings["num_heads"], arch = _encoder_heads(unwrap(recipe.get("arch")), width)
    sources = {"num_heads": arch}

    # The dynamics
    if not shared:
        section = next((name for name in _DYNAMICS_SECTIONS if _as_mapping(recipe.get(name))), _DYNAMICS_SECTIONS[0])
        dynamics_recipe = _as_mapping(recipe.get(section))
        changes = [
            *_changed_options(recipe, _RELEASED_OPTIONS, "args"),
            *_changed_options(dynamics_recipe, _RELEASED_DYNAMICS_OPTIONS, f"args.{section}"),
        ]
        if changes:
            raise ConversionError(
                f"its recipe has other dynamics than the released ones: {'; '.join(changes)}. To convert only the "
                "encoder, save the entry teacher in a file of its own"
            )

        _, settings["num_motion_tokens"], settings["motion_dim"] = shape_of("dynamics.motion_tokens", 3)
        settings["midway_depth"] = _num_blocks(shapes, r"dynamics\.levels\.\d+\.midway\.")
        settings["predictor_depth"] = _num_blocks(shapes, r"dynamics\.levels\.\d+\.predictor\.")
        for name, (default, key) in _DYNAMICS_HEADS.items():
            settings[name], sources[name] = _dynamics_heads(
                unwrap(dynamics_recipe.get(key)), f"args.{section}.{key}", default
            )

    try:
        return MidwayConfig(**settings), sources
    except ValueError as error:
        raise ConversionError(
            f"the tensors and training arguments do not describe a Midway Network: {error}"
        ) from error


def _num_blocks(shapes: Mapping[str, Shape], prefix: str) -> int:
    """Return the number of blocks: one more than the highest index after `prefix`."""
    count = max(1, count_blocks(shapes, prefix))
    if count > len(shapes):
        raise ConversionError(f"block indices go up to {count - 1}, but there are only {len(shapes)} tensors")
    return count


def _as_mapping(value: Any) -> Mapping[Any, Any]:
    content = unwrap(value)
    return content if isinstance(content, dict) else {}


def _changed_options(recipe: Mapping[Any, Any], released: Mapping[str, Any], section: str) -> Iterator[str]:
    """Describe each option that differs from its released value. An absent or interpolated one counts as released."""
    for key, expected in released.items():
        value = unwrap(recipe.get(key, expected))
        if isinstance(value, list | tuple):
            value = [_as_scalar(item) for item in value]
        if value != expected and not any(map(_is_interpolated, value if isinstance(value, list) else [value])):
            yield f"{section}.{key} is {shown(value)}, expected {expected!r}"


def _is_interpolated(value: Any) -> bool:
    """Return whether a value of a recipe refers to another one, in OmegaConf's syntax."""
    return isinstance(value, str) and value.startswith("${")


def _dynamics_heads(value: Any, argument: str, default: int) -> tuple[int, str]:
    if type(value) is int and 1 <= value <= 1024:
        return value, argument
    interpolated = _is_interpolated(value)
    if value is not None and not interpolated:
        raise ConversionError(f"{argument} is {shown(value)}; expected an integer number of heads from 1 to 1024")
    status = f"is {shown(value)}" if interpolated else "is not in the file"
    logger.info("%s %s: assuming %d heads, as in the released recipes", argument, status, default)
    return default, f"default of the released recipes; {argument} {status}"


def _encoder_heads(arch: Any, width: int) -> tuple[int, str]:
    by_arch = _HEADS_BY_ARCH.get(arch) if isinstance(arch, str) else None
    by_width = _HEADS_BY_WIDTH.get(width)
    if by_arch and by_width and by_arch != by_width:
        raise ConversionError(
            f"args.arch is {arch!r} ({by_arch} heads), which does not match the encoder's width {width}"
        )
    if by_arch:
        return by_arch, f"args.arch = {arch!r}"
    status = "is not in the file" if arch is None else f"is {shown(arch)}"
    if by_width is None:
        raise ConversionError(
            f"cannot infer the number of encoder heads: args.arch {status} and the width is {width}; expected "
            f"args.arch to be one of {', '.join(_HEADS_BY_ARCH)}, or a width of "
            f"{' or '.join(map(str, _HEADS_BY_WIDTH))}"
        )
    return by_width, f"by the encoder's width {width}; args.arch {status}"


# Training


_TRAINING_KEYS = re.compile(
    r"batch|lr|learning_rate|gpu|world_size|num_nodes|nnodes|num_processes|repeat|epoch|warmup|accum|iter|pairs"
)
_PARAM_GROUP_KEYS = ("lr", "initial_lr", "lr_scale", "weight_decay")
_MAX_ENTRIES = 2000  # of a recipe that are visited
_MAX_TEXT_LENGTH = 80  # characters

Scalar = str | int | float | bool


def read_training(checkpoint: Mapping[Any, Any]) -> dict[str, Any]:
    """Read the stored batch size, learning rate, number of processes and training length; nothing is derived.

    Returns:
        `args`, the recipe's values by dotted name; `optimizer`, the last learning rate and weight decay of each
        parameter group; `steps`, the optimizer's step count; and `epoch`. Missing entries are omitted.
    """
    optimizer = _as_mapping(checkpoint.get("optimizer"))
    groups = unwrap(optimizer.get("param_groups"))
    rates = []
    for group in groups if isinstance(groups, list) else []:
        values = {name: _as_scalar(_as_mapping(group).get(name)) for name in _PARAM_GROUP_KEYS}
        rates.append({name: value for name, value in values.items() if value is not None})

    steps = (_as_scalar(_as_mapping(state).get("step")) for state in _as_mapping(optimizer.get("state")).values())
    training = {
        "args": dict(_training_arguments(checkpoint.get("args"))),
        "optimizer": [group for group in rates if group],
        "steps": next((int(step) for step in steps if isinstance(step, int | float)), None),
        "epoch": _as_scalar(checkpoint.get("epoch")),
    }
    return {name: value for name, value in training.items() if value not in (None, {}, [])}


def _training_arguments(args: Any) -> Iterator[tuple[str, Scalar]]:
    """Yield the relevant settings by dotted name, breadth first. The search is bounded: pickles can have cycles."""
    queue = deque([("", args)])
    budget = _MAX_ENTRIES
    while queue:
        prefix, node = queue.popleft()
        for key, value in islice(_as_mapping(node).items(), budget):
            budget -= 1
            scalar = _as_scalar(value)
            if not isinstance(key, str) or len(key) > _MAX_TEXT_LENGTH:
                continue
            if scalar is None:
                queue.append((f"{prefix}{key}.", value))
            elif _TRAINING_KEYS.search(key.lower()):
                yield prefix + key, scalar


def _as_scalar(value: Any) -> Scalar | None:
    """Convert a number, numpy scalar, one-element tensor or string (truncated) to a Python value; otherwise None."""
    content = unwrap(value)
    if isinstance(content, Tensor) and content.numel() == 1:
        content = content.item()
    if isinstance(content, float) and not math.isfinite(content):
        return str(content)
    if isinstance(content, str):
        return content if len(content) <= _MAX_TEXT_LENGTH else f"{content[:_MAX_TEXT_LENGTH]}..."
    return content if isinstance(content, bool | int | float) else None
