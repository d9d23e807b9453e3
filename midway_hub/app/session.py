"""The users of the web app: the networks that they share, and each one's clip, frames and running computations."""

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from uuid import uuid4

import torch

from midway_hub._utils.device_lock import device_lock
from midway_hub._utils.progress import Progress
from midway_hub.app import capabilities, excerpts
from midway_hub.app.clips import Clip, DamagedVideoError, Limits, Uploads, VideoClip
from midway_hub.app.commands import Settings
from midway_hub.app.history import History
from midway_hub.app.html import commands, note
from midway_hub.app.live import FrameSource
from midway_hub.app.live.scaling import INPUT_SIDE
from midway_hub.app.live.session import LiveSession
from midway_hub.app.selection import SelectedObject, Selection
from midway_hub.app.work import UPLOAD, Scheduler, StoppedError, Work, WorkQueue, stoppable
from midway_hub.inference.core.models import Device, get_model
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import FLOW_MODEL, RegisteredName, get_entry, list_models
from midway_hub.tracking.points.options import Method


# -- options -----------------------------------------------------------------------------------------------------------
@dataclass(frozen=True)
class LiveOptions:
    """The live view."""

    first: bool = False  # whether the page opens there
    name: str = ""  # name of the server's own camera or video, if any
    source: Callable[[], FrameSource] | None = None  # opens it; it starts with the page
    compare: tuple[str, ...] = ()  # estimators beside the model
    method: Method | None = None  # see `Pipeline`
    size: int = INPUT_SIDE  # see `Pipeline`
    flow: bool = True  # whether flow is shown at first


@dataclass(frozen=True)
class PageOptions:
    """The web app."""

    model: str | None = None  # the model that users start with, as for `get_model`
    device: Any = "cpu"  # where networks run
    offline: bool = False  # use cached weights only
    # whether users may load repositories, folders and files: only for those who may read all of the server's files
    any_model: bool = False
    limits: Limits = field(default_factory=Limits)  # maximum size of uploads
    live: LiveOptions = field(default_factory=LiveOptions)


# -- networks ----------------------------------------------------------------------------------------------------------
@dataclass(frozen=True)
class Model:
    """A network and its name."""

    name: str
    net: MidwayNetwork

    @classmethod
    def load(cls, name: str | None, device: Device, *, offline: bool) -> Model:
        """Load a network that nobody shares. None is the default checkpoint."""
        net, name = get_model(name, device, offline=offline, keep=False)
        return cls(name, net)

    @property
    def warning(self) -> str | None:
        if self.name in list_models() and not get_entry(self.name).trained:
            return "This model is untrained: its weights are random, so its results are meaningless."
        return None

    @property
    def has_groups(self) -> bool:
        return capabilities.has_real_classes(self.net) and capabilities.finest_classes(self.net) is not None

    @property
    def class_names(self) -> list[str]:
        """The classes and groups that its segmentation can be asked for.

        Enter selects the first name that contains the typed text, so "tree" comes before "street furniture".
        """
        config = capabilities.segmentation_config(self.net)
        names: list[str] = []
        for name in [] if config is None else sorted({*config.classes, *config.fine_classes}):
            containing = (position for position, other in enumerate(names) if name.lower() in other.lower())
            names.insert(next(containing, len(names)), name)
        return names

    def group_of(self, name: str) -> str | None:
        """Return the group that a class of its segmentation belongs to, if any."""
        config = capabilities.segmentation_config(self.net)
        if config is None or name not in config.fine_classes:
            return None
        return config.classes[config.fine_groups[config.fine_classes.index(name)]]

    @property
    def facts(self) -> dict[str, str]:
        count = sum(parameter.numel() for parameter in self.net.parameters()) / 1e6
        parts = {
            "dynamics": self.net.config.dynamics,
            "flow head": self.net.has_flow_head,
            "segmentation head": self.net.has_segmentation_head,
        }
        has = ", ".join(["encoder", *(part for part, there in parts.items() if there)])
        facts = {"parts": has, "size": f"{count:.1f} M parameters, on {self.net.device}"}
        if self.name not in list_models():
            return {"licence": "unknown; this model is not in the registry", **facts}
        entry = get_entry(self.name)
        return {"summary": entry.summary, "licence": entry.licence, "credit": entry.citation, **facts}


