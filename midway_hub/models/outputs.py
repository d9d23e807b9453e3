"""What the network returns: dataclasses of named tensors.

Letters in the shapes: B batch, T frames, D encoder width, N = h·w patches of an h×w grid, M motion tokens, Dm motion
width, H×W pixels, K classes. `[,T]` is an axis that exists only if the input was a clip.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, Self

import torch
from torch import Tensor
from transformers.utils import ModelOutput

from midway_hub._utils.records import TensorRecord
from midway_hub.models.dynamics.state import RolloutState
from midway_hub.models.provenance import BlockFeatures, FeatureOrigin


class NetworkOutput(TensorRecord, ModelOutput):
    """Base of what the network returns: a record that is also transformers' `ModelOutput`.

    Fields are read by name (`output.last`), by key (`output["last"]`) or by position (`output[0]`). Keys and positions
    skip fields that are None or private. It works with pipelines, `torch.export` and `DataParallel`.
    """

    def __post_init__(self) -> None:
        # Only fill the mapping: the __post_init__ of transformers allows just one required field.
        for name in (each.name for each in fields(self)):
            value = getattr(self, name)
            if value is not None and not name.startswith("_"):
                self[name] = value


@dataclass(frozen=True)
class Features(NetworkOutput):
    """Encoder features of frames, after the encoder's final norm.

    Attributes:
        last: Features of the last block. As a grid: (B[,T], D, h, w); as tokens: (B[,T], 1+N, D), CLS first.
        cls: CLS token of the last block, (B[,T], D).
        layers: Features of the blocks that were asked for, in the order asked, shaped like `last`.
        grid: Patch grid (h, w).
    """

    last: Tensor
    cls: Tensor
    layers: tuple[Tensor, ...]
    grid: tuple[int, int]
    _layer_cls: tuple[Tensor, ...] = field(default=(), repr=False, compare=False)  # the CLS tokens of `layers`
    _origin: FeatureOrigin | None = field(default=None, repr=False, compare=False)

    @classmethod
    def from_batch(cls, batch: Mapping[str, Any], frame: int = 0) -> Self:
        """Select one frame of each window in a batch of a `FeatureDataset`, so that a rollout can start from it.

        Args:
            batch: Has `last` and any `layer_N` as maps (B, T, D, h, w), or as tokens (B, T, 1+N, D) with their `grid`.
            frame: The position in each window.

        Returns:
            The features of B frames. `cls` is None if the batch has maps and no `cls`.

        Raises:
            ValueError: The batch lacks `last`, or is a single item without a batch axis.
        """
        if "last" not in batch:
            raise ValueError(f"the batch has no patch features, only {', '.join(batch)}; add 'last' to its keys")
        if isinstance(batch.get("source"), str):
            raise ValueError("this is one item, not a batch; call torch.utils.data.default_collate([item]) first")

        blocks = sorted(int(match[1]) for key in batch if (match := re.fullmatch(r"layer_(\d+)", key)))
        last, *layers = (batch[key][:, frame] for key in ["last", *(f"layer_{block}" for block in blocks)])
        origin = FeatureOrigin(network=None, blocks=(-1, *blocks))
        if last.ndim == 4:
            cls_token = batch["cls"][:, frame] if "cls" in batch else None
            return cls(last=last, cls=cls_token, layers=tuple(layers), grid=tuple(last.shape[2:]), _origin=origin)
        return cls(
            last=last,
            cls=last[:, 0],
            layers=tuple(layers),
            grid=tuple(batch["grid"][0].tolist()),
            _layer_cls=tuple(layer[:, 0] for layer in layers),
            _origin=origin,
        )

    def _block_features(self) -> BlockFeatures:
        maps = [self.last, *self.layers]
        if self.cls is not None and self.last.ndim == self.cls.ndim + 1:  # tokens
            maps = [each[..., 1:, :].mT.unflatten(-1, self.grid) for each in maps]
        remedy = (
            "compute them with net.encode(frame, layers=[{layers}], network={network!r}). For the batches of a "
            "dataset, its check(net) says what to extract"
        )
        return BlockFeatures(maps, (self.cls, *self._layer_cls), self._origin, remedy)


@dataclass(frozen=True)
class Motion(NetworkOutput):
    """What the dynamics infer between a source and a target frame; every tuple runs over `levels`, coarse to fine.

    From a clip of T frames, all tensors have shape (B, T-1, ...): one entry per pair of consecutive frames.

    With `config.projection_dim`, predictions have that many channels, and backward features `config.dynamics_dim`.
    `net.prediction_targets` maps the encoder's tokens to the predicted features.

    Attributes:
        levels: Encoder blocks whose features are predicted, e.g. (8, 5, 2).
        grid: Patch grid (h, w).
        latents: Motion latents m, each (B, M, Dm).
        source: Backward (top-down refined) features v of the source frame, each (B, 1+N, D), CLS first.
        target: Backward features of the target frame, each (B, 1+N, D).
        predicted: Predicted target features, each (B, 1+N, D).
        target_context: Target tokens after the top midway path, (B, 1+N, Dm); with warping dynamics, those of the
            encoder's last block.
    """

    levels: tuple[int, ...]
    grid: tuple[int, int]
    latents: tuple[Tensor, ...]
    source: tuple[Tensor, ...]
    target: tuple[Tensor, ...]
    predicted: tuple[Tensor, ...]
    target_context: Tensor

    def pair(self, index: int) -> Motion:
        """Select one pair of a clip.

        Args:
            index: The pair of frames `index` → `index + 1`.

        Returns:
            Its motion, with tensors of shape (B, ...).

        Raises:
            ValueError: This is not the motion of a clip.
        """
        if self.target_context.ndim != 4:
            raise ValueError("pair() needs the motion of a clip; this motion is not of a clip, so use it directly")
        return self.map(lambda tensor: tensor[:, index])


@dataclass(frozen=True)
class Rollout(NetworkOutput):
    """The features that `MidwayNetwork.rollout` predicts for B sequences of S future frames.

    Attributes:
        levels: Encoder blocks whose features are predicted, coarse to fine.
        grid: Patch grid (h, w).
        predicted: Per level, (B, S, 1+N, D), CLS first. Compare them by their cosine with that block in
            `net.prediction_targets` of the true frames.
        last: (B, S, D, h, w), as `encode` gives for the true frames; None unless the dynamics warp.
        coverage: (B, S, h, w), how much of the first frame is carried to each patch, from 0 to 1. Near 0, the patch has
            come into view, and its features are a guess. None unless the dynamics warp.
        state: Where the sequences stand after their last step. `rollout` sets it, and continues from it.
    """

    levels: tuple[int, ...]
    grid: tuple[int, int]
    predicted: tuple[Tensor, ...]
    last: Tensor | None
    coverage: Tensor | None = None
    state: RolloutState | None = None

    def map(self, function: Callable[[Tensor], Tensor]) -> Self:
        """Return a copy in which `function` was applied to the predictions. `state` has other axes, and stays.

        Args:
            function: Maps a tensor to a tensor.
        """
        return replace(replace(self, state=None)._map_all(function), state=self.state)


@dataclass(frozen=True, init=False)
class ClipOutput(NetworkOutput):
    """What `MidwayNetwork.forward` returns for images, or for clips of T frames.

    It can also be built from the result of `encode`: `ClipOutput(features=..., motion=...)`.

    Attributes:
        last_hidden_state: Teacher tokens after the last block and the final norm, (B[,T], 1+N, D), CLS first.
        pooler_output: The CLS token, (B[,T], D).
        feature_map: The patch tokens as a grid, (B[,T], D, h, w).
        motion: Motion of consecutive frames, (B, T-1, ...); None for images.
        hidden_states: As in transformers' DINOv2: the embeddings, and then the output of every block, without the final
            norm. Each is shaped like `last_hidden_state`. None unless they were asked for.
        attentions: The attention weights (B[,T], heads, L, L) of every block; None unless they were asked for. L is
            1+N, plus any register tokens.
    """

    last_hidden_state: Tensor
    pooler_output: Tensor
    feature_map: Tensor
    motion: Motion | None
    hidden_states: tuple[Tensor, ...] | None
    attentions: tuple[Tensor, ...] | None

    def __init__(
        self,
        last_hidden_state: Tensor | None = None,
        pooler_output: Tensor | None = None,
        feature_map: Tensor | None = None,
        motion: Motion | None = None,
        hidden_states: tuple[Tensor, ...] | None = None,
        attentions: tuple[Tensor, ...] | None = None,
        *,
        features: Features | None = None,
    ) -> None:
        if features is not None:
            pooler_output = features.cls
            last_hidden_state = features.last
            if last_hidden_state.ndim == pooler_output.ndim + 2:  # a grid
                patches = last_hidden_state.flatten(-2).transpose(-1, -2)
                last_hidden_state = torch.cat([pooler_output.unsqueeze(-2), patches], dim=-2)
            feature_map = last_hidden_state[..., 1:, :].transpose(-1, -2).unflatten(-1, features.grid)
        if last_hidden_state is None or pooler_output is None or feature_map is None:
            raise TypeError("ClipOutput takes features, or last_hidden_state, pooler_output and feature_map")
        values = (last_hidden_state, pooler_output, feature_map, motion, hidden_states, attentions)
        for each, value in zip(fields(self), values, strict=True):
            object.__setattr__(self, each.name, value)
        self.__post_init__()

    @property
    def features(self) -> Features:
        """The teacher's features of all frames, as `encode` returns them."""
        grid = (self.feature_map.shape[-2], self.feature_map.shape[-1])
        return Features(last=self.feature_map, cls=self.pooler_output, layers=(), grid=grid)


