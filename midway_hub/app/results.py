"""The results that the web app's tabs show: each is HTML with its model, its files and its command."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image

import midway_hub as mh
from midway_hub._utils.progress import Progress
from midway_hub.app import capabilities, excerpts, figures, html
from midway_hub.app.clips import SHORT_SIDE, Clip, VideoClip
from midway_hub.app.commands import classes_text, clicks_text, points_text
from midway_hub.app.overview import describe, has_overview, predict, write_overview
from midway_hub.app.selection import ADD_PART
from midway_hub.app.session import Model, Session
from midway_hub.inference.core.latent_drawing import draw_latent_grids, plot_latent_path
from midway_hub.inference.correspondence.queries import query_panels
from midway_hub.inference.masks.boxes import ObjectFile
from midway_hub.inference.masks.soft_edges import cut_out
from midway_hub.media.clip import Frame, FrameOrigin
from midway_hub.media.drawing import stacked, strip
from midway_hub.media.labels import label_map, most_common
from midway_hub.media.video.writer import video_writer
from midway_hub.registry import recommended_for
from midway_hub.tracking.points.options import Method

# Choices of the flow tab and of the tracks tab.
HEAD = "flow head"
COARSE = "correspondence (coarse)"
DIS = "DIS (OpenCV)"
BY_FLOW = "optical flow"
BY_FEATURES = "feature similarity"
BY_DYNAMICS = "dynamics (as in the paper)"
METHODS: dict[str, Method] = {BY_FLOW: "flow", BY_FEATURES: "similarity", BY_DYNAMICS: "dynamics"}
TRACKED_BY = {"flow": BY_FLOW, "similarity": BY_FEATURES, "dynamics": "the dynamics"}

# Choices of the segmentation tab.
ALL_CLASSES = "all classes"
GROUPS = "groups of classes"

LENGTH = excerpts.PAIRS + 1  # frames that a result covers at first
SEGMENTATION_SIDE = 384  # maximum short side in pixels of the network's input
MAX_CLASSES = 20  # in the legend
OBJECT_FILES = {"Boxes": "boxes.csv", "Boxes (MOT)": "mot.txt", "Masks (COCO)": "coco.json"}


def overview(session: Session, progress: Progress, length: float = LENGTH) -> str:
    """Show segmentation, optical flow and tracks side by side, for `length` frames."""
    settings, model = session.snapshot()
    clip = settings.clip
    numbers = settings.numbers(length)
    if not has_overview(model.net):
        raise ValueError(f"{model.name} is only an encoder. Open the Features tab, or choose another model below.")

    with session.uploads.result_folder("overview") as folder:
        predictions = predict(model.net, clip, numbers, progress)
        video, gif = write_overview(predictions, folder, model=model.name)
    player = html.video(video, "Segmentation, optical flow and point tracks side by side", plays=True)
    lines = []
    if predictions.segmentation is not None:
        lines += settings.command("segment", classes=classes_text(capabilities.finest_classes(model.net)))
    if predictions.flow is not None:
        lines += settings.command("flow")
    if predictions.tracks is not None:
        lines += settings.command("track")
    return _result(
        model.name, describe(predictions), player, {"Video": video, "Animation": gif}, lines, settings.purpose
    )


def flow(session: Session, progress: Progress, estimator: str, occlusion: bool, length: float = LENGTH) -> str:
    """Show optical flow as a video, or as an image if there is only one pair of frames."""
    settings, model = session.snapshot()
    clip = settings.clip
    numbers = settings.numbers(2 if estimator == COARSE else length)
    if estimator == HEAD and not capabilities.has_flow(model.net):
        raise ValueError(f"{model.name} has no flow head. Choose {' or '.join(recommended_for('flow'))}.")

    with session.uploads.result_folder("flow") as folder:
        frames = excerpts.excerpt(clip, numbers)
        if estimator == COARSE:
            result = figures.flow_from_heatmaps(model.net, frames, progress)
        else:
            used = model.net if estimator == HEAD else "dis"
            result = mh.flow(frames, model=used, bidirectional=occlusion, progress=progress)
        images, words = figures.draw_flow(result)
        words = f"{excerpts.describe_frames(numbers)} {_reduction(clip, frames.size)}{words}"

        if len(images) == 1:
            image = Image.fromarray(images[0])
            body = html.grid([("The start frame, and its flow to the next frame", image)])
            files = {"Image": _save(image, folder / "flow.png")}
        else:
            video = folder / "flow.mp4"
            figures.write_result_video(video, images, clip, numbers)
            body = html.video(video, words, plays=True)
            files = {"Video": video}
        files[f"Flow array {result.flow.shape}"] = result.save(folder / "flow.npy")
    if estimator == COARSE:
        patch_size = model.net.config.patch_size * min(frames.size) / figures.INPUT_SIDE
        words += f" Each patch of {patch_size:.0f} pixels has one vector. No command computes this for a whole clip."
        return _result(model.name, words, body, files, [], settings.purpose)
    lines = replace(settings, model="dis" if estimator == DIS else model.name).command("flow", bidirectional=occlusion)
    return _result(DIS if estimator == DIS else model.name, words, body, files, lines, settings.purpose)


def tracks(session: Session, progress: Progress, method: str | None, length: float) -> str:
    """Show the tracks of the points that the user clicked, or else of some that are chosen automatically."""
    with session.lock:
        settings, model = session.snapshot()
        points = list(session.points.current)
    clip = settings.clip
    numbers = settings.numbers(length)

    with session.uploads.result_folder("tracks") as folder:
        video = folder / "tracks.mp4"
        table = folder / "tracks.csv"
        if not points and numbers.start == clip.moment.source:
            points = list(clip.moment.queries)
        points = points or excerpts.corners(*clip.frames(numbers[:2]))
        chosen = METHODS.get(method or "")
        frames = excerpts.excerpt(clip, numbers)
        size = frames.size[::-1]
        result = mh.track(frames, excerpts.to_pixels(points, size), model=model.net, method=chosen, progress=progress)
        figures.write_result_video(video, map(result.plot, range(len(result))), clip, numbers)
        scale = np.divide(clip.original_size, size, dtype=np.float32)
        replace(result, tracks=(result.tracks + 0.5) * scale - 0.5).save(table)  # in pixels of the original clip

    used = TRACKED_BY[result._about["options"]["method"]]
    words = f"Tracked by {used} over {len(result)} frames. {excerpts.describe_frames(numbers)} "
    words += f"Points visible at the end: {result.visible[-1].sum()} of {len(points)}. "
    words += f"{_reduction(clip, frames.size)}The coordinates are in pixels of the clip."
    lines = settings.command("track", points=points_text(clip, points) or None, method=chosen)
    files = {"Video": video, "Coordinates": table}
    return _result(model.name, words, html.video(video, words, plays=True), files, lines, settings.purpose)


def objects(session: Session, progress: Progress, length: float) -> str:
    """Follow the objects that the user selected. All files but the video have the clip's original size."""
    with session.lock:
        settings, model = session.snapshot()
        selected = session.objects
    clip = settings.clip
    numbers = settings.numbers(length)
    if not selected:
        return html.note("Click an object in the start frame.")
    tracker = mh.ObjectTracker(model.net)
    for each in selected:
        tracker.add(mask=each.mask)
    last_visible = dict.fromkeys(tracker.ids, numbers[0])

    with session.uploads.result_folder("objects") as folder:
        files = {title: folder / name for title, name in OBJECT_FILES.items()}
        writers = [*map(ObjectFile, files.values())]

        def images(add_cutout: Callable[[np.ndarray], None]) -> Iterator[np.ndarray]:
            for done, (number, frame) in enumerate(zip(numbers, clip.originals(numbers), strict=True)):
                progress("objects", done, len(numbers))
                result = tracker.step(frame)
                last_visible.update(dict.fromkeys(compress(result.ids, result.visible), number))
                add_cutout(cut_out(result.frame, np.not_equal(result.labels, 0), result._frame_uncertainty))
                original = Frame(FrameOrigin(None, number, round(clip.times[number], 6)), result.frame)
                for writer in writers:
                    writer.add(original, np.asarray(result.labels), result.ids, result.names, result._frame_uncertainty)
                yield np.asarray(excerpts.reduced(result.plot()))

        video = folder / "objects.mp4"
        cutout = folder / "cutout.webm"
        times = clip.times_of(numbers)
        fps = len(numbers) / (times[-1] - times[0])
        with video_writer(
            cutout, fps=fps, shown_at=times, pixel_aspect=clip.pixel_aspect, transparent=True, sound=clip.sound(numbers)
        ) as add:
            figures.write_result_video(video, images(add), clip, numbers)
        for writer in writers:
            writer.write()
    lost = {object_id: number for object_id, number in last_visible.items() if number != numbers[-1]}
    words = f"Objects visible at the end of {len(numbers)} frames: {len(selected) - len(lost)} of {len(selected)}. "
    words += f"{excerpts.describe_frames(numbers)} "
    words += "The cut-out, boxes and masks have the clip's size, {}×{}. ".format(*clip.original_size)
    words += capabilities.synthetic_note(model.name)
    lines = settings.command("propagate", points=[clicks_text(each.prompt) for each in selected], cutout=True)
    files = {"Video": video, "Cut-out": cutout, **files}
    body = _lost_note(lost) + html.video(video, words, plays=True)
    return _result(model.name, words, body, files, lines, settings.purpose)


