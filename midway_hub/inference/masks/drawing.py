"""How segmentations are drawn: semantic classes, propagated objects and moving objects."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, lru_cache
from typing import ClassVar, Self

import numpy as np
from PIL import Image

from midway_hub._utils.threads import map_in_threads
from midway_hub.inference.masks.printable_names import drawable_names
from midway_hub.inference.masks.region_names import PlacedName, Region, RegionNamer, find_regions, write_names
from midway_hub.media.drawing import inset, plotted
from midway_hub.media.labels import IGNORE, LINE, Palette, are_of_worlds, class_legend, label_map, overlay_labels
from midway_hub.tracking.objects.protocols import object_legend_names, object_palette

LISTED = 16  # classes that a legend or a result lists at most
MIN_FONT_SIZE = 10  # pixels
LINES_PER_FRAME = 36  # the short side of a frame divided by the font size
AREA_DECAY = 0.9  # per frame, of the areas by which a video's legend chooses its classes
LISTED_FRAMES = 5  # a class stays in a video's legend for this many frames after it was last seen
NAME_SCALE = 1.2  # font size of the names on regions, relative to the legend's
MOVING_COLOUR = (255, 64, 64)
MOVING_OPACITY = 0.45
OUTLINE_COLOUR = (255, 255, 255)
ONE_MOTION_COLOUR = (130, 130, 135)


@dataclass(frozen=True)
class Classes:
    """The names and colours of a segmentation's labels. Subclasses draw and store other kinds of labels."""

    classes: Sequence[str]
    palette: Palette

    other: int | None = field(default=None, kw_only=True)  # the label of everything that a list does not name
    is_semantic: bool = field(default=False, kw_only=True)  # whether the labels are the classes of a head

    first_listed: ClassVar[int] = 0  # lower labels are left out of the legend
    digits: ClassVar[int] = 6  # of the frame number in the name of a label map
    names_regions: ClassVar[bool] = True  # whether names are also written on large regions

    @property
    def labels(self) -> Sequence[int]:
        """The labels that can occur."""
        return range(len(self.classes))

    @cached_property
    def names(self) -> dict[int, str]:
        """The name of each of the `labels`. Users may change them."""
        return {label: self.classes[label] for label in self.labels}

    @property
    def current_names(self) -> tuple[str, ...]:
        """The `classes` with any changes to `names`, as they are drawn and saved."""
        return tuple(str(self.names.get(label, name)) for label, name in enumerate(self.classes))

    @property
    def background(self) -> int | None:
        """The label of everything else, if there is one."""
        named = (label for label, name in enumerate(self.classes) if name.strip("_").lower() == "background")
        return next(named, None) if self.other is None else self.other

    def labels_of(self, name: str | int) -> list[int]:
        """Return the labels of a class, given by name or number; a ValueError if there is none."""
        labels = [label for label, each in enumerate(self.current_names) if name in (each, label)]
        if not labels:
            advice = f". To segment a class by itself, pass classes=[{name!r}]" if self.is_semantic else ""
            raise ValueError(f"there is no class {name!r}; choose from: {', '.join(self.names.values())}{advice}")
        return labels

    def overlay(self, frame: np.ndarray, labels: np.ndarray, opacity: float) -> Image.Image:
        """Draw labels (H, W) over a frame (H, W, 3) uint8."""
        return overlay_labels(Image.fromarray(frame), labels, self.palette, opacity=opacity)

    def label_map(self, labels: np.ndarray) -> Image.Image:
        """Return the image that stores labels (H, W)."""
        return label_map(labels, self.palette)


