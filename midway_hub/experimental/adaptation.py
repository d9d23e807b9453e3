"""Finetune a flow head on one video without ground truth, validated on held-out pairs of frames."""

import contextlib
import copy
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from midway_hub._utils.progress import Progress, no_progress
from midway_hub._utils.shared_paths import without_folders
from midway_hub.media.clip import Reading, VideoClip, as_pixels
from midway_hub.media.drawing import strip
from midway_hub.media.files import need_empty, need_folder, write_json
from midway_hub.media.flow import flow_picture
from midway_hub.media.video.depth import evenly_spaced
from midway_hub.models.layers.flow import occluded, resize_flow
from midway_hub.models.layers.flow_losses import census_distance, estimate_losses, photometric, smoothness
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import FLOW_MODEL
from midway_hub.visualization.flow import common_scale

RECORD = "adaptation.json"
PICTURE = "adaptation.png"
MIN_PAIRS = 6
MAX_PAIRS = 50
HELD_OUT = 5  # every fifth pair is held out
SHORT_SIDE = 384  # default upper limit, in pixels
CROP = (192, 256)  # height and width in pixels of what is trained on
EVALUATIONS = 10
GAMMA = 0.8


class NotBetterError(ValueError):
    """Adaptation did not lower the error on held-out pairs; nothing was written."""


@dataclass(frozen=True)
class Adaptation:
    """The result of `adapt_flow`."""

    out: str  # folder of the adapted network
    before: float  # photometric error on held-out pairs, of the initial weights
    after: float  # the same, of the best weights
    steps: int
    best_step: int  # the step of the best weights
    seconds: float  # training time
    pairs: int  # number of pairs for training
    held_back: int  # number of held-out pairs
    interrupted: bool  # whether it was stopped early

    @property
    def fell_by(self) -> float:
        return 1 - self.after / self.before