def _lost_note(lost: dict[int, int]) -> str:
    """Return a warning on the objects that are missing at the end, given the last frame in which each is visible."""
    if not lost:
        return ""
    which = " ".join(f"Object {object_id} was lost after frame {number}." for object_id, number in lost.items())
    return html.note(
        f"{which} Unless it is hidden or has left, the click may have selected only a small part of it. Choose "
        f"that object and “{ADD_PART}”, and click on the rest. Or put a box around it: --box X0,Y0,X1,Y1 in place of "
        "--points in the command below.",
        "warn",
    )


def motion(session: Session, progress: Progress, length: float) -> str:
    """Show the motion latents over their frames if they lie on a grid, and their path over time."""
    settings, model = session.snapshot()
    clip = settings.clip
    numbers = settings.numbers(length)

    with session.uploads.result_folder("latents") as folder:
        frames = excerpts.excerpt(clip, numbers)
        values = mh.motion(frames, model=model.net, size=figures.INPUT_SIDE, progress=progress)
        parts = []
        files = {}
        if model.net.config.has_warp_dynamics:
            sources = [Image.fromarray(frame.rgb) for frame in frames]
            images = draw_latent_grids(sources, torch.tensor(values), model.net.patch_size / figures.INPUT_SIDE)
            if len(images) == 1:
                parts.append(html.grid([(figures.GRID_CAPTION, images[0])]))
            else:
                files["Video"] = folder / "latents.mp4"
                figures.write_result_video(files["Video"], images, clip, numbers)
                player = html.video(files["Video"], "Motion latents", plays=True)
                parts.append(html.status(figures.GRID_CAPTION) + player)
        if len(values) > 1:
            plot = plot_latent_path(np.asarray(values), values.origins, model.net.config.levels[-1])
            files["Plot"] = _save(plot, folder / "trajectories.png")
            parts.append(html.status(figures.PATH_CAPTION) + html.grid([("The latents over time", plot)]))
        files[f"Latents {values.shape}"] = values.save(folder / "latents.npy")

    body = html.side_by_side(parts or [html.note("A plot of these latents needs at least three frames.")])
    words = f"{excerpts.describe_frames(numbers)} {capabilities.synthetic_note(model.name)}"
    lines = [line for name in ("motion", "trajectories") for line in settings.command(name, size=figures.INPUT_SIDE)]
    return _result(model.name, words, body, files, lines, settings.purpose)


