"""`FlowStream`: flow between the consecutive frames of a video, with warm starts."""

from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from midway_hub._utils.warnings import warn_user
from midway_hub.models.layers.flow import best_explained, carried_on, resize_flow
from midway_hub.models.layers.modes import exact_gradients, need_gradients
from midway_hub.models.layers.windows import pad_to
from midway_hub.models.processing.validation import check_pair
from midway_hub.models.running.encoded_frame import Encode, EncodedFrame, Frames, MotionCache, as_frame
from midway_hub.models.running.flow import FlowEstimator, PreparedFrame, prepare_frame, shares_frames

if TYPE_CHECKING:
    from midway_hub.models.outputs import FlowOutput


class FlowStream:
    """Flow between consecutive frames that arrive one by one. `MidwayNetwork.flow_stream` returns it.

    It keeps one frame, and no encoder sees a frame twice. Its results have no gradients.
    """

    def __init__(self, estimator: FlowEstimator, *, warm_start: bool, encode: Encode | None = None) -> None:
        self._estimator = estimator
        self._warm_start = warm_start and estimator.head.warm_starts
        config = estimator.net.config
        provided = config.feature_info.dynamics_layers if config.dynamics else ()
        self._encode = encode if set(estimator.head.layers) <= set(provided) else None
        self._previous: EncodedFrame | None = None
        self._flow: Tensor | None = None
        self._windows: deque[PreparedFrame] = deque()  # of the previous frame, in the order of their use

    def push(self, frame: Frames, *, polished: bool = True) -> FlowOutput | None:
        """Take the next frame.

        Args:
            frame: (B, 3, H, W), normalised, or the result of `encode_frame`. A tensor is kept until the next call, and
                must not be modified before.
            polished: Whether to run the Lucas-Kanade steps that the head's `polish` setting asks for.

        Returns:
            The flow from the previous frame to this one; None for the first frame.

        Raises:
            ValueError: The frame is invalid, or its shape differs from the previous one's.
        """
        pixels = frame.pixels if isinstance(frame, EncodedFrame) else frame
        if isinstance(pixels, Tensor) and need_gradients(pixels):
            warn_user("A flow stream records no gradients. For flow as a loss, call net.flow or net.flow_of_clip.")
        with torch.no_grad():
            return self._push(frame, polished)

    def _push(self, frame: Frames, polished: bool = True) -> FlowOutput | None:
        """Do as `push`, and record gradients if the flow depends on a frame that needs them."""
        estimator = self._estimator
        source = self._previous
        target = as_frame(estimator.net, frame, "source" if source is None else "target", any_size=True)
        if self._encode is not None and isinstance(frame, Tensor):
            target = EncodedFrame(estimator.net, target.pixels, encode=self._encode)
        if source is None:
            self._previous = target
            return None

        check_pair(source.pixels, target.pixels)
        inputs = [each for each in (source.pixels, target.pixels, self._flow) if each is not None]
        with torch.set_grad_enabled(need_gradients(*inputs)), exact_gradients(*inputs):
            if estimator.window is not None and shares_frames(estimator.net):
                estimate = self._in_shared_windows(source, target)
            else:
                estimate = estimator.estimate(source, target, self._initial(source, target))
            output = estimator.output(source, target, estimate, polished)

        self._previous = target
        self._flow = output.flow if self._warm_start else None
        return output

    def _initial(self, source: EncodedFrame, target: EncodedFrame) -> Tensor | None:
        """Extrapolate the previous flow to this pair, at the size that is matched, where it beats zero flow."""
        if self._flow is None:
            return None
        first = self._estimator.prepared(source, "student")
        second = self._estimator.prepared(target, "teacher")
        pixels = first.inputs.pixels
        flow = resize_flow(pad_to(self._flow, first.size), (pixels.shape[-2], pixels.shape[-1]))
        return best_explained(pixels, second.inputs.pixels, carried_on(flow))

    def _in_shared_windows(self, source: EncodedFrame, target: EncodedFrame) -> Tensor:
        """Estimate in windows; those of the target are kept as the next pair's source."""
        net = self._estimator.net
        previous = self._windows
        self._windows = deque()  # nothing stale remains if this pair fails
        current: deque[PreparedFrame] = deque()

        def predict(source: Tensor, target: Tensor) -> Tensor:
            first = previous.popleft() if previous else prepare_frame(net, EncodedFrame(net, source), "student")
            second = prepare_frame(net, EncodedFrame(net, target), "teacher")
            current.append(replace(second, motion=MotionCache()))  # without this pair's motion, which is large
            return self._estimator.last_estimate(first, second)

        estimate = self._estimator.in_windows(predict, source, target)
        self._windows = current
        return estimate
