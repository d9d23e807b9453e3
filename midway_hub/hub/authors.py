"""The authors' checkpoints: what they call tensors, which architecture they hold, and how they were trained."""

import logging
import math
import re
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn

from midway_hub.config import MidwayConfig
from midway_hub.hub.pickles import ConversionError, unwrap
from midway_hub.hub.weight_files import count_blocks
from midway_hub.media.files import shown
from midway_hub.models.dynamics.attention import Dynamics
from midway_hub.models.encoders.vit import MidwayEncoder

logger = logging.getLogger("midway_hub")

LEVELS = (2, 5, 8)  # encoder block that the authors' prediction level 0, 1, 2 stands for
TENSOR_ENTRIES = ("student", "teacher", "motion_loss")
TRAINING_STATE = {
    "args": "training recipe; the head counts were read from it",
    "dino_loss": "centre of the DINO loss, used in pretraining only",
    "epoch": "training state",
    "fp16_scaler": "training state",
    "optimizer": "training state",
}
_DINO_HEAD = re.compile(r"dino_head\.(mlp\.[024]\.(weight|bias)|last_layer\.weight_[gv])")
CENTRE = "centre"  # what our pretraining calls the centre of the teacher's answers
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
# Of the released recipes: number of heads, and the recipe's name for it.
_DYNAMICS_HEADS = {
    "midway_heads": (3, "num_motion_heads"),
    "backward_heads": (6, "num_feature_heads"),
    "predictor_heads": (6, "num_pred_heads"),
}
_HEADS_BY_ARCH = {"vit_small": 6, "vit_base": 12}
_HEADS_BY_WIDTH = {384: 6, 768: 12}

Shape = tuple[int, ...]


def our_name(entry: str, key: str, *, shared: bool) -> str | None:
    """Translate the authors' name of a tensor (`key`, without `module.`) in an entry of the checkpoint; None: we have
    none.

    Of a checkpoint that holds the teacher alone (`shared`), the one encoder is called `student`.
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
    part, rest = _PER_LEVEL[match[1]], match[3]
    if part == "gates":
        rest = rest.replace(".norm_layer.", ".norm.")
    return f"dynamics.levels.{LEVELS[int(match[2])]}.{part}.{rest}"


def their_name(name: str, *, shared: bool) -> str:
    """Translate our name of a tensor to the authors', with its entry but without `module.`: `our_name` backwards."""
    network, _, rest = name.partition(".")
    if network != "dynamics":
        return f"{'teacher' if shared else network}.backbone.{rest}"
    for theirs, ours in _SHARED_BY_LEVELS.items():
        if rest == ours or rest.startswith(f"{ours}."):
            return f"motion_loss.{theirs}{rest.removeprefix(ours)}"
    _, block, part, rest = rest.split(".", 3)
    first = next(theirs for theirs, ours in _PER_LEVEL.items() if ours == part)
    if part == "gates":
        rest = rest.replace(".norm.", ".norm_layer.")
    return f"motion_loss.{first}_{LEVELS.index(int(block))}.{rest}"


def head_name(entry: str, key: str) -> str | None:
    """Return what our pretraining calls a tensor of the DINO head, such as `student_head.mlp.0.weight`; else None."""
    if entry == "motion_loss" or not _DINO_HEAD.fullmatch(key):
        return None
    *path, last = key.removeprefix("dino_head.").split(".")
    return ".".join([f"{entry}_head", *path, _WEIGHT_NORM.get(last, last)])


def expected_shapes(config: MidwayConfig) -> dict[str, Shape]:
    """Return the shape of every tensor of a Midway Network without heads, by its name."""
    with torch.device("meta"):  # without memory
        parts: dict[str, nn.Module] = {"student": MidwayEncoder(config)}
        if config.target_network == "ema":
            parts["teacher"] = parts["student"]
        if config.dynamics:
            parts["dynamics"] = Dynamics(config)
    return {f"{part}.{key}": tuple(t.shape) for part, module in parts.items() for key, t in module.state_dict().items()}


def is_trained(name: str) -> bool:
    """Whether a tensor of the dynamics gets gradients; the others follow trained ones as moving averages."""
    return not name.startswith("dynamics.target_embed.") and ".backward_ema." not in name


# Architecture


def read_architecture(shapes: Mapping[str, Shape], args: Any, *, shared: bool) -> tuple[MidwayConfig, dict[str, str]]:
    """Read widths and depths from the tensors' shapes by our names, and head counts from the training recipe (`args`).

    Only as many shapes are read as say each number once; that all others agree is for the caller to check. With the
    configuration comes for each head count in it a sentence that says where it is from.
    """

    def shape_of(name: str, dimensions: int) -> Shape:
        shape, theirs = shapes.get(name), their_name(name, shared=shared)
        if shape is None:
            raise ConversionError(f"{theirs} is missing; its shape is needed to infer the architecture")
        if len(shape) != dimensions or 0 in shape:
            raise ConversionError(f"{theirs} has shape {shape}; expected {dimensions} non-empty dimensions")
        return shape

    width, tokens = shape_of("student.cls_token", 3)[2], shape_of("student.pos_embed", 3)[1]
    _, channels, patch, _ = shape_of("student.patch_embed.proj.weight", 4)
    grid = math.isqrt(tokens - 1)
    if grid < 1 or grid**2 != tokens - 1:
        raise ConversionError(f"the position embedding has {tokens} positions; expected a square number plus 1")
    numbers: dict[str, Any] = {
        "embed_dim": width,
        "depth": _count(shapes, r"student\.blocks\."),
        "patch_size": patch,
        "image_size": grid * patch,
        "num_channels": channels,
        "mlp_ratio": shape_of("student.blocks.0.mlp.fc1.weight", 2)[0] / width,
        "levels": sorted(LEVELS, reverse=True),
        "dynamics": not shared,
        "target_network": "shared" if shared else "ema",
    }
    recipe = _mapping(args)
    numbers["num_heads"], arch = _encoder_heads(unwrap(recipe.get("arch")), width)
    sources = {"num_heads": arch}
    if not shared:
        _, numbers["num_motion_tokens"], numbers["motion_dim"] = shape_of("dynamics.motion_tokens", 3)
        numbers["midway_depth"] = _count(shapes, r"dynamics\.levels\.\d+\.midway\.")
        numbers["predictor_depth"] = _count(shapes, r"dynamics\.levels\.\d+\.predictor\.")
        said = _mapping(recipe.get("midway_model_configs"))
        for name, (default, key) in _DYNAMICS_HEADS.items():
            numbers[name], sources[name] = _dynamics_heads(unwrap(said.get(key)), key, default)
    try:
        return MidwayConfig(**numbers), sources
    except ValueError as error:
        raise ConversionError(
            f"the tensors and training arguments do not describe a Midway Network: {error}"
        ) from error