@dataclass(frozen=True)
class FlowOutput(NetworkOutput):
    """Optical flow from source to target frame, at the size of the input frames.

    Attributes:
        flow: (B, 2, H, W) in pixels; x to the right, then y downwards.
        uncertainty: (B, H, W), the Laplacian's log-scale: larger is less certain.
        backward: (B, 2, H, W) from target to source, with `both=True`.
        occluded: (B, H, W) bool, pixels of the source that are occluded in the target (forward-backward check).
        backward_occluded: (B, H, W) bool, pixels of the target that are occluded in the source.
    """

    flow: Tensor
    uncertainty: Tensor
    backward: Tensor | None = None
    occluded: Tensor | None = None
    backward_occluded: Tensor | None = None


@dataclass(frozen=True)
class SegmentationOutput(NetworkOutput):
    """Semantic segmentation, at the size of the input frames. That of a `Rollout` has the leading axes (B, S).

    Attributes:
        logits: (B, K, H, W). With a list of classes, that of `other` is the strongest of the unlisted ones.
        labels: (B, H, W), the most likely class.
        classes: Names of the K classes.
        palette: Red, green and blue of each class, 0 to 255.
        probabilities: (B, K, H, W) where `midway_hub.segment` asks for the confidence of a list; otherwise None.
    """

    logits: Tensor
    labels: Tensor
    classes: tuple[str, ...]
    palette: tuple[tuple[int, int, int], ...]
    probabilities: Tensor | None = None


__all__ = [
    "ClipOutput",
    "Features",
    "FlowOutput",
    "Motion",
    "NetworkOutput",
    "Rollout",
    "RolloutState",
    "SegmentationOutput",
    "TensorRecord",
]
