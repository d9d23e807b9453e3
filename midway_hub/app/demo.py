"""`midway-hub demo`: a static page with a clip's segmentation, optical flow, tracks, correspondence and features."""

import logging
import shlex
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
from markupsafe import Markup
from PIL import Image

import midway_hub as mh
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.app import figures, overview, pages
from midway_hub.app.clips import VideoClip, open_sample
from midway_hub.inference.loading import get_model
from midway_hub.media.drawing import scale_bar, strip
from midway_hub.media.files import no_empty_folder
from midway_hub.media.samples import sample_clip as sample_clip  # earlier releases documented it here
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import FLOW_MODEL, get_entry, list_models

OVERVIEW = overview.VIDEO_NAME
MAX_FEATURE_FRAMES = 100

logger = logging.getLogger("midway_hub")

_SECTION = """
<p>{{ caption }}</p>
{% if scale %}<p><img src="{{ scale }}" alt="{{ scale_says }}"></p>{% endif %}
{% for name in names %}<figure>{% if name.endswith(".mp4") %}
<video src="{{ name }}" autoplay loop muted playsinline controls aria-label="{{ title }}"></video>
{% else %}<img src="{{ name }}" alt="{{ title }}, {{ loop.index }} of {{ names | length }}">{% endif %}</figure>
{% endfor %}
"""
_TOP = """
<h1>{{ title }}</h1><p class="soft">Model: {{ model }}</p>
{% for warning in warnings %}<p class="warning" role="note">{{ warning }}</p>{% endfor %}
"""


def run_demo(
    video: Path | None = None,
    *,
    out: Path,
    model: str | None = None,
    device: str | None = None,
    offline: bool = False,
    frames: int = 6,
    draws: int = figures.DRAWS,
    progress: Progress = no_progress,
    loaded: Callable[[str], None] = lambda name: None,
    warn: Callable[[str], None] = logger.warning,
) -> Path:
    """Run a network on a clip, and write a page that shows the results.

    The page opens with segmentation, flow and tracks side by side, which are also left as `overview.mp4` and
    `overview.gif`.

    Args:
        video: A video, a folder of frames or a multi-page TIFF; default: the sample clip.
        out: Folder for the page, its videos and its images.
        model: The checkpoint. Default: `midway_dinov2_v2`; without its encoder, `midway_pico_flow_v2`.
        device: Where it runs.
        offline: Use cached weights only.
        frames: Number of frames whose features are shown, from 2 to 100.
        draws: Random perturbations per patch whose correspondence is shown.
        progress: Called with the name of each step and how much of it is done.
        loaded: Called with the name of the model that runs.
        warn: Called with a message if that is the offline fallback.

    Returns:
        The path of `index.html`.

    Raises:
        ValueError: `frames` is out of range, or the clip has fewer than two frames.
    """
    if frames < 2:
        raise ValueError(f"frames must be at least 2, got {frames}")
    if frames > MAX_FEATURE_FRAMES:
        raise ValueError(f"frames must be at most {MAX_FEATURE_FRAMES}, got {frames}")

    with no_empty_folder(out):
        started = time.perf_counter()
        out.mkdir(parents=True, exist_ok=True)
        clip = open_sample() if video is None else VideoClip(video, video.name)

        warnings: list[str] = []
        net, name = get_model(model, device, offline=offline, fallback=FLOW_MODEL, warn=warnings.append, keep=False)
        for message in warnings:
            warn(message)
        loaded(name)
        if name in list_models() and not get_entry(name).trained:
            warnings.append("This model is untrained: its weights are random, so its results are meaningless.")

        if video is not None:
            figures.choose_moment(net, clip)
        sections = _Sections(net, name, clip, out, draws, progress).all(frames)
        command = ["midway-hub", "demo", *([] if video is None else [video.name]), "--model", name]
        sections["Details"] = _details(net, name, clip, shlex.join(command), time.perf_counter() - started)

        title = f"Midway Network on {clip.name}"
        top = pages.html(_TOP, title=title, model=name, warnings=warnings)
        page = out / "index.html"
        page.write_text(pages.page(title, top, sections, made="by midway-hub demo"), encoding="utf-8")
        return page


def _details(net: MidwayNetwork, model: str, clip: VideoClip, command: str, seconds: float) -> Markup:
    millions = sum(parameter.numel() for parameter in net.parameters()) / 1e6
    digests = {} if net.load_report is None else net.load_report.sha256
    width, height = clip.own_size
    rows = [
        ("model", f"{model} ({millions:.1f} M parameters)"),
        ("weights", [f"{file} sha256 {digest}" for file, digest in digests.items()]),
        ("video", f"{clip.name}, {width}×{height}, {len(clip)} frames, {clip.times[-1]:.2f} s{clip.remark}"),
        ("run time", f"{seconds:.1f} s on {net.device}"),
        ("command", command),
    ]
    return pages.table(("item", "value"), rows)