def correspondence(session: Session, progress: Progress) -> str:
    """Show where the selected patch is in a later frame, at one level and in pixels of the original clip."""
    with session.lock:
        settings, model = session.snapshot()
        place = session.place
        target = session.target
        level = session.level

    with session.uploads.result_folder("correspondence") as folder:
        frames = excerpts.excerpt(settings.clip, [settings.start, target], reduce=False)
        point = excerpts.to_pixels([place], settings.clip.original_size).round()
        options: dict[str, Any] = {"size": figures.INPUT_SIDE, "level": level, "draws": figures.DRAWS}
        result = mh.perturb(
            frames, pair=(settings.start, target), at=point, model=model.net, progress=progress, **options
        )

        # Displacements start at the centre of the patch, so that is the query.
        x, y = (round(value) for value in (result.peaks[0] - result.displacement[0]).tolist())
        query = replace(result._queries[0], at=(x, y))
        files = {"Image": replace(result, _queries=(query,)).save(folder / "correspondence.png", heatmaps=True)}

    (answer,) = query.answers
    right, down = map(round, answer.displacement)
    caption = (
        f"Frame {target}, level {level}: it moved {right:+d}, {down:+d} px, to {x + right}, {y + down} (ring), "
        f"rounded to patches of {query.patch_size:.0f} pixels; confidence {answer.confidence:.2f}"
    )

    # The plot's first panel is the start frame, which the page shows elsewhere.
    images = [Image.fromarray(frame.rgb) for frame in frames]
    _, (_, heatmap) = query_panels(images, query, source="", top=answer.score)
    body = html.grid([(caption, excerpts.reduced(heatmap, SHORT_SIDE))])

    quantity, measured_by = result._method
    words = f"The query at {x}, {y} is the centre of the patch at the mark. "
    last = ", the clip's last" if target == len(settings.clip) - 1 else ""
    words += f"From frame {settings.start} to frame {target}{last}, "
    words += f"the response has its peak at {x + right}, {y + down}. "
    words += "Coordinates are x and y in the clip's {}×{} pixels, from the top left. ".format(
        *settings.clip.original_size
    )
    words += (
        f"The colour shows the response ({quantity or measured_by}), from grey for 0 to the brightest for "
        f"{answer.score:.2f}. "
    )
    words += "The confidence is 1 if the peak leads back to your patch. For finer motion, use optical flow. "
    words += capabilities.synthetic_note(model.name)
    numbers = f"{settings.start},{target}" if isinstance(settings.clip, VideoClip) else None
    lines = settings.command("perturb", pair=numbers, at=f"{x},{y}", level=level, size=figures.INPUT_SIDE)
    purpose = f"For this point in frames {settings.start} and {target}"
    return _result(model.name, words, body, files, lines, purpose)