def adapt_flow(
    net: MidwayNetwork,
    video: str | Path,
    out: str | Path,
    *,
    minutes: float = 3.0,
    steps: int | None = None,
    every: int = 1,
    size: int | None = None,
    reader: str = "auto",
    stretch: bool = False,
    lr: float = 5e-5,
    smooth: float = 2.0,
    seed: int = 0,
    progress: Progress = no_progress,
) -> Adaptation:
    """Finetune the flow head on pairs of a video's frames by the photometric loss, and save it if that helps.

    Only the head is trained. Held-out pairs are compared where the initial network sees no occlusion, so that no
    network wins by predicting more of it. Ctrl+C stops early and keeps the best weights.
    Photometric error is not end-point error: check the picture in the folder.

    Args:
        net: A network with a flow head that reads pixels; it is not modified.
        video: A video file, or a folder of numbered frames.
        out: Folder, new or empty, for the weights, `adaptation.json`, and a picture of a held-out pair.
        minutes: Training time, without reading and evaluation.
        every: Frames from the first of a pair to the second.
        size: Short side in pixels of the input; default: the frames' own, at most 384.
        stretch: Map the clip's value range to [0, 1], for 16-bit frames that use a narrow one.

    Raises:
        NotBetterError: The error on held-out pairs did not fall.
        ValueError: The head reads tokens only, or the video has fewer than six pairs.
    """
    net.require_flow_head()
    if not net.flow_head.reads_pixels:
        kind = net.flow_head.config.kind
        raise ValueError(
            f"adaptation needs a flow head that uses pixels, but this checkpoint has a {kind!r} head; use {FLOW_MODEL}"
        )
    if (steps is None and not minutes > 0) or (steps is not None and steps < 1):
        raise ValueError(f"minutes must be positive and steps at least 1, got {minutes} and {steps}")
    if type(every) is not int or every < 1:
        raise ValueError(f"every must be an integer of at least 1, got {every!r}")
    folder = Path(out)
    need_empty(folder)
    need_folder(folder)
    pairs = _read_pairs(net, video, every, size, reader, stretch, progress)
    held = pairs[::HELD_OUT]
    trained = [pair for index, pair in enumerate(pairs) if index % HELD_OUT]
    run = _Run(copy.deepcopy(net), [pair.frames for pair in held], lr, smooth, seed)
    before = run.best[0]
    run.train([pair.frames for pair in trained], minutes, steps, progress)
    after, best_step, weights = run.best
    if best_step == 0:
        raise NotBetterError(
            f"after {run.step} steps, the photometric error on {len(held)} held-out pairs did not improve on "
            f"{before:.4f}, so nothing was saved. Increase --minutes, lower --lr, or use the original checkpoint"
        )
    run.net.flow_head.load_state_dict(weights)
    run.net.save_pretrained(folder)
    found = Adaptation(
        str(folder), before, after, run.step, best_step, run.seconds, len(trained), len(held), run.interrupted
    )
    report = net.load_report
    origin = {"from": report.source if report else "in memory", "sha256": dict(report.sha256) if report else {}}
    facts = {**asdict(found), "fell_by": round(found.fell_by, 4), "video": Path(video).name, **origin}
    write_json(folder / RECORD, without_folders(facts))
    _draw(net, run.net, held[len(held) // 2]).save(folder / PICTURE)
    return found


class _Pair(NamedTuple):
    frames: Tensor  # (2, 1, 3, H, W), model input
    times: tuple[float, float]  # in seconds


def _read_pairs(
    net: MidwayNetwork, video: str | Path, every: int, size: int | None, reader: str, stretch: bool, progress: Progress
) -> list[_Pair]:
    """Read at most 50 evenly spaced pairs."""
    multiple = net.flow_head.multiple
    with VideoClip.open(video, Reading(reader=reader, stretch=stretch)) as clip:
        count = len(clip.numbers) - every
        if count < MIN_PAIRS:
            raise ValueError(
                f"{video} has only {max(count, 0)} frame pairs at a stride of {every}; at least {MIN_PAIRS} are "
                "needed. Use a longer video or a smaller --every"
            )
        wanted = evenly_spaced(count, MAX_PAIRS)
        seen: dict[int, Tensor] = {}
        for index, frame in enumerate(clip):
            if index in wanted or index - every in wanted:
                side = min(SHORT_SIDE, *clip.size) if size is None else size
                processor = net.image_processor.with_short_side(side, multiple=1)
                pixels = processor([frame.pixels])["pixel_values"].to(net.device, net.dtype)
                height, width = (side // multiple * multiple for side in pixels.shape[-2:])
                if min(height, width) < 2 * multiple:
                    shown = "×".join(map(str, pixels.shape[-2:]))
                    raise ValueError(
                        f"frames of {shown} pixels are too small for adaptation; each side must be at least "
                        f"{2 * multiple} pixels"
                    )
                seen[index] = pixels[..., :height, :width]
                progress("reading", index + 1, len(clip.numbers))
    return [
        _Pair(torch.stack([seen[index], seen[index + every]]), (clip.times[index], clip.times[index + every]))
        for index in wanted
    ]


def _pixels(net: MidwayNetwork, frames: Tensor) -> tuple[Tensor, Tensor]:
    """Return a pair's model input as pixels (1, 3, H, W) in [0, 1]."""
    source, target = net.image_processor.normalisation.undo(frames).float().clamp(0, 1)
    return source, target


class _Run:
    """Training on random crops of random pairs, with ten evaluations on the held-out ones."""

    def __init__(self, net: MidwayNetwork, held: Sequence[Tensor], lr: float, smooth: float, seed: int) -> None:
        self.net = net.eval()
        self._held = held
        self._smooth = smooth
        self._draw = np.random.default_rng(seed)
        with torch.no_grad():
            self._visible = [~net.flow(*pair, both=True, prefer_nearest=True).occluded for pair in held]  # type: ignore[operator]
        net.requires_grad_(False)
        net.flow_head.requires_grad_(True)
        self._optimizer = torch.optim.Adam(net.flow_head.parameters(), lr=lr)
        self._octaves = net.flow_head.octaves((held[0].shape[-2], held[0].shape[-1]))
        self.step = 0
        self.seconds = 0.0
        self.interrupted = False
        self.best: tuple[float, int, dict[str, Tensor]] = (0.0, 0, {})  # error, step, weights
        self._evaluate()

    @torch.no_grad()
    def _evaluate(self) -> None:
        """Measure the mean photometric error of the held-out pairs, and keep the best weights."""
        errors = [
            photometric(*_pixels(self.net, pair), self.net.flow(*pair, prefer_nearest=True).flow.float(), visible)
            for pair, visible in zip(self._held, self._visible, strict=True)
        ]
        error = float(torch.stack(errors).mean())
        if not self.step or error < self.best[0]:
            weights = {name: value.detach().clone() for name, value in self.net.flow_head.state_dict().items()}
            self.best = (error, self.step, weights)

    def train(self, pairs: Sequence[Tensor], minutes: float, steps: int | None, progress: Progress) -> None:
        """Train for a number of steps, or minutes, or until Ctrl+C."""
        started = time.monotonic()
        share = 0.0
        evaluated = 0
        try:
            while share < 1:
                share = min(1.0, (self.step + 1) / steps if steps else (time.monotonic() - started) / (60 * minutes))
                self._one_step(pairs[int(self._draw.integers(len(pairs)))])
                self.step += 1
                progress("adapting", round(1000 * share), 1000)
                if int(share * EVALUATIONS) > evaluated:
                    evaluated = int(share * EVALUATIONS)
                    self._evaluate()
        except KeyboardInterrupt:
            self.interrupted = True
            with contextlib.suppress(KeyboardInterrupt):  # pressed again: the best weights so far are kept
                self._evaluate()
        self.seconds = round(time.monotonic() - started, 1)

    def _one_step(self, pair: Tensor) -> None:
        if self._draw.random() < 0.5:
            pair = pair.flip(0)
        for axis, most in zip((-2, -1), CROP, strict=True):
            length = min(most, pair.shape[axis])
            pair = pair.narrow(axis, int(self._draw.integers(pair.shape[axis] - length + 1)), length)
        fine = self.net.flow_sequence(*pair, octaves=self._octaves)[0].fine
        flows = [resize_flow(estimate[:, :2], (pair.shape[-2], pair.shape[-1])) for estimate in fine]
        with torch.no_grad():
            back = self.net.flow_sequence(*pair.flip(0), octaves=self._octaves)[0].fine[-1]
            visible = ~occluded(flows[-1], back[:, :2])
        errors, changes = estimate_losses(*_pixels(self.net, pair), flows, visible, gamma=GAMMA)
        loss = errors + self._smooth * changes
        self._optimizer.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self.net.flow_head.parameters(), 1.0)
        if torch.isfinite(loss):
            self._optimizer.step()


@torch.no_grad()
def _draw(before: MidwayNetwork, after: MidwayNetwork, pair: _Pair) -> Image.Image:
    outputs = [net.flow(*pair.frames, prefer_nearest=True) for net in (before, after)]
    flows = [output.flow[0].movedim(0, -1).float().cpu().numpy() for output in outputs]
    largest = common_scale(flows)
    frames = [Image.fromarray(as_pixels(frame[0].cpu())) for frame in _pixels(before, pair.frames)]
    pictures = [*frames, *(flow_picture(flow, largest=largest) for flow in flows)]
    captions = [*(f"frame at {seconds:.2f} s" for seconds in pair.times), "flow before", "flow after"]
    return strip(list(zip(captions, pictures, strict=True)))


__all__ = ["PICTURE", "Adaptation", "NotBetterError", "adapt_flow", "census_distance", "photometric", "smoothness"]