@dataclass(frozen=True)
class Objects(Classes):
    """Numbered objects on a background, which is label 0. Label maps are named as in DAVIS."""

    ids: Sequence[int] = ()  # of the objects that were given

    first_listed = 1
    digits = 5
    names_regions = False

    @classmethod
    def of(
        cls,
        ids: Sequence[int],
        names: Mapping[int, str] | None = None,
        colours: Mapping[int, tuple[int, int, int]] | None = None,
    ) -> Self:
        """Name and colour some ids; `names` and `colours` replace the defaults."""
        classes = list(object_legend_names(ids))
        palette = list(object_palette())
        for label in ids:
            classes[label] = (names or {}).get(label, classes[label])
            palette[label] = (colours or {}).get(label, palette[label])
        return cls(tuple(classes), tuple(palette), ids)

    @property
    def labels(self) -> Sequence[int]:
        return (0, *self.ids) if self.ids else super().labels

    def overlay(self, frame: np.ndarray, labels: np.ndarray, opacity: float) -> Image.Image:
        return super().overlay(frame, np.where(labels == 0, IGNORE, labels), opacity)


class MovingObjects(Objects):
    """What moves, which is label 1. It needs no legend, and is stored as white on black."""

    first_listed = 2

    def overlay(self, frame: np.ndarray, labels: np.ndarray, opacity: float) -> Image.Image:
        return overlay_moving(frame, labels == 1, MOVING_OPACITY * opacity / DEFAULT_LOOK.opacity)

    def label_map(self, labels: np.ndarray) -> Image.Image:
        return Image.fromarray(labels * np.uint8(255))


MOVING = MovingObjects(("background", "moving"), ((0, 0, 0), MOVING_COLOUR))


@dataclass(frozen=True)
class LabelStyle:
    """How classes are drawn.

    Attributes:
        opacity: Opacity of the class colours over the frame, 0 to 1.
        legend: List the largest classes in a corner, and write their names on large regions.
        beside: Show the frame to the left of the overlay.
    """

    opacity: float = 0.6
    legend: bool = True
    beside: bool = False

    def picture(self, frame: np.ndarray, labels: np.ndarray, palette: Palette, legend: Image.Image) -> Image.Image:
        """Draw labels over a frame.

        Args:
            frame: (H, W, 3) uint8.
            labels: (H, W) class numbers.
            palette: The colour of each class.
            legend: The list of classes for the corner.

        Returns:
            An image of the frame's size, or with `beside` of twice its width.
        """
        return self.compose(
            frame, overlay_labels(Image.fromarray(frame), labels, palette, opacity=self.opacity), legend
        )

    def compose(self, frame: np.ndarray, overlay: Image.Image, legend: Image.Image | None) -> Image.Image:
        """Add the legend and the frame to an overlay."""
        drawn = inset(overlay, legend) if self.legend and legend else overlay
        return Image.fromarray(np.concatenate([frame, np.asarray(drawn)], axis=1)) if self.beside else drawn


DEFAULT_LOOK = LabelStyle()


@dataclass
class _Drawing:
    """A frame on its way through a `LabelPainter`."""

    frame: np.ndarray
    labels: np.ndarray
    classes: Classes
    areas: np.ndarray
    regions: Sequence[Region]
    legend: Image.Image | None = None
    names: Sequence[str] = ()
    placed: Sequence[PlacedName] = ()


