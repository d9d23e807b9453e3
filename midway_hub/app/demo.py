"""`midway-hub demo`: a static page with a clip's segmentation, flow, tracks, latents, correspondence and features."""

import shlex
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from markupsafe import Markup
from PIL import Image

import midway_hub as mh
from midway_hub._utils.files.atomic import no_empty_folder, whole_file, write_text
from midway_hub._utils.files.backups import Backup
from midway_hub._utils.files.shared_paths import stored_name
from midway_hub._utils.progress import Progress, no_progress
from midway_hub._utils.threads import OrderedPool
from midway_hub._utils.warnings import log_warnings_once
from midway_hub.app import capabilities, excerpts, figures, overview, pages
from midway_hub.app.clips import SampleClip, VideoClip
from midway_hub.app.session import Model
from midway_hub.media.drawing import strip
from midway_hub.media.own_outputs import DEMO_FILES, DEMO_PAGE, has_demo
from midway_hub.media.samples import sample_clip
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import DEFAULT_CHECKPOINT

MAX_FEATURE_FRAMES = 100


@dataclass(frozen=True)
class Example:
    """One result on the page: the name of its image file, and the line of Python that computes it."""

    title: str
    image: str
    caption: str
    code: str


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
) -> Path:
    """Run a network on a clip, and write a page that shows the results.

    The page opens with segmentation, flow and tracks side by side, which are also left as `overview.mp4` and
    `overview.gif`. Each result then has one image, beside the line of Python that computes it.

    Args:
        video: A video, a folder of frames or a multi-page TIFF; default: the sample clip.
        out: Folder for the page, its videos and its images.
        model: The checkpoint. Default: `midway_dinov2_v3`; without its encoder, the default model of flow.
        device: Where it runs.
        offline: Use cached weights only.
        frames: Number of frames whose features are written as `features_N.png`, from 2 to 100.
        draws: Random perturbations per patch whose correspondence is shown.
        progress: Called with the name of each step and how much of it is done.
        loaded: Called with the name of the model that runs.

    Returns:
        The path of `index.html`.

    Raises:
        ValueError: `frames` is out of range, or the clip has fewer than two frames.
    """
    if frames < 2:
        raise ValueError(f"frames must be at least 2, got {frames}")
    if frames > MAX_FEATURE_FRAMES:
        raise ValueError(f"frames must be at most {MAX_FEATURE_FRAMES}, got {frames}")

    with no_empty_folder(out), Backup(out) as backup, log_warnings_once():
        started = time.perf_counter()
        out.mkdir(parents=True, exist_ok=True)
        clip = SampleClip(sample_clip()) if video is None else VideoClip(video, video.name)

        chosen = Model.load(model, device, offline=offline)
        net, name = chosen.net, chosen.name
        loaded(name)

        if video is not None:
            clip.moment = excerpts.choose_moment(net, clip)
        is_rerun = has_demo(out)
        for file in [file for file in out.iterdir() if DEMO_FILES.fullmatch(file.name)]:
            if video is not None and file.resolve() == video.resolve():
                raise ValueError(f"the demo would overwrite its input {video}; choose another folder")
            if not is_rerun:
                backup.move(file)
        results = _Results(net, name, clip, out, draws, progress)
        results.compute(frames)

        page = out / DEMO_PAGE
        text = pages.render(
            "demo.html",
            title=f"Midway Network on {clip.name}",
            sentence=f"One network sees what is in {clip.name} and how it moves.",
            warnings=[chosen.warning] if chosen.warning else [],
            videos=[file for file in (overview.VIDEO_NAME, "tracks.mp4") if file in results.files],
            model=name,
            is_default=name == DEFAULT_CHECKPOINT,
            description=results.description,
            setup=_setup(name, video),
            examples=results.examples,
            details=_details(net, name, clip, time.perf_counter() - started),
            files=results.files,
            command=shlex.join(["midway-hub", "demo", "your_video.mp4", *([] if model is None else ["--model", name])]),
        )
        write_text(page, text)
        return page


