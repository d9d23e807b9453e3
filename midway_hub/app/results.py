"""The results that the web app's tabs show: each is HTML that names its model and links to its files."""

from collections.abc import Iterator
from pathlib import Path

import numpy as np
from PIL import Image

import midway_hub as mh
from midway_hub._utils.progress import Progress
from midway_hub.app import figures, html
from midway_hub.app.overview import describe, has_overview, predict, write_overview
from midway_hub.app.session import Session
from midway_hub.inference.object_files import ObjectFile
from midway_hub.media.clip import Frame, FrameOrigin
from midway_hub.media.drawing import stacked, strip
from midway_hub.media.labels import class_legend, label_map, most_common, overlay_labels
from midway_hub.models.head_hint import default_head_name
from midway_hub.registry import list_models
from midway_hub.visualization.names import drawable_names

# Choices of the flow tab and of the tracks tab.
HEAD = "flow head"
COARSE = "correspondence (coarse)"
DIS = "DIS (OpenCV)"
BY_FLOW = "optical flow"
BY_FEATURES = "feature similarity"
BY_DYNAMICS = "dynamics (as in the paper)"
METHODS = {BY_FLOW: "flow", BY_FEATURES: "similarity", BY_DYNAMICS: "dynamics"}

SEGMENTATION_SIDE = 384  # maximum short side in pixels of the network's input
MAX_CLASSES = 20  # in the legend
OBJECT_FILES = {"Boxes": "boxes.csv", "Boxes (MOT)": "mot.txt", "Masks (COCO)": "coco.json"}


def overview(session: Session, progress: Progress) -> str:
    """Show segmentation, optical flow and tracks side by side."""
    with session.lock:
        clip, model = session.clip, session.model
        numbers = figures.film_numbers(clip, *session.frames)
    if not has_overview(model.net):
        raise ValueError(f"{model.name} is only an encoder. Open the Features tab, or choose another model below.")

    with session.uploads.result_folder("overview") as folder:
        predictions = predict(model.net, clip, numbers, progress)
        video, gif = write_overview(predictions, folder, model=model.name)
    player = html.video(video, "Segmentation, optical flow and point tracks side by side", plays=True)
    return _result(model.name, describe(predictions), player, {"Video": video, "Animation": gif})


def flow(session: Session, progress: Progress, estimator: str, occlusion: bool) -> str:
    """Show optical flow as a video, or as an image if there is only one pair of frames."""
    with session.lock:
        clip, model = session.clip, session.model
        numbers = figures.film_numbers(clip, *session.frames, 1 if estimator == COARSE else figures.FILM_FRAMES)
    if estimator == HEAD and not model.net.has_flow_head and not default_head_name(model.net, "flow"):
        raise ValueError(f"{model.name} has no flow head. Choose one of: {', '.join(list_models(task='flow'))}")

    with session.uploads.result_folder("flow") as folder:
        frames = [figures.reduced(frame) for frame in clip.frames(numbers)]
        if estimator == COARSE:
            flows = figures.Pair(model.net, frames).coarse_flow(progress)[None]
            images, words = figures.draw_flow(frames, flows, np.ones(1, bool))
        else:
            used = model.net if estimator == HEAD else "dis"
            result = mh.flow(frames, model=used, bidirectional=occlusion, progress=progress)
            flows = result.flow
            images, words = figures.draw_flow(frames, flows, result.reliable, result.occluded)

        if len(images) == 1:
            image = Image.fromarray(images[0])
            body = html.grid([("The start frame, and its flow to the next frame", image)])
            files = {"Image": _save(image, folder / "flow.png")}
        else:
            video = folder / "flow.mp4"
            figures.write_film(video, images, clip, numbers)
            body = html.video(video, words, plays=True)
            files = {"Video": video}
        np.save(folder / "flow.npy", flows)
        files[f"Flow array {flows.shape}"] = folder / "flow.npy"
    return _result(DIS if estimator == DIS else model.name, words, body, files)


def tracks(session: Session, progress: Progress, method: str | None, length: float) -> str:
    """Show the tracks of the points that the user clicked, or else of some that are chosen automatically."""
    with session.lock:
        clip, model, points = session.clip, session.model, list(session.points)
        numbers = figures.film_numbers(clip, *session.frames, int(length) - 1)

    with session.uploads.result_folder("tracks") as folder:
        video = folder / "tracks.mp4"
        table = folder / "tracks.csv"
        if not points and numbers.start == clip.source:
            points = list(clip.queries)
        points = points or figures.corners(*clip.frames(numbers[:2]))
        chosen = METHODS.get(method or "")
        tracked, words = figures.track_film(model.net, clip, numbers, points, video, method=chosen, progress=progress)
        tracked.save(table)
    return _result(model.name, words, html.video(video, words, plays=True), {"Video": video, "Coordinates": table})


