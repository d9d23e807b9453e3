"""`MidwayNetwork`: encoder, dynamics and heads behind one interface (paper Figure 2)."""

import copy
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, Self

from torch import Tensor, nn

from midway_hub import registry
from midway_hub._utils.warnings import warn_user
from midway_hub.migrations.adapters import adapter_key_mapping
from midway_hub.models import trainable
from midway_hub.models.config import MidwayConfig, PairDecoderConfig
from midway_hub.models.dynamics.attention import Dynamics
from midway_hub.models.dynamics.pair_decoder import PairDecoder
from midway_hub.models.dynamics.projected import ProjectedDynamics
from midway_hub.models.dynamics.warp import WarpDynamics
from midway_hub.models.encoders.frozen import AnyEncoder, UnloadedEncoder, published_encoder
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.heads.base import Head, head_class
from midway_hub.models.heads.class_sets import ClassSelection
from midway_hub.models.heads.flow import FlowHead, Tile
from midway_hub.models.heads.segmentation import SegmentationHead
from midway_hub.models.heads.staleness import HeadHistory, stale_head_error, stale_heads, start_histories, watch_head
from midway_hub.models.layers.modes import exact_gradients
from midway_hub.models.outputs import ClipOutput, Features, FlowOutput, Motion, Rollout, SegmentationOutput
from midway_hub.models.pretrained import MidwayPreTrainedModel
from midway_hub.models.processing.validation import check_pair
from midway_hub.models.provenance import FeatureOrigin
from midway_hub.models.rules import normalise_layers
from midway_hub.models.running.compilation import compile_network
from midway_hub.models.running.dynamics import encode_clips
from midway_hub.models.running.encoded_frame import Encode, EncodedFrame, Frames, Network, as_frame
from midway_hub.models.running.flow import FlowEstimator
from midway_hub.models.running.flow_stream import FlowStream
from midway_hub.models.running.latents import Latents, Recipient, latents_of_pairs
from midway_hub.models.running.rollouts import Start, roll_out
from midway_hub.models.running.segmentation import segment_frame, segment_rollout
from midway_hub.models.running.token_layouts import OutputFormat, as_features, intermediates
from midway_hub.models.storage.heads.default_heads import with_default_head
from midway_hub.models.storage.heads.head_hint import missing_head_error
from midway_hub.models.storage.heads.own_classes import rename_classes
from midway_hub.models.storage.states import complete_encoders, omitted_encoder
from midway_hub.models.storage.weight_checks import PENDING_WEIGHTS