def features(session: Session, progress: Progress, count: float, length: float = LENGTH) -> str:
    """Show `count` of `length` frames, evenly spaced, beside the principal components of their features."""
    settings, model = session.snapshot()

    with session.uploads.result_folder("features") as folder:
        rows = figures.features(model.net, settings.clip, settings.numbers(length), int(count), progress)
        image = _save(stacked([strip(row) for row in rows]), folder / "features.png")
    lines = settings.command("pca", size=figures.INPUT_SIDE)
    words = capabilities.synthetic_note(model.name)
    return _result(model.name, words, html.pairs(rows), {"Image": image}, lines, settings.purpose)


def segmentation(
    session: Session, progress: Progress, opacity: float, detail: str = GROUPS, names: Sequence[str] = ()
) -> str:
    """Show the classes of the start frame, with the share of the image that each covers.

    Args:
        detail: `ALL_CLASSES` or `GROUPS`.
        names: If there are any, only these classes or groups are shown.
    """
    settings, model = session.snapshot()
    if not capabilities.has_real_classes(model.net):
        advice = " or ".join(recommended_for("segmentation"))
        return html.note(f"{model.name} does not segment real images into classes. Choose {advice} below.")
    frame = next(settings.clip.originals([settings.start]))
    names = [name for name in names if name in model.class_names]  # the others are of the model before
    classes = names or (capabilities.finest_classes(model.net) if detail == ALL_CLASSES else None)

    with session.uploads.result_folder("segmentation") as folder:
        progress("segment", 0, 1)
        size = min(SEGMENTATION_SIDE, *frame.size)
        result = mh.segment(frame, model=model.net, classes=classes, size=size, progress=False)
        labels = np.asarray(result.labels)
        shown = most_common(labels, MAX_CLASSES)
        overlay = result.plot(opacity=opacity, legend=False)
        files = {
            "Image": result.save(folder / "segmentation.png", opacity=opacity),
            "Label map": _save(label_map(labels, result.palette), folder / "labels.png"),
            "Labels and class names": result.save(folder / "labels.npz"),
        }
        present = [name for label, name in result.names.items() if name in names and (labels == label).any()]
        if present:
            files["Cut-out"] = result.save(folder / "cutout.png", cutout=True)

    body = _absent_note(model, names, present, settings.start)
    panels = [("Input", excerpts.reduced(frame, SHORT_SIDE))]
    if names and not present:
        body += html.grid(panels)
    else:
        shares = {
            f"{result.names[label]} {_percent((labels == label).mean())}": result.palette[label] for label in shown
        }
        body += html.grid([*panels, ("Segmentation", excerpts.reduced(overlay, SHORT_SIDE))]) + html.legend(shares)
    lines = settings.command("segment", classes=classes_text(classes), opacity=opacity, size=size)
    words = f"Frame {settings.start}. The files have the clip's size, {frame.width}×{frame.height}."
    return _result(model.name, words, body, files, lines, settings.purpose)


def _absent_note(model: Model, names: Sequence[str], present: Sequence[str], number: int) -> str:
    """Return a note on the chosen classes and groups that a frame does not contain, if there are any."""
    # A class that is chosen beside its group takes its pixels from that group, which is in the frame nevertheless.
    groups = {model.group_of(name) for name in present}
    absent = [name for name in names if name not in present and name not in groups]
    return html.note(f"No {' or '.join(absent)} in frame {number}.") if absent else ""


def _result(model: str, words: str, body: str, files: dict[str, Path], lines: Sequence[str], purpose: str) -> str:
    status = html.status(f"Model: {model}. {words}".strip())
    return body + status + html.downloads(files) + html.commands(lines, purpose)


def _reduction(clip: Clip, size: tuple[int, int]) -> str:
    """Return a sentence if a result was computed on frames of another height and width than the clip's."""
    if size[::-1] == clip.original_size:
        return ""
    return "The frames were reduced from {}×{} to {}×{} for this preview. ".format(*clip.original_size, *size[::-1])


def _save(image: Image.Image, path: Path) -> Path:
    image.save(path)
    return path


def _percent(share: float) -> str:
    return f"{share:.0%}" if share >= 0.01 else "<1%"