class _Sections:
    """Computes the sections of the page and writes their files."""

    def __init__(
        self, net: MidwayNetwork, model: str, clip: VideoClip, out: Path, draws: int, progress: Progress
    ) -> None:
        self.net, self.model, self.clip, self.out, self.draws, self.progress = net, model, clip, out, draws, progress
        self.numbers = figures.film_numbers(clip, clip.source, clip.gap)

    def all(self, frames: int) -> dict[str, Markup]:
        """Return those that the network has the parts for."""
        sections = {}
        if overview.has_overview(self.net):
            predictions = overview.predict(self.net, self.clip, self.numbers, self.progress)
            video, _ = overview.write_overview(predictions, self.out, model=self.model)
            sections["Overview"] = self._section("Overview", overview.describe(predictions), [video.name])
            if predictions.segmentation is not None:
                sections["Segmentation"] = self.segmentation(predictions.segmentation)
            if predictions.flow is not None:
                sections["Optical flow"] = self.flow(predictions.flow, predictions.frames)
            if predictions.tracks is not None:
                sections["Point tracks"] = self.tracks(predictions.tracks)
        if self.net.config.dynamics:
            sections["Correspondence"] = self.correspondence()
        sections["Features"] = self.features(frames)
        return sections

    def _section(self, title: str, caption: str, names: list[str], scale: str = "", scale_says: str = "") -> Markup:
        return pages.html(_SECTION, title=title, caption=caption, names=names, scale=scale, scale_says=scale_says)

    def _save(self, image: Image.Image, name: str) -> str:
        image.save(self.out / name)
        return name

    def segmentation(self, result: mh.SegmentationResult) -> Markup:
        name = self._save(result.plot(), "segmentation.png")
        return self._section("Segmentation", f"The class of every pixel of frame {self.numbers[0]}.", [name])

    def flow(self, result: mh.FlowResult, frames: list[Image.Image]) -> Markup:
        images, words = figures.draw_flow(frames, result.flow, result.reliable)
        figures.write_film(self.out / "flow.mp4", images, self.clip, self.numbers)
        between = "consecutive frames" if self.numbers.step == 1 else f"frames that are {self.numbers.step} apart"
        caption = f"The motion of every pixel between {between}, as arrows and as colours. {words}"
        return self._section("Optical flow", caption, ["flow.mp4"])

    def tracks(self, result: mh.TrackResult) -> Markup:
        images = (np.asarray(result.plot(position)) for position in range(len(self.numbers)))
        figures.write_film(self.out / "tracks.mp4", images, self.clip, self.numbers)
        visible = result.visible[-1]
        caption = (
            f"Points visible after {len(self.numbers)} frames: {visible.sum()} of {len(visible)}. A faint cross marks "
            "a point that is hidden or lost."
        )
        return self._section("Point tracks", caption, ["tracks.mp4"])

    def correspondence(self) -> Markup:
        numbers = [self.clip.source, self.clip.source + self.clip.far]
        source, target = self.clip.frames(numbers)
        points = self.clip.queries or figures.corners(source, target, grid=(2, 2))
        rows, top = figures.correspondence(figures.Pair(self.net, [source, target], self.draws), points, self.progress)
        names = [self._save(strip(panels), f"correspondence_{number}.png") for number, panels in enumerate(rows)]
        seconds = self.clip.times[numbers[1]] - self.clip.times[numbers[0]]
        caption = (
            f"Where a patch is {seconds:.2f} s later. The heatmap shows how much the prediction for each patch of the "
            "later frame changes when the query patch is perturbed. A ring marks the peak; a faint heatmap means an "
            f"uncertain match. {figures.synthetic_note(self.model)}"
        )
        scale = self._save(scale_bar(f"{top:.2f}"), "scale.png")
        return self._section("Correspondence", caption, names, scale, f"colour scale from 0 to {top:.2f}")

    def features(self, count: int) -> Markup:
        rows = figures.features(self.net, self.clip, count, self.progress, source=self.clip.source, gap=self.clip.gap)
        names = [self._save(strip(panels), f"features_{number}.png") for number, panels in enumerate(rows)]
        caption = (
            "The first three principal components of the patch features as red, green and blue. All frames share one "
            f"PCA, so similar colours mean similar features. {figures.synthetic_note(self.model)}"
        )
        return self._section("Features", caption, names)