class Models:
    """Loads networks once for all users, and keeps the default and the two used last."""

    def __init__(self, device: torch.device | str, *, offline: bool = False) -> None:
        self.device = device
        self.offline = offline
        self._default: Model | None = None
        self._is_default_named = False
        self._kept: OrderedDict[str, Future[Model]] = OrderedDict()
        self._lock = threading.Lock()

    def load_default(self, name: str | None) -> Model:
        """Load the model that users start with; see `Model.load`."""
        self._is_default_named = name is not None
        model = Model.load(name, "cpu", offline=self.offline)
        self._default = replace(model, net=self._prepared(model.net))
        return self._default

    def load(self, name: str) -> Model:
        """Load a network by name, without blocking those who load another."""
        if self._default is not None and name == self._default.name:
            return self._default
        with self._lock:
            cached = self._kept.get(name)
            loading = self._kept.setdefault(name, Future())
            self._kept.move_to_end(name)
            for other in list(self._kept)[:-2]:
                del self._kept[other]
        if cached is None:
            try:
                loading.set_result(self._load(name))
            except BaseException as error:
                with self._lock:
                    self._kept.pop(name, None)  # the next user tries again
                loading.set_exception(error)
        return loading.result()

    def for_live_view(self, model: Model) -> Model:
        """Return a model that someone chose; in place of the default one, the fast model of `midway-hub live`."""
        return self.load(FLOW_MODEL) if model is self._default and not self._is_default_named else model

    def _load(self, name: str) -> Model:
        source = RegisteredName(name) if name in list_models() else name
        net, _ = get_model(source, "cpu", offline=self.offline, keep=False)
        return Model(name, self._prepared(net))

    def _prepared(self, net: MidwayNetwork) -> MidwayNetwork:
        with device_lock(self.device):
            return stoppable(net.to(self.device))


# -- users -------------------------------------------------------------------------------------------------------------
@dataclass
class TabState:
    """What a tab shows or is computing.

    Attributes:
        key: Everything that the result depends on.
        is_settled: Whether the result is finished, or its user has cancelled it.
    """

    key: tuple[Any, ...]
    is_settled: bool = False