class LabelPainter:
    """Draws consecutive frames. The legend lists the largest classes of recent ones, so that it does not flicker."""

    def __init__(self, look: LabelStyle) -> None:
        self._look = look
        self._areas = np.zeros(256)
        self._frames_absent = np.full(256, np.inf)
        self._namer = RegionNamer()
        self._drawable_names = cache(drawable_names)  # so that a video warns of missing fonts once
        self._legend = lru_cache(maxsize=1)(class_legend)

    def draw(self, frame: np.ndarray, labels: np.ndarray, classes: Classes) -> Image.Image:
        """Draw the labels (H, W) uint8 of the next frame (H, W, 3) uint8."""
        return self._render(self._lay_out(self._measure(frame, labels, classes)))

    def draw_all(self, frames: Iterable[tuple[np.ndarray, np.ndarray, Classes]]) -> Iterator[np.ndarray]:
        """Do as `draw`, in threads but for the layout, which depends on the frames before."""
        drawings = map(self._lay_out, map_in_threads(lambda each: self._measure(*each), frames))
        return map_in_threads(lambda drawing: np.asarray(self._render(drawing)), drawings)

    def _measure(self, frame: np.ndarray, labels: np.ndarray, classes: Classes) -> _Drawing:
        areas = np.bincount(labels.ravel(), minlength=len(self._areas))
        is_named = classes.names_regions and self._look.legend
        return _Drawing(frame, labels, classes, areas, find_regions(labels, _name_size(labels)) if is_named else ())

    def _lay_out(self, drawing: _Drawing) -> _Drawing:
        classes = drawing.classes
        self._areas = AREA_DECAY * self._areas + drawing.areas
        self._frames_absent = np.where(drawing.areas > 0, 0, self._frames_absent + 1)
        listable = range(classes.first_listed, len(classes.classes))
        present = [label for label in listable if self._frames_absent[label] <= LISTED_FRAMES]

        height, width = drawing.labels.shape
        font_size, lines = legend_layout((height, width))
        room = max(1, lines - are_of_worlds(classes.classes))  # such a legend has a heading
        listed = sorted(sorted(present, key=lambda label: -self._areas[label])[:room])
        if not listed or not self._look.legend:
            return drawing

        names = tuple(self._drawable_names(classes.current_names))
        legend = self._legend(names, tuple(map(tuple, classes.palette)), tuple(listed), font_size=font_size)
        corner = (width - legend.width, height - legend.height, width, height)
        name_size = _name_size(drawing.labels)
        placed = self._namer.place(drawing.regions, drawing.labels, names, font_size=name_size, avoid=corner)
        return replace(drawing, legend=legend, names=names, placed=placed)

    def _render(self, drawing: _Drawing) -> Image.Image:
        overlay = drawing.classes.overlay(drawing.frame, drawing.labels, self._look.opacity)
        write_names(overlay, drawing.placed, drawing.names, _name_size(drawing.labels))
        return self._look.compose(drawing.frame, overlay, drawing.legend)


def _name_size(labels: np.ndarray) -> int:
    return round(NAME_SCALE * legend_layout(labels.shape)[0])


def legend_layout(shape: Sequence[int]) -> tuple[int, int]:
    """Return the font size of a legend for frames of (height, width), and the lines that fit in half their height."""
    font_size = max(MIN_FONT_SIZE, min(shape) // LINES_PER_FRAME)
    return font_size, min(LISTED, int(0.5 * shape[0] / (LINE * font_size)))


def overlay_moving(frame: np.ndarray, moving: np.ndarray, opacity: float = MOVING_OPACITY) -> Image.Image:
    """Colour the moving pixels (H, W) bool of a frame (H, W, 3) uint8, outline them, and darken the rest."""
    pixels = frame.astype(np.float32)
    tinted = np.where(moving[..., None], (1 - opacity) * pixels + opacity * np.array(MOVING_COLOUR), 0.65 * pixels)
    inner = moving.copy()
    for _ in range(max(1, min(moving.shape) // 240)):
        beyond = np.pad(inner, 1, mode="edge")
        inner = inner & beyond[:-2, 1:-1] & beyond[2:, 1:-1] & beyond[1:-1, :-2] & beyond[1:-1, 2:]
    tinted[moving & ~inner] = OUTLINE_COLOUR
    return Image.fromarray(tinted.round().astype(np.uint8))


def plot_explained(frames: Sequence[int], shares: Mapping[str, np.ndarray]) -> Image.Image:
    """Plot `explained_shares` over frame numbers."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.4, 3.4), layout="constrained")
    axes = figure.subplots()
    for name, colour in (("one motion", ONE_MOTION_COLOUR), ("masks", MOVING_COLOUR)):
        axes.plot(frames, 100 * shares[name], color=np.divide(colour, 255), label=f"by {name}")
    axes.set(xlabel="frame", ylabel="flow explained (% of squared magnitude)", ylim=(None, 100))
    axes.grid(alpha=0.3)
    axes.legend()
    return plotted(figure)