class MidwayNetwork(MidwayPreTrainedModel):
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

    student: AnyEncoder
    dynamics: Any
    pair_decoder: PairDecoder
    flow_head: FlowHead
    segmentation_head: SegmentationHead
    kept_teacher = False  # whether `unfreeze_encoder` has replaced the student with the teacher

    if TYPE_CHECKING:  # at run time, transformers would take the annotation for `config_class`
        config: MidwayConfig

    def __init__(self, config: MidwayConfig, encoder: AnyEncoder | None = None) -> None:
        super().__init__(config)
        if config.encoder is None:
            self.student = MidwayEncoder(config, drop_path_rate=config.drop_path_rate)
        elif type(self) in PENDING_WEIGHTS.get():
            self.add_module("student", UnloadedEncoder())
        else:
            self.student = published_encoder(config, encoder)
        if not config.has_one_encoder:
            self.teacher = MidwayEncoder(config)
        if config.has_warp_dynamics:
            self.dynamics = WarpDynamics(config)
        elif config.dynamics:
            self.dynamics = Dynamics(config) if config.projection_dim is None else ProjectedDynamics(config)
        if config.pair_decoder is not None:
            self.pair_decoder = PairDecoder(PairDecoderConfig.of(config.pair_decoder), config)
        for task, head in config.head_configs.items():
            self.add_module(f"{task}_head", head_class(task, head)(head, config.feature_info))

        self.post_init()
        if self.device.type != "meta":  # where weights are about to be loaded
            trainable.copy_source_to_target(self)
        trainable.set_default_flags(self)

    # Features and motion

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
            output_hidden_states: Also return the embeddings and every block's output, as transformers' DINOv2 does;
                default: as the configuration says.
            output_attentions: Also return the attention weights of every block; default: likewise.
            return_dict: If False, return the output as a tuple; default: as the configuration says.

        Returns:
            Teacher features of all frames, (B[,T], ...); for clips also the motion, (B, T-1, ...).

        Raises:
            ValueError: The frames are invalid, or they are clips and the network has no dynamics.
        """
        pixels = self.checked_frames(pixel_values, "pixel_values", axes=(4, 5))
        frames = EncodedFrame(self, pixels.flatten(0, -4))
        traced = self._traced(frames, output_hidden_states, output_attentions)
        last = self.config.depth - 1
        if pixels.ndim == 5:
            tokens, motion = encode_clips(self, self.dynamics_layers(), frames, pixels.shape[0])
            traced = {name: tuple(each.unflatten(0, pixels.shape[:2]) for each in row) for name, row in traced.items()}
        else:
            tokens, motion = frames.tokens("teacher", (last,)), None

        features = as_features([tokens[last]], pixels, self.patch_size, "tokens")
        output = ClipOutput(features=features, motion=motion, **traced)
        return self._as_requested(output, return_dict)

    def _traced(
        self, frames: EncodedFrame, output_hidden_states: bool | None, output_attentions: bool | None
    ) -> dict[str, Any]:
        """Return the `hidden_states` and `attentions` that `forward` is asked for. `frames` caches this pass."""
        options = {"hidden_states": output_hidden_states, "attentions": output_attentions}
        names = [name for name, value in options.items() if self._requested(f"output_{name}", value)]
        trace = frames.trace(attentions="attentions" in names) if names else None
        return {name: getattr(trace, name) for name in names}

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
        origin = FeatureOrigin(network, blocks)
        if isinstance(images, EncodedFrame):
            by_block = as_frame(self, images, "images").tokens(network, blocks)
            return as_features(
                [by_block[block] for block in blocks], images.pixels, self.patch_size, output_format, origin
            )
        images = self.checked_frames(images, "images", axes=(4, 5))
        encoder = self.encoder(network)
        tokens = encoder.tokens(images if encoder.reads_clips else images.flatten(0, -4), blocks)
        return as_features(tokens, images, self.patch_size, output_format, origin)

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
        blocks = {*normalise_layers(layers, self.config.depth), *self._blocks_for(heads)}
        return EncodedFrame(self, self.checked_frames(images, "images", any_size=True).clone(), sorted(blocks))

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
        layers = self.dynamics_layers()
        source = as_frame(self, source, "source")
        target = as_frame(self, target, "target")
        check_pair(source.pixels, target.pixels)
        tokens = source.pair_tokens("student", layers), target.pair_tokens("teacher", layers)
        with exact_gradients(source.pixels, target.pixels):
            return target.motion.infer(self.dynamics, *tokens, source.grid)

    def predict(self, source: Frames, motion: Latents) -> tuple[Tensor, ...]:
        """Apply motion that was inferred elsewhere to other source frames. For several steps, see `rollout`.

        Args:
            source: (B, 3, H, W), of the size that the motion was inferred at; or one frame for all latents.
            motion: Latents (B, M, Dm), or one (M, Dm) for every source, in any of the forms that `rollout` takes.

        Returns:
            Predicted features, one (B, 1+N, D) for each level that has latents, coarse to fine.

        Raises:
            TypeError: `motion` is not made of numbers.
            ValueError: The network has no dynamics; or the latents have another shape, lack a level or are not finite.
        """
        layers = self.dynamics_layers()
        source = as_frame(self, source, "source")
        latents = latents_of_pairs(Recipient.of(source), motion)
        return self.dynamics.predict(source.pair_tokens("student", layers), latents, source.grid)

    def rollout(self, frame: Start, latents: Latents) -> Rollout:
        """Predict the features of future frames from one frame and motion latents, differentiably.

        Warping dynamics carry every block by the finest level's latents. The others predict each level from its own
        latents, and feed it back. Given only the finest, they predict only that, and keep the first frame as context.

        Args:
            frame: (B, 3, H, W), of the size that the latents were inferred at; or one frame for all sequences. In its
                place, pass the `state` of a rollout, or features of the last block and of every level: from `encode`,
                `Features.from_batch`, `midway_hub.features` or `load_features`. A level that was stored as a grid has
                no CLS token: warping dynamics predict zeros for it, and the others refuse it.
            latents: B sequences (B, S, M, Dm) of S steps, or one (S, M, Dm). Pass a tensor or an array of the finest
                level, a tuple or a dict of those of all levels, or a `Motion`. The last two axes may be flat, as in a
                table's column. Warping dynamics rescale latents that record another grid of the same proportions.

        Returns:
            The features after each step, and the state after the last. `segment` takes them, if they have `last`.

        Raises:
            TypeError: `latents` are not made of numbers.
            ValueError: The network has no dynamics. The state or the features lack a block, have another shape, or
                were loaded from a file that other weights computed. The latents have another shape or grid, lack a
                level, are not finite, or skip between pairs.

        Note:
            When the weights are compared, a saved, renamed or half-precision copy counts as the same network. Features
            and states that were computed in memory are not compared, so they stay usable while you train.
        """
        return roll_out(self, frame, latents)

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
        layers = self.dynamics_layers()
        return as_frame(self, frames, "frames").pair_tokens(network, layers)

    def prediction_targets(self, tokens: Mapping[int, Tensor], grid: tuple[int, int]) -> Mapping[int, Tensor]:
        """Return the features that predictions are compared with.

        Args:
            tokens: The result of `dynamics_tokens`.
            grid: The frames' (h, w) in patches.

        Returns:
            By encoder block, the tokens themselves, or their projection if the config has a `projection_dim`.
        """
        return tokens if self.config.projection_dim is None else self.dynamics.project(tokens, grid)

    # Flow and segmentation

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

        Note:
            If no frame requires gradients, a head stops the gradient between its iterations, as it was trained. A
            teacher passes gradients to the target frame only while its own weights are frozen, and warns otherwise.
        """
        net = with_default_head(self, "flow")
        estimator = FlowEstimator(
            net, tile=tile, overlap=overlap, updates=updates, both=both, prefer_nearest=prefer_nearest
        )
        source = as_frame(net, source, "source", any_size=True)
        target = as_frame(net, target, "target", any_size=True)
        check_pair(source.pixels, target.pixels)
        output = estimator(source, target, initial)
        watch_head(self, "flow", output.flow)
        return output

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

        Gradients are recorded only for frames that require them. Consecutive pairs then share a part of their graph,
        so sum their losses before you call `backward`.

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

    def segment(
        self,
        images: Frames | Rollout,
        *,
        slide: tuple[int, int] | Literal["default"] | None = "default",
        classes: ClassSelection = None,
    ) -> SegmentationOutput:
        """Classify every pixel.

        Args:
            images: (B, 3, H, W), any H and W; or a `Rollout`, whose frames are segmented whole, as (B, S, ...).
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
        config = net.require_head("segmentation").config
        if isinstance(images, Rollout):
            if slide not in ("default", None):
                raise ValueError(f"slide={slide!r} needs pixels, which a rollout has not; omit it")
            output = segment_rollout(net, images, config.class_set(classes))
        else:
            frame = as_frame(net, images, "images", any_size=True)
            output = segment_frame(net, frame, config.slide if slide == "default" else slide, config.class_set(classes))
        watch_head(self, "segmentation", output.logits)
        return output

    # What code for timm and DINOv2 expects of a backbone

    @property
    def embed_dim(self) -> int:
        """Width D of the encoder's features."""
        return self.config.embed_dim

    @property
    def num_features(self) -> int:
        """Width D of the encoder's features."""
        return self.config.embed_dim

    @property
    def patch_size(self) -> int:
        """Patch size in pixels."""
        return self.config.patch_size

    def forward_features(self, images: Tensor) -> Tensor:
        """Encode images, as timm's models do.

        Args:
            images: (B, 3, H, W), normalised; H and W multiples of the patch size.

        Returns:
            The last block's tokens (B, 1+N, D), CLS first.

        Raises:
            ValueError: The images are invalid.
        """
        last = self.config.depth - 1
        return as_frame(self, images, "images").tokens("teacher", (last,))[last]

    def forward_intermediates(
        self,
        images: Tensor,
        indices: int | Sequence[int] | None = None,
        *,
        return_prefix_tokens: bool = False,
        norm: bool = True,
        output_fmt: str = "NCHW",
        intermediates_only: bool = False,
    ) -> Any:
        """Return the final tokens (B, 1+N, D) and intermediate features, like timm's method of the same name.

        Args:
            images: (B, 3, H, W), normalised; H and W multiples of the patch size.
            indices: An integer n for the last n blocks, a sequence of block indices, or None for all blocks.
            return_prefix_tokens: Return each block as a pair of features and CLS token (B, 1, D).
            norm: Must be True; unlike in timm, the final norm is always applied.
            output_fmt: `NCHW` for grids (B, D, h, w), `NLC` for tokens (B, N, D).
            intermediates_only: Return only the intermediate features.

        Returns:
            The final tokens and a list with one entry per block; with `intermediates_only`, only the list.

        Raises:
            ValueError: The images are invalid, a block does not exist, or `norm` is False.
        """
        if output_fmt not in ("NCHW", "NLC"):
            raise ValueError(f"output_fmt must be 'NCHW' or 'NLC', got {output_fmt!r}")
        blocks = self.config.depth if indices is None else indices
        frame = as_frame(self, images, "images")
        last, patches, cls_tokens = intermediates(frame, blocks, as_maps=output_fmt == "NCHW", norm=norm)
        with_prefix = [(each, cls_token[:, None]) for each, cls_token in zip(patches, cls_tokens, strict=True)]
        features = with_prefix if return_prefix_tokens else patches
        return features if intermediates_only else (last, features)

    def get_intermediate_layers(
        self,
        images: Tensor,
        n: int | Sequence[int] = 1,
        *,
        reshape: bool = False,
        return_class_token: bool = False,
        norm: bool = True,
    ) -> tuple[Tensor, ...] | tuple[tuple[Tensor, Tensor], ...]:
        """Return patch features of encoder blocks, like DINOv2's and timm's method of this name. See also `encode`.

        Args:
            images: (B, 3, H, W), normalised; H and W multiples of the patch size.
            n: The last `n` blocks, or block indices; negatives count from the last.
            reshape: Return grids (B, D, h, w) instead of tokens (B, N, D).
            return_class_token: Return each block as a pair of patch features and CLS token (B, D).
            norm: Must be True; accepted for compatibility. The final norm is always applied.

        Returns:
            One entry per block: from early to late if `n` is an integer, otherwise in the order of `n`.

        Raises:
            ValueError: The images are invalid, a block does not exist, or `norm` is False.
        """
        _, patches, cls_tokens = intermediates(as_frame(self, images, "images"), n, as_maps=reshape, norm=norm)
        return tuple(zip(patches, cls_tokens, strict=True)) if return_class_token else tuple(patches)

    # Parts

    def encoder(self, network: Network = "teacher") -> AnyEncoder:
        """Return an encoder.

        Args:
            network: `student` or `teacher`; they are the same module if the network has one encoder.

        Raises:
            ValueError: `network` is neither of these.
        """
        if network not in ("student", "teacher"):
            raise ValueError(f"network must be 'student' or 'teacher', got {network!r}")
        return self.student if self.config.has_one_encoder else getattr(self, network)

    def dynamics_layers(self) -> tuple[int, ...]:
        """Return the encoder blocks that the dynamics read.

        Raises:
            ValueError: The network has no dynamics.
        """
        if not self.config.dynamics:
            others = ", ".join(registry.recommended_for("motion"))
            raise ValueError(f"this checkpoint is an encoder without dynamics; for motion, use one of: {others}")
        return self.config.feature_info.dynamics_layers

    @property
    def heads(self) -> dict[str, Head]:
        """The heads of this network by task: `flow`, `segmentation`."""
        return {task: getattr(self, f"{task}_head") for task in registry.HEAD_TASKS if hasattr(self, f"{task}_head")}

    @property
    def has_flow_head(self) -> bool:
        """Whether a flow head is part of this network. Without one, `flow` may still have a default head."""
        return hasattr(self, "flow_head")

    @property
    def has_segmentation_head(self) -> bool:
        """Whether a segmentation head is part of this network. Without one, `segment` may still have a default head."""
        return hasattr(self, "segmentation_head")

    def require_head(self, task: str) -> Head:
        """Return the head for `flow` or `segmentation` that is part of this network, as training and export need it.

        Raises:
            MissingHeadError: There is none; the message says how to get one.
            IncompatibleHeadError: The network was saved after its encoder had been finetuned without this head. In
                training mode, the head is returned, so that it can be trained.
        """
        if not hasattr(self, f"{task}_head"):
            raise missing_head_error(self, task)
        history = self.head_histories.get(task)
        if history and history.was_stale and not self.training and task in stale_heads(self):
            raise stale_head_error(task, self.name_or_path or "this network")
        if task == "segmentation":
            self._apply_labels()
        return getattr(self, f"{task}_head")

    def set_head(self, head: Head) -> None:
        """Add a head, or replace the one for the same task. To load a saved head, use `attach_head`.

        Args:
            head: From `build_head`. It is moved to the network's device, precision and mode.

        Raises:
            ValueError: The network lacks the features that the head needs, or their sizes differ. The network is left
                unchanged.
        """
        config = self.config.with_head(head.task, head.config)
        head.bind(config.feature_info)
        self.add_module(f"{head.task}_head", head.to(self.device, self.dtype).train(self.training))
        self.config = config
        self.loaded_state = self.loaded_state.with_sample(f"{head.task}_head", None)
        self.head_histories = {**self.head_histories, head.task: HeadHistory.start(self.encoder(), head)}
        if head in self.unused_parts():
            head.requires_grad_(False)

    def remove_head(self, task: str) -> None:
        """Remove a head and its configuration.

        Args:
            task: `flow` or `segmentation`.

        Raises:
            MissingHeadError: There is no such head.
        """
        if task not in self.heads:
            raise missing_head_error(self, task)
        delattr(self, f"{task}_head")
        self.config = self.config.with_head(task, None)

    def _blocks_for(self, heads: Sequence[str] | None) -> Iterator[int]:
        """Yield the encoder blocks that the `heads` of `encode_frame` read."""
        if heads is None:
            heads = ["features", *(["motion"] if self.config.dynamics else []), *self.heads]
        for name in [heads] if isinstance(heads, str) else heads:
            if name == "features":
                yield self.config.depth - 1
            elif name == "motion":
                yield from self.dynamics_layers()
            elif name in registry.HEAD_TASKS:
                yield from with_default_head(self, name).require_head(name).layers
            else:
                raise ValueError(
                    f"heads must be chosen from features, motion, {', '.join(registry.HEAD_TASKS)}, got {name!r}"
                )

    # Training

    def unfreeze_encoder(self, blocks: int | None = None) -> Self:
        """Make the encoder trainable, in place. Call it before creating the optimizer or wrapping the network.

        It sets `requires_grad`, and no parameter changes its name. Only a network with a student and a teacher loses a
        part: the teacher becomes the one encoder of both frames.

        A warning names the heads that were trained on the present features. If such a head takes part in no training
        step, the tasks refuse it. This network's own methods refuse it after saving and loading.

        Saving and loading keeps which weights are trainable. In a network that is built from the configuration alone,
        all blocks are trainable.

        Args:
            blocks: Train only this many of the last blocks, and the final norm; default: the whole encoder.

        Returns:
            This network.

        Raises:
            ValueError: `blocks` is not between 1 and the encoder's depth.

        Note:
            `net.requires_grad_(True)` makes every weight trainable instead: those of a downloaded encoder, which starts
            frozen, and the moving averages too. It keeps both the student and the teacher.
        """
        stale = stale_heads(self)
        trainable.unfreeze(self, blocks)
        self.head_histories = start_histories(self, stale)
        self.config = copy.deepcopy(self.config)  # other networks may share it
        self.config.encoder_unfrozen = True
        if tasks := [task for task, head in self.heads.items() if head.reads_learned_features()]:
            warn_user(
                f"Training the encoder changes the features that these heads were trained on: {', '.join(tasks)}. "
                f"Train them too, or remove them, as in net.remove_head({tasks[0]!r})."
            )
        return self

    def with_shared_encoder(self, network: Network = "teacher") -> Self:
        """Return a trainable copy with one encoder for both frames: the form that finetuning uses.

        A frozen external encoder stays frozen, with a warning; see `unfreeze_encoder`.

        Args:
            network: The encoder to keep.
        """
        return trainable.shared_copy(self, network)

    def freeze_ema(self) -> None:
        """Freeze the EMA modules; if the target network is shared, all modules stay trainable."""
        for copied in trainable.target_side(self):
            copied.requires_grad_(self.config.target_network == "shared")

    def has_trainable_ema(self) -> bool:
        """Return whether EMA modules require gradients, as after `requires_grad_(True)`; see `freeze_ema`."""
        config = self.config
        has_ema_dynamics = config.dynamics and not config.has_warp_dynamics and not self.dynamics.target_gradient
        return (has_ema_dynamics or not config.has_one_encoder) and any(
            weight.requires_grad for module in trainable.target_side(self) for weight in module.parameters()
        )

    def unused_parts(self) -> list[nn.Module]:
        """Return the parts that the loss of a subclass does not use. They start frozen, as DDP requires."""
        return []

    def compile(self, **options: Any) -> None:
        """Compile the encoder, the dynamics and the heads in place with `torch.compile`, on the first forward pass.

        Compilation can take minutes. It is repeated for a new frame size and for a batch of one, up to torch's limit
        of eight graphs, after which further sizes run uncompiled. It is meant for long GPU runs. Parameter names,
        copying and saving are unaffected.

        The heads of the default models (`all_pairs`, `guided`) and warping dynamics are compiled in eval mode. Other
        heads, the models of other libraries, and a head that is attached later are not compiled. A block or a head runs
        uncompiled while it has hooks, so that they are called.

        Args:
            **options: Passed on to `torch.compile`.
        """
        compile_network(self, **options)

    # Loading and saving

    def load_state_dict(self, state_dict: Mapping[str, Any], strict: bool = True, assign: bool = False) -> Any:
        """Load a state as torch does. A complete state without an encoder stands for the published encoder.

        The published weights then replace any finetuned ones, with a warning. Loading only a head or the dynamics with
        `strict=False` leaves the encoder as it is.
        """
        if strict and (encoder := omitted_encoder(self, state_dict, "")):
            state_dict = {**state_dict, **encoder}
        return super().load_state_dict(state_dict, strict, assign)

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *args: Any, **kwargs: Any) -> None:
        complete_encoders(self, state_dict, prefix)
        super()._load_from_state_dict(state_dict, prefix, *args, **kwargs)

    @property
    def _checkpoint_conversion_mapping(self) -> dict[str, str]:
        """What PEFT renames in an adapter that it loads."""
        return adapter_key_mapping(self)

    def _weights_loaded(self, encoder: AnyEncoder | None) -> None:
        if encoder is not None:
            self.student = published_encoder(self.config, encoder).to(self.device, self.dtype)
        self._choose_attention()
        trainable.set_default_flags(self)

    def _frozen_by_default(self, config: MidwayConfig) -> list[nn.Module]:
        moving_averages = [] if config.target_network == "shared" else [*trainable.target_side(self)]
        published = [self.student] if config.encoder is not None and not config.encoder_unfrozen else []
        return [*moving_averages, *published, *self.unused_parts()]

    def _apply_labels(self) -> None:
        rename_classes(self, strict=False)