def _setup(model: str, video: Path | None) -> str:
    """Return the lines of Python that the examples start from. Their paths are relative to the working directory."""
    model = stored_name(model, Path())
    clip = "mh.sample_clip()" if video is None else repr(stored_name(str(video), Path()))
    return f"import midway_hub as mh\nclip, net = {clip}, mh.MidwayNetwork.from_pretrained({str(model)!r})"


def _details(net: MidwayNetwork, model: str, clip: VideoClip, seconds: float) -> Markup:
    millions = sum(parameter.numel() for parameter in net.parameters()) / 1e6
    digests = {} if net.load_report is None else net.load_report.sha256
    width, height = clip.original_size
    rows = [
        ("model", f"{model} ({millions:.1f} M parameters)"),
        ("weights", [f"{file} sha256 {digest}" for file, digest in digests.items()]),
        ("video", f"{clip.name}, {width}×{height}, {len(clip)} frames, {clip.times[-1]:.2f} s{clip.remark}"),
        ("run time", f"{seconds:.1f} s on {net.device}"),
    ]
    return pages.table(("item", "value"), rows)


class _Results:
    """Computes the results that a network has the parts for, and writes their files.

    Attributes:
        examples: What the page shows.
        files: The names of all files that were written.
        description: Sentences on the opening video.
    """

    def __init__(
        self, net: MidwayNetwork, model: str, clip: VideoClip, out: Path, draws: int, progress: Progress
    ) -> None:
        self.net = net
        self.model = model
        self.clip = clip
        self.out = out
        self.draws = draws
        self.progress = progress
        self.numbers = excerpts.frame_numbers(clip, clip.moment.source, clip.moment.gap, excerpts.PAIRS)
        self.examples: list[Example] = []
        self.files: list[str] = []
        self.description = ""

    def compute(self, feature_frames: int) -> None:
        if overview.has_overview(self.net):
            predictions = overview.predict(self.net, self.clip, self.numbers, self.progress)
            self.description = overview.describe(predictions)
            with OrderedPool[Sequence[Path]]("overview", threads=1) as pool:  # a GIF takes seconds, on one core
                pool.submit(lambda: overview.write_overview(predictions, self.out, model=self.model))
                if predictions.segmentation is not None:
                    self._segmentation(len(predictions.segmentation.names))
                if predictions.flow is not None:
                    self._flow(predictions.flow)
                if predictions.tracks is not None:
                    self._tracks(predictions.tracks, predictions.frames)
                self.files += [path.name for paths in pool.remaining() for path in paths]

        if self.net.config.dynamics:
            moment = self.clip.moment
            numbers = range(moment.source, moment.source + moment.target_gap + 1, moment.target_gap)
            self._latents(numbers)
            self._correspondence(numbers)
        self._features(feature_frames)

    def _save(self, image: Image.Image, name: str) -> str:
        with whole_file(self.out / name) as partial:
            image.save(partial, "PNG", compress_level=1)  # much faster than the default, and hardly larger
        self.files.append(name)
        return name

    def _add_example(self, title: str, file: str, caption: str, task: str, **options: Any) -> Any:
        """Call a task on the clip, show its plot beside that very call, and return the result.

        Options that are None are left out.
        """
        options["stretch"] = self.clip.stretched or None
        options = {name: value for name, value in options.items() if value is not None}
        result = getattr(mh, task)(self.clip.path, **options, model=self.net, progress=False)
        arguments = "".join(f"{name}={value!r}, " for name, value in options.items())
        code = f"mh.{task}(clip, {arguments}model=net).plot()"
        self.examples.append(Example(title, self._save(result.plot(), file), caption, code))
        return result

    def _segmentation(self, count: int) -> None:
        caption = f"Every pixel of frame {self.numbers[0]} gets one of {count} classes."
        options = {"classes": capabilities.finest_classes(self.net), **_slice(self.numbers[:1])}
        self._add_example("Segmentation", "segmentation.png", caption, "segment", **options)

    def _flow(self, result: mh.FlowResult) -> None:
        images, _ = figures.draw_flow(result)
        figures.write_result_video(self.out / "flow.mp4", images, self.clip, self.numbers)
        self.files.append("flow.mp4")

        caption = (
            f"The motion of every pixel from frame {self.numbers[0]} to frame {self.numbers[1]}. Hue shows the "
            f"direction, and saturation the speed. {figures.unreliable_note(result.reliable[:1])}"
        )
        size = excerpts.PREVIEW_SIDE if min(self.clip.original_size) > excerpts.PREVIEW_SIDE else None
        self._add_example("Optical flow", "flow.png", caption, "flow", **_slice(self.numbers[:2]), size=size)

    def _tracks(self, result: mh.TrackResult, frames: list[Image.Image]) -> None:
        figures.write_result_video(
            self.out / "tracks.mp4", map(result.plot, range(len(result))), self.clip, self.numbers
        )
        self.files.append("tracks.mp4")

        # Halfway through the shot, a fast subject is usually still in view.
        numbers = self.numbers[: len(self.numbers) // 2 + 1]
        caption = f"Points of frame {numbers[0]}, followed to frame {numbers[-1]}. A faint cross marks a hidden point."
        points = overview.query_points(self.net, frames, self.clip.original_size)
        query = {"grid": points} if isinstance(points, int) else {"points": _rounded(points)}
        size = min(overview.TRACKING_SIDE, *frames[0].size)
        self._add_example("Point tracks", "tracks.png", caption, "track", **query, **_slice(numbers), size=size)

    def _latents(self, numbers: range) -> None:
        if self.net.config.has_warp_dynamics:
            caption = f"How the network encodes the motion from frame {numbers[0]} to frame {numbers[1]}. "
            caption += figures.GRID_CAPTION
        elif len(self.numbers) > 2:
            numbers = self.numbers
            caption = f"{figures.PATH_CAPTION} {capabilities.synthetic_note(self.model)}"
        else:
            return
        options = {**_slice(numbers), "size": figures.INPUT_SIDE}
        self._add_example("Motion latents", "latents.png", caption, "motion", **options)

    def _correspondence(self, numbers: range) -> None:
        places = self.clip.moment.queries or excerpts.corners(*self.clip.frames(numbers), columns=2, rows=2)
        caption = (
            f"Frames {numbers[0]} and {numbers[1]}, one over the other. Each box is a small part of the first frame. "
            "Its ring marks where the network expects that part in the second. "
            f"{capabilities.synthetic_note(self.model)}"
        )
        points = _rounded(excerpts.to_pixels(places, self.clip.original_size))
        draws = None if self.net.config.has_warp_dynamics else self.draws  # their response is exact
        options = {"at": points, "pair": tuple(numbers), "size": figures.INPUT_SIDE, "draws": draws}
        options["level"] = "all" if len(self.net.config.levels) > 1 else None
        result = self._add_example("Correspondence", "correspondence.png", caption, "perturb", **options)
        for number, query in enumerate(result._queries):
            self._save(replace(result, _queries=(query,)).plot(heatmaps=True), f"correspondence_{number}.png")

    def _features(self, count: int) -> None:
        part = excerpts.frame_numbers(
            self.clip, self.clip.moment.source, self.clip.moment.gap, max(excerpts.PAIRS, count - 1)
        )
        rows = figures.features(self.net, self.clip, part, count, self.progress)
        for number, panels in enumerate(rows):
            self._save(strip(panels), f"features_{number}.png")

        caption = (
            f"Parts of frame {self.numbers[0]} that look alike to the network have similar colours. "
            f"{capabilities.synthetic_note(self.model)}"
        )
        options = {**_slice(self.numbers[:1]), "size": figures.INPUT_SIDE}
        self._add_example("Patch features", "patches.png", caption, "features", **options)


def _slice(numbers: range) -> dict[str, Any]:
    """Return the keywords that select frames."""
    every = numbers.step if numbers.step > 1 and len(numbers) > 1 else None
    return {"start": int(numbers[0]), "end": int(numbers[-1]) + 1, "every": every}


def _rounded(points: np.ndarray) -> list[tuple[int, int]]:
    return [(round(x), round(y)) for x, y in points.tolist()]
