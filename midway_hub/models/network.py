"""`MidwayNetwork`: encoder, dynamics and heads behind one interface (paper Figure 2)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

from torch import Tensor

from midway_hub.config import normalise_layers
from midway_hub.models.base import MissingHeadError
from midway_hub.models.default_heads import attach_default_head, with_default_head
from midway_hub.models.flow_inference import FlowEstimator, FlowStream, check_options
from midway_hub.models.frames import Encode, EncodedFrame, Frames, Network
from midway_hub.models.heads.base import TASKS, patch_map
from midway_hub.models.heads.class_sets import ClassSelection
from midway_hub.models.heads.flow import Tile
from midway_hub.models.layers.modes import exact_gradients
from midway_hub.models.segmentation_inference import segment_frame
from midway_hub.models.timm_api import TimmInterface
from midway_hub.models.training_api import TrainingInterface
from midway_hub.outputs import ClipOutput, Features, FlowOutput, Motion, SegmentationOutput
from midway_hub.processing.validation import check_pair

__all__ = ["MidwayNetwork", "MissingHeadError"]

OutputFormat = Literal["grid", "tokens"]


class MidwayNetwork(TimmInterface, TrainingInterface):
    """Features, motion latents, optical flow and segmentation from one encoder.

    `student` encodes source frames, `teacher` (its moving average) target frames and plain features. A finetuned
    network, or one with an external encoder, has only `student`. Frames are normalised, as `image_processor` returns
    them. The result of `encode_frame` can be passed in their place, so that several calls share one encoder pass.

    The authors' checkpoints have no heads. Their `flow` and `segment` use default heads, which are frozen and are not
    part of the module; see docs/checkpoints.md.

    Args:
        config: The architecture. Weights are random, except those of the published encoder that `config.encoder`
            names, which is downloaded. `from_pretrained` loads trained weights.
        encoder: That encoder, if it is loaded already.
    """

    def encode_frame(
        self, images: Tensor, *, heads: Sequence[str] | None = None, layers: Sequence[int] | None = None
    ) -> EncodedFrame:
        """Wrap frames so that `encode`, `infer_motion`, `flow` and `segment` share one pass of each encoder.

        A head that shows the encoder other pixels (windows, or a resized frame) still runs it on those.

        Args:
            images: (B, 3, H, W), copied. `encode` and `infer_motion` need multiples of the patch size.
            heads: What will be asked for, of `features`, `motion`, `flow` and `segmentation`; default: all there is.
            layers: Further encoder blocks that `encode` will be asked for.

        Returns:
            The frames. The encoder runs when its tokens are first needed.

        Raises:
            MissingHeadError: The network lacks one of `heads`.
            ValueError: The images are invalid, or a name or block is unknown.
        """
        if heads is None:
            heads = ["features", *(["motion"] if self.config.dynamics else []), *self.heads]
        needed = set(normalise_layers(layers, self.config.depth))
        for name in [heads] if isinstance(heads, str) else heads:
            if name == "features":
                needed.add(self.config.depth - 1)
            elif name == "motion":
                needed.update(self._dynamics_layers())
            elif name in TASKS:
                net = with_default_head(self, name)
                net._require_head(name)
                needed.update(net.heads[name].layers)
            else:
                raise ValueError(f"heads must be chosen from features, motion, {', '.join(TASKS)}, got {name!r}")
        return EncodedFrame(self, self._checked(images, "images", any_size=True).clone(), sorted(needed))

    def encode(
        self,
        images: Frames,
        *,
        layers: Sequence[int] | None = None,
        output_format: OutputFormat = "grid",
        network: Network = "teacher",
    ) -> Features:
        """Compute the encoder's features.

        Args:
            images: (B, 3, H, W) or clips (B, T, 3, H, W); H and W multiples of the patch size.
            layers: Blocks to return as well, from 0; negatives count from the last.
            output_format: `"grid"` for (B[,T], D, h, w), `"tokens"` for (B[,T], 1+N, D) with CLS first.
            network: `"teacher"` (plain features) or `"student"`.

        Returns:
            Features of the last block and of `layers`, each through the final norm.

        Raises:
            ValueError: The images or an option are invalid.
        """
        blocks = (self.config.depth - 1, *normalise_layers(layers, self.config.depth))
        if output_format not in ("grid", "tokens"):
            raise ValueError(f"output_format must be 'grid' or 'tokens', got {output_format!r}")
        if isinstance(images, EncodedFrame):
            by_block = self._frame(images, "images").tokens(network, blocks)
            return self._features([by_block[block] for block in blocks], images.pixels, output_format)
        images = self._checked(images, "images", axes=(4, 5))
        encoder = self.encoder(network)
        tokens = encoder.tokens(images if encoder.reads_clips else images.flatten(0, -4), blocks)
        return self._features(tokens, images, output_format)

    def infer_motion(self, source: Frames, target: Frames) -> Motion:
        """Infer the motion between frames, and predict the target's features from the source's.

        Args:
            source: (B, 3, H, W); H and W multiples of the patch size.
            target: The later frames, of the same shape.

        Returns:
            Motion latents and predictions of every level.

        Raises:
            ValueError: The network has no dynamics, or the frames are invalid or differ in shape.
        """
        layers = self._dynamics_layers()
        source = self._frame(source, "source")
        target = self._frame(target, "target")
        check_pair(source.pixels, target.pixels)
        tokens = source.pair_tokens("student", layers), target.pair_tokens("teacher", layers)
        with exact_gradients(source.pixels, target.pixels):
            return target.motion.infer(self.dynamics, *tokens, source.grid)

    def dynamics_tokens(self, frames: Frames, network: Network) -> dict[int, Tensor]:
        """Encode frames as input for `net.dynamics(source, target, grid)`.

        Args:
            frames: (B, 3, H, W); H and W multiples of the patch size.
            network: `"student"` for source frames, `"teacher"` for target frames.

        Returns:
            Tokens (B, 1+N, D), CLS first, by encoder block: those of every level, and the last.

        Raises:
            ValueError: The network has no dynamics, or the frames are invalid.
        """
        layers = self._dynamics_layers()
        return self._frame(frames, "frames").pair_tokens(network, layers)

    def prediction_targets(self, tokens: Mapping[int, Tensor], grid: tuple[int, int]) -> Mapping[int, Tensor]:
        """Return the features that predictions are compared with.

        Args:
            tokens: The result of `dynamics_tokens`.
            grid: The frames' (h, w) in patches.

        Returns:
            By encoder block, the tokens themselves, or their projection if the config has a `projection_dim`.
        """
        return tokens if self.config.projection_dim is None else self.dynamics.project(tokens, grid)

    def predict(self, source: Frames, motion: Motion) -> tuple[Tensor, ...]:
        """Apply motion that was inferred elsewhere to other source frames.

        Args:
            source: (B, 3, H, W), of the size that the motion was inferred at.
            motion: Of B pairs, or of one pair that is applied to every source.

        Returns:
            Predicted features, one (B, 1+N, D) per level, coarse to fine.

        Raises:
            TypeError: `motion` is not a result of `infer_motion`.
            ValueError: The network has no dynamics, or frames and motion do not fit.
        """
        layers = self._dynamics_layers()
        source = self._frame(source, "source")
        latents = _latents_for(source, motion)
        return self.dynamics.predict(source.pair_tokens("student", layers), latents, source.grid)

    def forward(
        self,
        pixel_values: Tensor,
        *,
        output_hidden_states: bool | None = None,
        output_attentions: bool | None = None,
        return_dict: bool | None = None,
    ) -> ClipOutput:
        """Encode images, or encode clips and infer the motion between their consecutive frames.

        Args:
            pixel_values: (B, 3, H, W), or clips (B, T, 3, H, W) with T ≥ 2; H and W multiples of the patch size.
            output_hidden_states: Return the tokens of every block as well; default: as the configuration says.
            output_attentions: Must not be true; attention weights are not returned.
            return_dict: If False, return the output as a tuple; default: as the configuration says.

        Returns:
            Teacher features of all frames, (B[,T], ...); for clips also the motion, (B, T-1, ...).

        Raises:
            ValueError: The frames are invalid, or they are clips and the network has no dynamics; or
                `output_attentions` is true.
        """
        blocks = self._hidden_blocks(output_hidden_states, output_attentions)
        frames = self._checked(pixel_values, "pixel_values", axes=(4, 5))
        last = self.config.depth - 1
        if frames.ndim == 5:
            tokens, motion = self._encode_clips(frames, blocks)
        else:
            layers = blocks or (last,)
            tokens = dict(zip(layers, self.encoder("teacher").tokens(frames, layers), strict=True))
            motion = None

        features = self._features([tokens[block] for block in (last, *blocks)], frames, "tokens")
        output = ClipOutput(features=features, motion=motion, hidden_states=features.layers or None)
        return self._as_requested(output, return_dict)

    def flow(
        self,
        source: Frames,
        target: Frames,
        *,
        tile: Tile = "default",
        overlap: float | None = None,
        updates: int | None = None,
        both: bool = False,
        initial: Tensor | None = None,
        prefer_nearest: bool = False,
    ) -> FlowOutput:
        """Estimate optical flow from source to target. `flow_head.options` names the options that a head supports.

        Args:
            source: (B, 3, H, W), any H and W.
            target: The later frames, of the same shape.
            tile: Height and width in pixels of the windows that flow is estimated in, `"training"` for the head's
                training crop, or None for whole frames; default: as the head's configuration says.
            overlap: Share of a window that the next one covers again, at least 0 and below 1; default: 0.5.
            updates: Iterations of a recurrent head; default: as its configuration says.
            both: Also estimate the backward flow, and from both directions the occlusions.
            initial: Flow (B, 2, H, W) in pixels that a recurrent head starts from.
            prefer_nearest: Among equally good matches, as on a chessboard, take the nearest. The tasks do so. It
                affects only heads that search the whole frame.

        Returns:
            Flow in pixels and its uncertainty, at the size of the frames.

        Raises:
            MissingHeadError: The network has no flow head; the message says how to get one.
            ValueError: The frames are invalid or differ in shape, an option is unsupported, or the flow is not finite.
        """
        net = with_default_head(self, "flow")
        net.check_flow_options(initial=initial)
        source = net._frame(source, "source", any_size=True)
        target = net._frame(target, "target", any_size=True)
        check_pair(source.pixels, target.pixels)
        estimator = FlowEstimator(
            net, tile=tile, overlap=overlap, updates=updates, both=both, prefer_nearest=prefer_nearest
        )
        return estimator(source, target, initial)

    def flow_stream(
        self,
        *,
        tile: Tile = "default",
        overlap: float | None = None,
        updates: int | None = None,
        both: bool = False,
        warm_start: bool = True,
        encode: Encode | None = None,
        prefer_nearest: bool = False,
    ) -> FlowStream:
        """Start estimating flow between consecutive frames, without gradients and in constant memory.

        Args:
            tile: As for `flow`; so are `overlap`, `updates`, `both` and `prefer_nearest`.
            warm_start: Start from the previous flow, if the head benefits from it.
            encode: Called in place of `dynamics_tokens` on whole frames.

        Returns:
            A stream whose `push(frame)` returns the flow from the previous frame, and None for the first one.

        Raises:
            MissingHeadError: The network has no flow head.
            ValueError: An option is invalid or unsupported.
        """
        net = with_default_head(self, "flow")
        estimator = FlowEstimator(
            net, tile=tile, overlap=overlap, updates=updates, both=both, prefer_nearest=prefer_nearest
        )
        return FlowStream(estimator, warm_start=warm_start, encode=encode)

    def flow_of_clip(self, frames: Iterable[Frames], **options: Any) -> Iterator[FlowOutput]:
        """Push frames through a `flow_stream`, reading them as they are needed.

        Gradients are recorded only for frames that require them. Consecutive pairs then share a part of their graph.

        Args:
            frames: Consecutive frames (B, 3, H, W) of one shape.
            **options: Those of `flow_stream`, which raises the same errors.

        Yields:
            The flow of every consecutive pair.
        """
        stream = self.flow_stream(**options)
        for frame in frames:
            if (output := stream._push(frame)) is not None:
                yield output

    def check_flow_options(
        self,
        *,
        tile: Tile = "default",
        overlap: float | None = None,
        updates: int | None = None,
        initial: Tensor | None = None,
    ) -> None:
        """Check options of `flow` before any frame is read.

        Args:
            tile: As for `flow`; so are `overlap`, `updates` and `initial`.

        Raises:
            MissingHeadError: The network has no flow head.
            ValueError: An option is invalid or unsupported.
        """
        net = with_default_head(self, "flow")
        net.require_flow_head()
        check_options(net.flow_head, tile=tile, overlap=overlap, updates=updates, initial=initial)

    def segment(
        self,
        images: Frames,
        *,
        slide: tuple[int, int] | Literal["default"] | None = "default",
        classes: ClassSelection = None,
    ) -> SegmentationOutput:
        """Classify every pixel.

        Args:
            images: (B, 3, H, W), any H and W.
            slide: Side and step of a sliding window in pixels, or None for whole frames; default: the head's.
            classes: `"all"` for every class of the head, or a list of classes and groups, after which comes `"other"`.
                A name that is both means the group, and a class that is listed beside its group is taken out of it.
                `"coco_official"` is `"all"` with the ids of COCO's annotations.
                Default: the head's groups if it has any, unless the network was loaded with `classes`.

        Returns:
            Logits and labels at the size of the images, with the names and colours of the classes.

        Raises:
            MissingHeadError: The network has no segmentation head; the message says how to get one.
            ValueError: The images, `slide` or `classes` are invalid, or the logits are not finite.
        """
        net = with_default_head(self, "segmentation")
        net.require_segmentation_head()
        config = net.segmentation_head.config
        frame = net._frame(images, "images", any_size=True)
        return segment_frame(frame, config.slide if slide == "default" else slide, config.class_set(classes))

    def _select_classes(self, classes: ClassSelection) -> None:
        attach_default_head(self, "segmentation")
        super()._select_classes(classes)

    def _dynamics_layers(self) -> tuple[int, ...]:
        self._require_dynamics()
        return self.config.feature_info.dynamics_layers

    def _encode_clips(self, clips: Tensor, blocks: Sequence[int]) -> tuple[dict[int, Tensor], Motion]:
        """Return the teacher's tokens of all frames by block, at least `blocks` and the last, and the motion."""
        layers = self._dynamics_layers()
        batch, length = clips.shape[:2]
        if length < 2:
            raise ValueError(
                f"pixel_values contains clips of {length} frame, but motion needs at least 2; pass single images with "
                "shape (B, 3, H, W)"
            )

        frames = EncodedFrame(self, clips.flatten(0, 1), blocks)
        teacher = frames.pair_tokens("teacher", layers)
        target = {block: _drop_frame(tokens, batch, 0) for block, tokens in teacher.items()}
        if self.config.has_one_encoder:
            source = {block: _drop_frame(tokens, batch, -1) for block, tokens in teacher.items()}
        else:
            source = EncodedFrame(self, clips[:, :-1].flatten(0, 1)).pair_tokens("student", layers)

        with exact_gradients(clips):
            motion = self.dynamics(source, target, frames.grid)
        motion = motion.map(lambda tensor: tensor.unflatten(0, (batch, length - 1)))
        return {**teacher, **(frames.tokens("teacher", blocks) if blocks else {})}, motion

    def _features(self, tokens: Sequence[Tensor], images: Tensor, output_format: OutputFormat) -> Features:
        grid = (images.shape[-2] // self.patch_size, images.shape[-1] // self.patch_size)
        leading = images.shape[:-3]
        shaped = [each if output_format == "tokens" else patch_map(each, grid) for each in tokens]
        shaped = [each.unflatten(0, leading) for each in shaped]
        return Features(last=shaped[0], cls=tokens[0][:, 0].unflatten(0, leading), layers=tuple(shaped[1:]), grid=grid)


def _latents_for(source: EncodedFrame, motion: Motion) -> tuple[Tensor, ...]:
    """Check that motion can be applied to frames, and return its latents for each of them."""
    if not isinstance(motion, Motion):
        raise TypeError(f"motion must come from infer_motion(), got {type(motion).__name__}")
    if motion.target_context.ndim == 4:
        raise ValueError("motion covers a whole clip; select one pair of frames with motion.pair(index)")
    if motion.grid != source.grid:
        raise ValueError(
            f"source has a patch grid of {source.grid}, but motion has {motion.grid}; use frames of the same size"
        )
    pairs = motion.latents[0].shape[0]
    batch = source.pixels.shape[0]
    if pairs not in (1, batch):
        raise ValueError(
            f"source has {batch} frames, but motion has {pairs} pairs; expected one pair per frame, or a single pair"
        )
    return tuple(latents.expand(batch, -1, -1) for latents in motion.latents)


def _drop_frame(tokens: Tensor, batch: int, frame: Literal[0, -1]) -> Tensor:
    """Leave the first (0) or the last (-1) frame of every clip out of tokens (B·T, 1+N, D)."""
    clips = tokens.unflatten(0, (batch, -1))
    return (clips[:, 1:] if frame == 0 else clips[:, :-1]).flatten(0, 1)