def objects(session: Session, progress: Progress, length: float) -> str:
    """Follow the objects that the user selected. The files are in pixels and frame numbers of the original clip."""
    with session.lock:
        clip = session.clip
        model = session.model
        masks = list(session.selection.masks) if session.selection else []
        numbers = figures.film_numbers(clip, *session.frames, int(length) - 1)
    if not masks:
        return html.note("Click an object in the start frame.")
    tracker = mh.ObjectTracker(model.net)
    for mask in masks:
        tracker.add(mask=mask)

    with session.uploads.result_folder("objects") as folder:
        files = {title: folder / name for title, name in OBJECT_FILES.items()}
        writers = [*map(ObjectFile, files.values())]

        def images() -> Iterator[np.ndarray]:
            for done, (number, frame) in enumerate(zip(numbers, clip.frames(numbers), strict=True)):
                progress("objects", done, len(numbers))
                result = tracker.step(frame)
                labels = Image.fromarray(np.asarray(result.labels)).resize(clip.own_size, Image.Resampling.NEAREST)
                original = Frame(FrameOrigin(None, number, round(clip.times[number], 6)), result.frame)
                for writer in writers:
                    writer.add(original, np.asarray(labels), result.ids, result.names)
                yield np.asarray(figures.reduced(result.plot()))

        video = folder / "objects.mp4"
        figures.write_film(video, images(), clip, numbers)
        for writer in writers:
            writer.write()
    words = f"Objects followed over {len(numbers)} frames: {len(masks)}. {figures.synthetic_note(model.name)}"
    return _result(model.name, words, html.video(video, words, plays=True), {"Video": video, **files})


def correspondence(session: Session, progress: Progress) -> str:
    """Show where the selected patch is in a later frame."""
    with session.lock:
        model, source, place = session.model, session.source, session.place
        pair, target = session.pair()

    with session.uploads.result_folder("correspondence") as folder:
        (panels,), top = figures.correspondence(pair, [place], progress)
        image = _save(strip(panels, width=pair.frames[0].width), folder / "correspondence.png")
    words = f"From frame {source} to frame {target}. {figures.synthetic_note(model.name)}"
    return _result(model.name, words, html.grid(panels) + html.heat_bar(top, "Response"), {"Image": image})


def features(session: Session, progress: Progress, count: float) -> str:
    """Show evenly spaced frames beside the principal components of their features."""
    with session.lock:
        clip, model = session.clip, session.model
        source, gap = session.frames

    with session.uploads.result_folder("features") as folder:
        rows = figures.features(model.net, clip, int(count), progress, source=source, gap=gap)
        image = _save(stacked([strip(row) for row in rows]), folder / "features.png")
    panels = [panel for row in rows for panel in row]
    return _result(model.name, figures.synthetic_note(model.name), html.grid(panels), {"Image": image})


def segmentation(session: Session, progress: Progress, opacity: float) -> str:
    """Show the classes of the start frame, with the share of the image that each covers."""
    with session.lock:
        model, number = session.model, session.source
        frame = next(session.clip.frames([number]))

    with session.uploads.result_folder("segmentation") as folder:
        progress("segment", 0, 1)
        result = mh.segment(frame, model=model.net, size=min(SEGMENTATION_SIDE, *frame.size), progress=False)
        labels = np.asarray(result.labels)
        shown = most_common(labels, MAX_CLASSES)
        overlay = overlay_labels(frame, labels, result.palette, opacity=opacity)
        legend = class_legend(drawable_names([*result.names.values()]), result.palette, shown)
        files = {
            "Image": _save(stacked([overlay, legend]), folder / "segmentation.png"),
            "Label map": _save(label_map(labels, result.palette), folder / "labels.png"),
            "Labels and class names": result.save(folder / "labels.npz"),
        }
    colours = {f"{result.names[label]} {_percent((labels == label).mean())}": result.palette[label] for label in shown}
    panels = [("Input", frame), ("Segmentation", overlay)]
    return _result(model.name, f"Frame {number}.", html.grid(panels) + html.legend(colours), files)


def _result(model: str, words: str, body: str, files: dict[str, Path]) -> str:
    return body + html.status(f"Model: {model}. {words}".strip()) + html.downloads(files)


def _save(image: Image.Image, path: Path) -> Path:
    image.save(path)
    return path


def _percent(share: float) -> str:
    return f"{share:.0%}" if share >= 0.01 else "<1%"