def _count(shapes: Mapping[str, Shape], prefix: str) -> int:
    """Number of blocks: one more than the highest number after `prefix`."""
    count = max(1, count_blocks(shapes, prefix))
    if count > len(shapes):
        raise ConversionError(f"block indices go up to {count - 1}, but there are only {len(shapes)} tensors")
    return count


def _mapping(value: Any) -> Mapping[Any, Any]:
    content = unwrap(value)
    return content if isinstance(content, dict) else {}


def _dynamics_heads(value: Any, key: str, default: int) -> tuple[int, str]:
    where = f"args.midway_model_configs.{key}"
    if type(value) is int and 1 <= value <= 1024:
        return value, where
    interpolated = isinstance(value, str) and value.startswith("${")
    if value is not None and not interpolated:
        raise ConversionError(f"{where} is {shown(value)}; expected an integer number of heads from 1 to 1024")
    seen = f"is {shown(value)}" if interpolated else "is not in the file"
    logger.info("%s %s: assuming %d heads, as in the released recipes", where, seen, default)
    return default, f"default of the released recipes; {where} {seen}"


def _encoder_heads(arch: Any, width: int) -> tuple[int, str]:
    by_arch = _HEADS_BY_ARCH.get(arch) if isinstance(arch, str) else None
    by_width = _HEADS_BY_WIDTH.get(width)
    if by_arch and by_width and by_arch != by_width:
        raise ConversionError(
            f"args.arch is {arch!r} ({by_arch} heads), which does not match the encoder's width {width}"
        )
    if by_arch:
        return by_arch, f"args.arch = {arch!r}"
    seen = "is not in the file" if arch is None else f"is {shown(arch)}"
    if by_width is None:
        raise ConversionError(
            f"cannot infer the number of encoder heads: args.arch {seen} and the width is {width}; expected args.arch "
            f"to be one of {', '.join(_HEADS_BY_ARCH)}, or a width of {' or '.join(map(str, _HEADS_BY_WIDTH))}"
        )
    return by_width, f"by the encoder's width {width}; args.arch {seen}"


# Training


_WANTED = re.compile(
    r"batch|lr|learning_rate|gpu|world_size|num_nodes|nnodes|num_processes|repeat|epoch|warmup|accum|iter|pairs"
)
_GROUP = ("lr", "initial_lr", "lr_scale", "weight_decay")
_MOST, _LONGEST = 2000, 80

Plain = str | int | float | bool


def read_training(checkpoint: Mapping[Any, Any]) -> dict[str, Any]:
    """Read what a checkpoint says of its batch, its learning rate, its processes and its length; nothing is worked out.

    `args` are values of the recipe by their dotted names, `optimizer` the rates of each group of parameters in the last
    step, `steps` the optimizer's, `epoch` when it was saved. What the file does not say is left out.
    """
    optimizer = _mapping(checkpoint.get("optimizer"))
    groups = unwrap(optimizer.get("param_groups"))
    rates = [
        {name: rate for name in _GROUP if (rate := _plain(_mapping(group).get(name))) is not None}
        for group in (groups if isinstance(groups, list) else [])
    ]
    steps = (_plain(_mapping(state).get("step")) for state in _mapping(optimizer.get("state")).values())
    found = {
        "args": dict(_settings(checkpoint.get("args"))),
        "optimizer": [group for group in rates if group],
        "steps": next((int(step) for step in steps if isinstance(step, int | float)), None),
        "epoch": _plain(checkpoint.get("epoch")),
    }
    return {name: value for name, value in found.items() if value not in (None, {}, [])}


def _settings(args: Any) -> Iterator[tuple[str, Plain]]:
    """Settings by dotted name, outer ones first; a bounded look, as parts of a pickle may hold one another."""
    waiting, looks = deque([("", args)]), _MOST
    while waiting:
        prefix, holder = waiting.popleft()
        for key, value in islice(_mapping(holder).items(), looks):
            looks -= 1
            plain = _plain(value)
            if not isinstance(key, str) or len(key) > _LONGEST:
                continue
            if plain is None:
                waiting.append((f"{prefix}{key}.", value))
            elif _WANTED.search(key.lower()):
                yield prefix + key, plain


def _plain(value: Any) -> Plain | None:
    """A number, also of numpy or in a tensor, or a short text; None for anything else."""
    content = unwrap(value)
    if isinstance(content, Tensor) and content.numel() == 1:
        content = content.item()
    if isinstance(content, float) and not math.isfinite(content):
        return str(content)
    if isinstance(content, str):
        return content if len(content) <= _LONGEST else f"{content[:_LONGEST]}..."
    return content if isinstance(content, bool | int | float) else None