class Session:
    """One user's state.

    Attributes:
        film: A file of the clip that browsers play, if any.
        lock: Held during changes, which are quick.
        editing: Held while the selected objects are changed and drawn, which can take seconds.
        works: Running computations on the current clip, frames and model; changing these cancels them.
        target_gap: Frames from the source frame to the target of the correspondence.
        place: Query point of the correspondence, as shares of the frame's width and height.
        points: Query points of the tracks.
        selection: The objects that were clicked in the source frame, if any.
        cleared: By kind, a sentence on why a tab's points or objects are gone, until the user selects others.
        shown: By kind, what each tab shows. A tab without an entry computes its result when it is open.
    """

    source: int

    def __init__(self, clip: VideoClip, model: Model, uploads: Uploads, scheduler: Scheduler | None = None) -> None:
        self.model = model
        self.uploads = uploads
        self.lock = threading.RLock()
        self.editing = threading.Lock()
        self.works = WorkQueue(scheduler or Scheduler())
        self.live = LiveSession()
        self.points: History[tuple[excerpts.Place, ...]] = History(())
        self.selection: Selection | None = None
        self.cleared: dict[str, str] = {}
        self.shown: dict[str, TabState] = {}
        self._opening = threading.Lock()
        self._last_asked = model.name
        self._level: int | None = None
        self._open(clip, clip.path)

    @contextmanager
    def work(self, kind: str) -> Iterator[Work]:
        """Run a computation, see `WorkQueue.begin`; its files are deleted if the user leaves meanwhile."""
        try:
            with self.works.begin(kind, self.model.net.device) as work:
                yield work
        finally:
            if self.works.closed:
                self.uploads.clear()

    def interrupt(self, kind: str | None = None) -> None:
        """Cancel the unfinished result of a kind, or all, to be computed again when their tabs are open."""
        with self.lock:
            self.works.stop(kind, but=UPLOAD)
            for name, state in list(self.shown.items()):
                if kind in (None, name) and not state.is_settled:
                    self.shown.pop(name, None)

    def error(self, trouble: BaseException) -> str:
        """Return the HTML of an error, which calls uploaded files by their original names."""
        message = note(self.uploads.with_names(str(trouble) or type(trouble).__name__), "wrong")
        if isinstance(trouble, DamagedVideoError):
            return message + commands([trouble.repair], "To repair the file, and get a copy that you can upload")
        return message

    def warning_texts(self, messages: Sequence[str]) -> list[str]:
        """Call uploaded files by their original names, and leave out the clip's note, which the page shows anyway."""
        texts = map(self.uploads.with_names, messages)
        return [text for text in texts if f"{text}." != self.clip.note]

    def warnings(self, messages: Sequence[str]) -> str:
        """Return the HTML of a computation's warnings."""
        return "".join(note(text, "warn") for text in self.warning_texts(messages))

    def leave(self) -> None:
        self.works.close()
        self.live.leave()
        self.uploads.clear()

    def open_bundled(self, clip: VideoClip) -> None:
        """Open the sample clip, and delete uploads, also unfinished ones."""
        with self.lock:
            self.works.stop()
            self._open(clip, clip.path)
            self.uploads.clear()

    def open_uploaded(self, files: Sequence[str | Path], progress: Progress, names: Sequence[str] = ()) -> None:
        """Open uploaded files and delete earlier ones; on an error, see `Uploads.take`, nothing changes."""
        with self._opening:
            clip, film = self.uploads.take(files, progress, names)
            try:
                if isinstance(clip, VideoClip):
                    # Its user can ask for more frames than the first results cover.
                    remaining = min(excerpts.MAX_LENGTH, len(clip) // 2)
                    clip.moment = excerpts.choose_moment(self.model.net, clip, remaining=remaining)
            except BaseException:
                self.uploads.discard(clip)
                raise
            with self.lock:
                progress("clip", 1, 1)  # the last check for cancellation
                self._open(clip, film)
            self.uploads.clear(keep=clip.path if isinstance(clip, VideoClip) else None)

    def load_model(self, name: str, models: Models) -> None:
        """Load a model and use it.

        Raises:
            StoppedError: The user has asked for another model meanwhile.
        """
        self._last_asked = name
        model = models.load(name)
        with self.lock:
            if self._last_asked != name:
                raise StoppedError
            self.use(model)

    def use(self, model: Model) -> None:
        with self.lock:
            self.interrupt()
            self.model = model

    def choose_frames(self, source: float, gap: float) -> None:
        """Choose the source frame and the gap to the next one, within the clip."""
        with self.lock:
            self.interrupt()
            source = min(max(0, int(source)), len(self.clip) - 2)
            if source != self.source:
                self._clear_marks("the start frame changed")
            self.source = source
            self.gap = min(max(1, int(gap)), len(self.clip) - 1)

    def choose_distance(self, frames: float) -> None:
        """Choose how many frames after the source frame the correspondence looks, within the clip."""
        self.target_gap = min(max(1, int(frames)), len(self.clip) - 1)

    def choose_level(self, level: int | None) -> None:
        self._level = level

    @property
    def level(self) -> int | None:
        """The level of the correspondence: the chosen one if the model has it, or else its finest, if any."""
        levels = self.model.net.config.levels
        return self._level if self._level in levels else min(levels, default=None)

    def snapshot(self) -> tuple[Settings, Model]:
        """Return the current settings, and their model."""
        with self.lock:
            return Settings(self.clip, self.model.name, self.source, self.gap), self.model

    @property
    def key(self) -> tuple[Any, ...]:
        """What results depend on."""
        return self.clip, self.model.name, self.source, self.gap

    @property
    def objects(self) -> tuple[SelectedObject, ...]:
        """The objects to follow."""
        selection = self.selection
        return selection.objects if selection else ()

    def put_place(self, place: excerpts.Place) -> None:
        self.place = place

    @property
    def target(self) -> int:
        """The number of the frame that correspondence looks for the query point in."""
        return min(self.source + self.target_gap, len(self.clip) - 1)

    def _open(self, clip: Clip, film: Path | None) -> None:
        self.interrupt()
        self.cleared.clear()
        self._clear_marks("a clip was opened")
        self.clip, self.film = clip, film
        self.source, self.gap, self.target_gap = clip.moment.source, clip.moment.gap, clip.moment.target_gap
        self.place = clip.moment.queries[0] if clip.moment.queries else (0.5, 0.5)
        self.shown.clear()  # the files of earlier results are deleted with their clip

    def _clear_marks(self, cause: str) -> None:
        """Clear the points and objects, which belong to one frame, and note why."""
        for kind, name, marks in (("tracks", "points", self.points.current), ("objects", "objects", self.objects)):
            if marks:
                self.cleared[kind] = f"The {name} that you selected in frame {self.source} were cleared when {cause}."
        self.points = History(())
        self.selection = None


class Sessions:
    """All users of the page.

    Args:
        bundled: The sample clip, which every user starts with.
        model: Returns the default network.

    Attributes:
        ready: Results that were computed in advance, by what they depend on.
    """

    def __init__(self, bundled: VideoClip, model: Callable[[], Model], folder: Path, limits: Limits) -> None:
        self.bundled, self.limits, self.ready = bundled, limits, dict[tuple[Any, ...], str]()
        self._model, self._folder = model, folder
        self._scheduler = Scheduler()
        self._open: dict[str, Session] = {}
        self._lock = threading.Lock()

    def of(self, key: str) -> Session:
        """Return a user's session; a new one starts with the sample clip."""
        with self._lock:
            if key not in self._open:
                uploads = Uploads(self._folder / uuid4().hex, self.limits)
                self._open[key] = Session(self.bundled, self._model(), uploads, self._scheduler)
            return self._open[key]

    def find(self, key: str) -> Session | None:
        with self._lock:
            return self._open.get(key)

    def close(self, key: str) -> None:
        with self._lock:
            session = self._open.pop(key, None)
        if session is not None:
            session.leave()

    def close_all(self) -> None:
        for key in list(self._open):
            self.close(key)
