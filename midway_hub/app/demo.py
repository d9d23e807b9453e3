"""`midway-hub demo`: a page about a clip, with its optical flow, point tracks, correspondence and features."""

import time
from pathlib import Path

from markupsafe import Markup
from PIL import Image

from midway_hub.app import figures, pages
from midway_hub.app.clips import VideoClip
from midway_hub.apply.writing import Progress, no_progress
from midway_hub.media.drawing import scale_bar, strip
from midway_hub.media.files import no_empty_folder
from midway_hub.media.labels import are_of_worlds, class_legend
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import FLOW_MODEL, get_entry, list_models
from midway_hub.samples import sample_clip

MAX_FEATURE_FRAMES = 100

_SECTION = """
<p>{{ caption }}</p>
{% if scale %}<p><img src="{{ scale }}" alt="{{ scale_says }}"></p>{% endif %}
{% for name in names %}<figure>{% if name.endswith(".mp4") %}
<video src="{{ name }}" autoplay loop muted playsinline controls aria-label="{{ title }}"></video>
{% else %}<img src="{{ name }}" alt="{{ title }}, {{ loop.index }} of {{ names | length }}">{% endif %}</figure>
{% endfor %}
"""
_TOP = '<h1>{{ title }}</h1>{% if warning %}<p class="warning" role="note">{{ warning }}</p>{% endif %}'


def run_demo(
    video: Path | None = None,
    *,
    out: Path,
    model: str = FLOW_MODEL,
    device: str | None = None,
    frames: int = 6,
    draws: int = figures.DRAWS,
    progress: Progress = no_progress,
) -> Path:
    """Run a network on a clip, and write a page that shows the results.

    Args:
        video: A video, a folder of frames or a multi-page TIFF; default: the sample clip.
        out: Folder for the page, its videos and its images.
        model: The checkpoint.
        device: Where it runs.
        frames: Number of frames whose features are shown, from 2 to 100.
        draws: Random directions that perturb each patch whose correspondence is shown.
        progress: Called with the name of each step and how much of it is done.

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
        started, path = time.perf_counter(), video or sample_clip()
        out.mkdir(parents=True, exist_ok=True)
        net = MidwayNetwork.from_pretrained(model, device=device)
        clip = VideoClip(path, path.name)
        figures.choose_moment(net, clip)
        sections = _Sections(net, clip, out, draws, progress).all(model, frames)
        report = net.load_report
        count = sum(parameter.numel() for parameter in net.parameters()) / 1e6
        digests = ", ".join(f"{name} sha256 {digest}" for name, digest in report.sha256.items()) if report else ""
        width, height = clip.own_size
        facts = [
            ("model", f"{model} ({count:.1f} M parameters)"),
            ("weights", digests),
            ("video", f"{path.name}, {width}×{height}, {len(clip)} frames, {clip.times[-1]:.2f} s{clip.remark}"),
            ("computed on", f"{net.device} in {time.perf_counter() - started:.1f} s"),
            ("command", f"midway-hub demo {path.name} --model {model}"),
        ]
        sections["Details"] = pages.table(("what", "value"), facts)
        warning = None
        if model in list_models() and not get_entry(model).trained:
            warning = "These weights are untrained random numbers: the page shows that everything runs, no more."
        title = f"{path.name}: what is there, and how it moves"
        top = pages.html(_TOP, title=title, warning=warning)
        page = out / "index.html"
        page.write_text(pages.page(title, top, sections, made="by midway-hub demo"), encoding="utf-8")
        return page


class _Sections:
    """Computes the sections of the page and writes their files."""

    def __init__(self, net: MidwayNetwork, clip: VideoClip, out: Path, draws: int, progress: Progress) -> None:
        self.net, self.clip, self.out, self.draws, self.progress = net, clip, out, draws, progress
        self.numbers = figures.film_numbers(clip, clip.source, clip.gap)
        self.target = clip.source + clip.far

    def all(self, model: str, frames: int) -> dict[str, Markup]:
        """Return those that the network has the parts for."""
        found = {"Optical flow": self.flow()} if self.net.has_flow_head else {}
        found["Point tracks"] = self.tracks()
        if self.net.config.dynamics:
            found["Correspondence"] = self.correspondence(*figures.for_correspondence(model, self.net))
        found["Features"] = self.features(frames)
        head = self.net.segmentation_head.config if self.net.has_segmentation_head else None
        if head is not None and not are_of_worlds(head.classes):
            found["Segmentation"] = self.segmentation()
        return found

    def _section(self, title: str, caption: str, names: list[str], scale: str = "", scale_says: str = "") -> Markup:
        return pages.html(_SECTION, title=title, caption=caption, names=names, scale=scale, scale_says=scale_says)

    def _save(self, image: Image.Image, name: str) -> str:
        image.save(self.out / name)
        return name

    def flow(self) -> Markup:
        frames = [figures.reduced(frame) for frame in self.clip.frames(self.numbers)]
        pictures, words = figures.flow_pictures(self.net, frames, progress=self.progress)
        figures.write_film(self.out / "flow.mp4", pictures, self.clip, self.numbers)
        between = "neighbouring frames" if self.clip.gap == 1 else f"frames {self.clip.gap} apart"
        caption = f"Displacement of every pixel between {between}: arrows over the frame, and as colours. {words}"
        return self._section("Optical flow", caption, ["flow.mp4"])

    def tracks(self) -> Markup:
        points = figures.corners(*self.clip.frames([self.clip.source, self.target]))
        out = self.out / "tracks.mp4"
        caption = figures.track_film(self.net, self.clip, self.numbers, points, out, progress=self.progress)
        return self._section("Point tracks", f"{caption} A faint cross marks a lost point.", ["tracks.mp4"])

    def correspondence(self, model: str, net: MidwayNetwork) -> Markup:
        source, target = self.clip.frames([self.clip.source, self.target])
        points = figures.corners(source, target, grid=(2, 2))
        rows, top = figures.correspondence(figures.Pair(net, [source, target], self.draws), points, self.progress)
        names = [self._save(strip(panels), f"correspondence_{number}.png") for number, panels in enumerate(rows)]
        apart = self.clip.times[self.target] - self.clip.times[self.clip.source]
        caption = (
            f"Where patches of one frame are {apart:.2f} s later: how strongly the prediction of every target patch "
            f"responds when the query patch is perturbed. A ring marks the peak; faint means uncertain. By {model}."
        )
        scale = self._save(scale_bar(f"{top:.2f}"), "scale.png")
        return self._section("Correspondence", caption, names, scale, f"colour scale from 0 to {top:.2f}")

    def features(self, count: int) -> Markup:
        rows = figures.features(self.net, self.clip, count, self.progress)
        names = [self._save(strip(panels), f"features_{number}.png") for number, panels in enumerate(rows)]
        caption = (
            "The first three principal components of the patch features as red, green and blue, in one basis for all "
            "frames: the same colour means a similar feature."
        )
        return self._section("Features", caption, names)

    def segmentation(self) -> Markup:
        panels, colours = figures.classes(self.net, *self.clip.frames([self.clip.source]), progress=self.progress)
        legend = self._save(class_legend([*colours], [*colours.values()], range(len(colours))), "legend.png")
        names = [self._save(strip(panels), "classes.png")]
        return self._section("Segmentation", "The class of every pixel.", names, legend, ", ".join(colours))
