"""The tabs of the web app."""

import base64
import importlib.util
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import gradio as gr

from midway_hub._utils.progress import Progress
from midway_hub._utils.warnings import collect_warnings
from midway_hub.app import capabilities, excerpts, html, results
from midway_hub.app.clips import VideoClip
from midway_hub.app.commands import Settings
from midway_hub.app.live import FrameSource, Pipeline, PushedFrames, play_video
from midway_hub.app.live.recording import KEPT_SECONDS
from midway_hub.app.live.scaling import INPUT_SIDE
from midway_hub.app.live.session import live_element
from midway_hub.app.pickers import MAX_POINTS, add_point, draw_objects, draw_points, draw_query
from midway_hub.app.results import ALL_CLASSES, COARSE, DIS, GROUPS, HEAD, METHODS
from midway_hub.app.selection import ADD_PART, NEW_OBJECT, REMOVE_PART, Selection
from midway_hub.app.session import LiveOptions, Model, Models, Session, Sessions, TabState
from midway_hub.app.work import MAX_PENDING, StoppedError
from midway_hub.models.running.flow_baselines import is_peer, make_peer
from midway_hub.registry import best_first, offline_flow_models

OVERVIEW = "overview"
LIVE = "live"
TRACKS = "tracks"
OBJECTS = "objects"
CORRESPONDENCE = "correspondence"
AUTOMATIC = "automatic"
PICKER = html.script("picker.js")
SCRIPT = html.script("live.js")

CANCELLED = "Cancelled."
EXPIRED = "The server no longer has this page's video and settings, as after a restart. Reload the page."
PLAY = "const play = () => element.querySelector('video')?.play(); watch('value', play); play();"
"""Starts videos, since browsers do not autoplay those that scripts insert."""
EVERY_CLICK: dict[str, Any] = {"show_progress": "hidden", "trigger_mode": "multiple"}
"""By default, Gradio drops an event while the one before it is being answered."""

Compute = Callable[..., str]
"""Computes the HTML of a result from a session, progress calls, and the values of its options."""


def clamped(slider: gr.Slider) -> gr.State:
    """Return a slider's value within its range. A typed number such as 10 passes through 1, which Gradio may refuse."""

    def clamp(value: float | None) -> float:
        return slider.minimum if value is None else min(max(value, slider.minimum), slider.maximum)

    state = gr.State(slider.value)
    slider.change(clamp, slider, state, preprocess=False, show_progress="hidden", trigger_mode="always_last")
    return state


@dataclass(frozen=True)
class Context:
    """What the tabs share."""

    sessions: Sessions  # the users of the page
    changed: gr.State  # changes whenever a user's clip, frames or model do
    length: gr.State  # the number of frames that results cover
    loaded: Any  # the event after which a user has a session

    def session(self, request: gr.Request) -> Session:
        """Return a user's session. A new one would compute on the sample clip, whatever the page shows."""
        session = self.sessions.find(str(request.session_hash))
        if session is None:
            raise gr.Error(EXPIRED, duration=None, title="Session ended", print_exception=False)
        return session

    def on_open(self, tab: gr.Tab) -> Any:
        """Note when a user opens a tab, whose id is the kind of its result; returns that event."""

        def open_tab(request: gr.Request) -> None:
            if session := self.sessions.find(str(request.session_hash)):
                session.works.open_tab = str(tab.id)

        # One at a time, so that the tab that was clicked last is the open one.
        in_order: dict[str, Any] = {"trigger_mode": "multiple", "concurrency_id": "tabs", "concurrency_limit": 1}
        return tab.select(open_tab, show_progress="hidden", **in_order)

    def result(
        self, tab: gr.Tab, kind: str, compute: Compute, options: Sequence[Any] = (), after: Sequence[Any] = ()
    ) -> None:
        """Add a result to a tab: computed when the tab opens, and whenever the clip, the model or an option changes.

        A computation goes on while other tabs are open, and one that the user has cancelled stays cancelled.

        Args:
            kind: Its id; a newer computation cancels an older one of the same kind.
            compute: Computes it.
            options: Components whose values it depends on.
            after: Events after which it is computed again.
        """
        first = self.sessions.ready.get((kind,), "")
        with gr.Column(elem_classes="mw-result"):  # the style sheet shows Cancel only beside a progress bar
            shown = gr.HTML(first, elem_id=f"mw-{kind}", min_height=90, js_on_load=PLAY)
            with gr.Row():
                again = gr.Button("Run again", size="sm", elem_id=f"mw-{kind}-run")
                cancel = gr.Button("Cancel", size="sm", elem_id=f"mw-{kind}-cancel", elem_classes="mw-cancel")

        def key_of(session: Session, values: dict[Any, Any]) -> tuple[Any, ...]:
            chosen = (values[option] for option in options)
            return (*session.key, *(tuple(value) if isinstance(value, list) else value for value in chosen))

        def answer(values: dict[Any, Any], request: gr.Request, progress: gr.Progress, force: bool) -> Iterator[Any]:
            session = self.sessions.find(str(request.session_hash))
            if session is None:
                yield html.note(EXPIRED, "wrong")
                return

            with session.lock:
                state = TabState(key_of(session, values))
                earlier = session.shown.get(kind)
                is_current = earlier is not None and earlier.key == state.key
                is_needed = force or (session.works.open_tab == kind and not is_current)
                if is_needed:
                    session.works.stop(kind)
                    session.shown[kind] = state

            if not is_needed:
                yield gr.skip()
            elif (kind, *state.key) in self.sessions.ready:
                state.is_settled = True
                yield self.sessions.ready[kind, *state.key]
            else:
                chosen = [values[option] for option in options]
                yield from _computed(session, kind, state, lambda report: compute(session, report, *chosen), progress)

        def update(values: dict[Any, Any], request: gr.Request, progress: gr.Progress = gr.Progress()) -> Any:  # noqa: B008
            yield from answer(values, request, progress, False)

        def run(values: dict[Any, Any], request: gr.Request, progress: gr.Progress = gr.Progress()) -> Any:  # noqa: B008
            yield from answer(values, request, progress, True)

        def stop(values: dict[Any, Any], request: gr.Request) -> str:
            session = self.session(request)
            with session.lock:
                session.shown[kind] = TabState(key_of(session, values), is_settled=True)
                session.works.stop(kind)
            return html.note(CANCELLED)

        inputs = {self.changed, *options}  # only a set that is not empty is passed as a dictionary
        # The `Scheduler` decides which of them run. A newer one cancels an older one, so it must not wait for it here.
        long: dict[str, Any] = {"trigger_mode": "multiple", "concurrency_id": "long", "concurrency_limit": MAX_PENDING}
        opening = self.on_open(tab)
        inputs_changed = [option.change for option in options]  # removing an item of a list is no `input`
        events = [
            gr.on([self.changed.change, *inputs_changed], update, inputs, shown, **long),
            *(event.then(update, inputs, shown, **long) for event in (opening, *after)),
            again.click(run, inputs, shown, **long),
        ]
        # Not through the queue, where the computation to cancel may be waiting.
        cancel.click(stop, inputs, shown, queue=False, show_progress="hidden", cancels=events)


def _computed(
    session: Session, kind: str, state: TabState, compute: Callable[[Progress], str], progress: gr.Progress
) -> Iterator[Any]:
    """Yield a placeholder and then a tab's result, unless another `state` replaces this one meanwhile."""
    warnings: list[str] = []
    try:
        # Gradio hides its progress bar when any of several events ends, which would uncover the old result.
        yield html.computing()
        if session.shown.get(kind) is not state:
            raise StoppedError
        with session.work(kind) as work, collect_warnings(warnings):
            work.wait_for_turn(steps(progress))
            made = compute(work.watched(steps(progress)))
        state.is_settled = True
    except StoppedError:
        yield gr.skip()
        return
    except html.FAILURES as error:
        made = session.error(error)
    finally:
        with session.lock:  # what has failed is tried again when its tab is next opened
            if not state.is_settled and session.shown.get(kind) is state:
                session.shown.pop(kind, None)
    yield session.warnings(warnings) + made


def steps(progress: gr.Progress) -> Progress:
    """Adapt Gradio's progress bar to the package's progress calls."""
    return lambda what, done, total: progress((done, total) if total else None, desc=what)


def build(context: Context, models: Models, start: Session, live: LiveOptions) -> None:
    """Add all tabs; `start` is the session that a new user sees."""
    length = context.length
    with gr.Tab("Overview", id=OVERVIEW) as tab:
        is_ready = (OVERVIEW,) in context.sessions.ready
        context.result(tab, OVERVIEW, results.overview, [length], after=[] if is_ready else [context.loaded])
    with gr.Tab("Segmentation", id="segmentation") as tab:
        _segmentation(context, tab, start.model)
    with gr.Tab("Flow", id="flow") as tab:
        gr.Markdown("**Optical flow** between consecutive frames. Hue shows the direction, saturation the speed.")
        with gr.Row():
            dis = [DIS] if importlib.util.find_spec("cv2") else []
            estimator = gr.Radio([HEAD, COARSE, *dis], value=HEAD, label="Flow method", scale=3, min_width=240)
            occlusion = gr.Checkbox(
                False, label="Show occlusions in red", info="Pixels hidden in the next frame", elem_id="mw-occlusion"
            )
        context.result(tab, "flow", results.flow, [estimator, occlusion, length])
    with gr.Tab("Tracks", id=TRACKS) as tab:
        _tracks(context, tab, start)
    with gr.Tab("Objects", id=OBJECTS) as tab:
        _objects(context, tab, start, offline=models.offline)
    with gr.Tab("Latents", id="latents") as tab:
        gr.Markdown("**Motion latents** are what the network infers between two frames, to predict the second one.")
        context.result(tab, "latents", results.motion, [length])
    with gr.Tab("Correspondence", id=CORRESPONDENCE) as tab:
        _correspondence(context, tab, start)
    with gr.Tab("Features", id="features") as tab:
        gr.Markdown("**Patch features**, reduced to three colours by PCA. Similar colours mean similar features.")
        count = clamped(gr.Slider(2, 12, value=4, step=1, buttons=[], label="Frames to show"))
        context.result(tab, "features", results.features, [count, length])
    with gr.Tab("Live", id=LIVE) as tab:
        context.on_open(tab)
        _live(context, models, start.model, live)


def _segmentation(context: Context, tab: gr.Tab, first: Model) -> None:
    def adapt(names: list[str], request: gr.Request) -> tuple[Any, ...]:
        """Offer the classes of the user's model."""
        model = context.session(request).model
        known = model.class_names
        kept = [name for name in names if name in known]
        dropped = _lacking_note(model, [name for name in names if name not in known])
        return gr.Radio(visible=model.has_groups), gr.Dropdown(known, value=kept, multiselect=True), dropped

    def check_typed(request: gr.Request, event: gr.KeyUpData) -> str:
        """Explain an empty list of choices. The list offers the names that contain the typed text."""
        model = context.session(request).model
        is_offered = any(event.input_value.lower() in name.lower() for name in model.class_names)
        return _lacking_note(model, [] if is_offered or not event.input_value else [event.input_value])

    gr.Markdown("**Semantic segmentation** of the start frame: the class of every pixel.")
    with gr.Row():
        detail = gr.Radio(
            [ALL_CLASSES, GROUPS], value=ALL_CLASSES, label="Classes", visible=first.has_groups, min_width=300
        )
        names = gr.Dropdown(
            first.class_names, value=[], multiselect=True, label="Only these", elem_id="mw-classes", min_width=260
        )
        opacity = clamped(gr.Slider(0, 1, value=0.6, step=0.1, buttons=[], label="Overlay opacity", min_width=260))
    lacking = gr.HTML(elem_id="mw-lacking")
    names.key_up(check_typed, None, lacking, show_progress="hidden", trigger_mode="always_last")

    # Gradio refuses a value that is not among the choices, as those of the previous model are for a moment.
    chosen = gr.State([])
    names.change(
        lambda names: names, names, chosen, preprocess=False, show_progress="hidden", trigger_mode="always_last"
    )
    context.result(tab, "segmentation", results.segmentation, [opacity, detail, chosen])
    context.changed.change(adapt, chosen, [detail, names, lacking], show_progress="hidden")


def _lacking_note(model: Model, names: Sequence[str]) -> str:
    """Return a note that a model does not have these classes, if there are any."""
    quoted = " or ".join(f"“{name}”" for name in names)
    return html.note(f"{model.name} has no class {quoted}.", "warn") if names else ""


# -- tabs that take clicks ---------------------------------------------------------------------------------------------


def _picker(context: Context, start: Session, kind: str, draw: Callable[[Session], str]) -> gr.HTML:
    """Add the start frame to click in."""

    def show(request: gr.Request) -> str:
        return draw(context.session(request))

    picker = gr.HTML(draw(start), elem_id=f"mw-{kind}-source", js_on_load=PICKER)
    context.changed.change(show, None, picker, show_progress="hidden")
    return picker


def _position(event: gr.EventData) -> excerpts.Place:
    """Return the point that `picker.js` reports."""
    return float(event._data["x"]), float(event._data["y"])


def _edit(session: Session, kind: str, change: Callable[[], None]) -> str:
    """Change what is selected in a tab, which outdates its result. Returns the HTML of an error, if there is one."""
    try:
        change()
    except html.FAILURES as error:
        return session.error(error)
    session.shown.pop(kind, None)
    session.cleared.pop(kind, None)
    return ""


def _tracks(context: Context, tab: gr.Tab, start: Session) -> None:
    def edit(request: gr.Request, change: Callable[[Session], None]) -> str:
        session = context.session(request)
        with session.lock:
            error = _edit(session, TRACKS, partial(change, session))
        return error + draw_points(session)

    def click(request: gr.Request, event: gr.EventData) -> str:
        return edit(request, lambda session: add_point(session, _position(event)))

    def undo(request: gr.Request) -> str:
        return edit(request, lambda session: session.points.undo())

    def clear(request: gr.Request) -> str:
        return edit(request, lambda session: session.points.change(()))

    gr.Markdown(
        f"**Point tracks.** Click up to {MAX_POINTS} points in the start frame. A faint cross marks a point that "
        "is hidden or lost."
    )
    with gr.Row():
        with gr.Column():
            method = gr.Radio([AUTOMATIC, *METHODS], value=AUTOMATIC, label="Tracking method")
            with gr.Row():
                undo_button = gr.Button("Undo", size="sm", elem_id="mw-tracks-undo", min_width=130)
                clear_button = gr.Button("Clear points", size="sm", elem_id="mw-tracks-clear", min_width=130)
            picker = _picker(context, start, TRACKS, draw_points)
        edits = [
            picker.select(click, None, picker, **EVERY_CLICK),
            undo_button.click(undo, None, picker, **EVERY_CLICK),
            clear_button.click(clear, None, picker, **EVERY_CLICK),
        ]
        with gr.Column():
            context.result(tab, TRACKS, results.tracks, [method, context.length], after=edits)


def _correspondence(context: Context, tab: gr.Tab, start: Session) -> None:
    def move_query(request: gr.Request, event: gr.EventData) -> str:
        session = context.session(request)
        return _edit(session, CORRESPONDENCE, partial(session.put_place, _position(event))) + draw_query(session)

    def distance_slider(session: Session) -> dict[str, Any]:
        last = len(session.clip) - 1
        return {"maximum": max(2, last), "value": session.target_gap, "interactive": last > 1}

    def adapt(request: gr.Request) -> gr.Slider:
        """Show the distance of the user's clip."""
        return gr.Slider(**distance_slider(context.session(request)))

    def choose_distance(frames: float | None, request: gr.Request) -> None:
        session = context.session(request)
        session.choose_distance(frames or 1)  # None while the field is empty
        session.shown.pop(CORRESPONDENCE, None)

    def level_choice(session: Session) -> dict[str, Any]:
        levels = session.model.net.config.levels
        return {"choices": [*levels], "value": session.level, "visible": len(levels) > 1}

    def adapt_levels(request: gr.Request) -> gr.Radio:
        """Offer the levels of the user's model."""
        return gr.Radio(**level_choice(context.session(request)))

    def choose_level(level: int | None, request: gr.Request) -> None:
        session = context.session(request)
        session.choose_level(level)
        session.shown.pop(CORRESPONDENCE, None)

    gr.Markdown(
        "**Click a point of the start frame** to find its patch in a later frame. The heatmap is bright where the "
        "network's prediction of that frame depends on your patch."
    )
    with gr.Row():
        with gr.Column(scale=2):
            picker = _picker(context, start, CORRESPONDENCE, draw_query)
            label = "Frames to the later frame"
            distance = gr.Slider(1, step=1, buttons=[], label=label, elem_id="mw-distance", **distance_slider(start))
            level = gr.Radio(label="Level, from coarse to fine", elem_id="mw-level", **level_choice(start))
        quiet: dict[str, Any] = {"preprocess": False, "show_progress": "hidden", "trigger_mode": "always_last"}
        clicked = picker.select(move_query, None, picker, **EVERY_CLICK)
        moved = distance.input(choose_distance, distance, None, **quiet)
        chosen = level.input(choose_level, level, None, **quiet)
        context.changed.change(adapt, None, distance, show_progress="hidden")
        context.changed.change(adapt_levels, None, level, show_progress="hidden")
        with gr.Column(scale=3):
            context.result(tab, CORRESPONDENCE, results.correspondence, after=[clicked, moved, chosen])


def _objects(context: Context, tab: gr.Tab, start: Session, *, offline: bool) -> None:
    def selection_of(session: Session) -> Selection:
        with session.lock:
            if session.selection is None:
                frame = next(session.clip.originals([session.source]))
                session.selection = Selection(frame, session.model.net.device, offline=offline)
            return session.selection

    def object_list(session: Session) -> gr.Radio:
        selection = session.selection
        numbers = [*range(1, len(selection.objects) + 1)] if selection else []
        return gr.Radio(numbers, value=selection.chosen if selection else None, visible=bool(numbers))

    def adapt_objects(request: gr.Request) -> gr.Radio:
        return object_list(context.session(request))

    def edit(request: gr.Request, change: Callable[[Selection], None]) -> tuple[str, gr.Radio]:
        session = context.session(request)
        session.interrupt(OBJECTS)
        with session.editing:
            error = _edit(session, OBJECTS, lambda: change(selection_of(session)))
            return error + draw_objects(session), object_list(session)

    def click(action: str, request: gr.Request, event: gr.EventData) -> tuple[str, gr.Radio]:
        return edit(request, lambda selection: selection.click(_position(event), action))

    def undo(request: gr.Request) -> tuple[str, gr.Radio]:
        return edit(request, Selection.undo)

    def clear(request: gr.Request) -> tuple[str, gr.Radio]:
        return edit(request, Selection.clear)

    def choose_object(number: int | None, request: gr.Request) -> tuple[str, gr.Radio]:
        session = context.session(request)
        with session.editing:
            if selection := session.selection:
                selection.choose(number)
            return draw_objects(session), object_list(session)

    gr.Markdown(
        "**Click an object** in the start frame to see its mask, which is then followed through the video. "
        "SAM 2.1 makes that first mask; it is downloaded on first use."
    )
    with gr.Row():
        action = gr.Radio(
            [NEW_OBJECT, ADD_PART, REMOVE_PART], value=NEW_OBJECT, label="A click", scale=2, min_width=300
        )
        chosen = gr.Radio([], label="Chosen object", visible=False, elem_id="mw-objects-chosen", scale=1, min_width=300)
    with gr.Row():
        with gr.Column():
            with gr.Row():
                undo_button = gr.Button("Undo", size="sm", elem_id="mw-objects-undo", min_width=130)
                clear_button = gr.Button("Clear objects", size="sm", elem_id="mw-objects-clear", min_width=130)
            picker = _picker(context, start, OBJECTS, draw_objects)
        # They can wait for SAM, so they must not take all of the server's threads.
        queued: dict[str, Any] = {"outputs": [picker, chosen], "concurrency_id": OBJECTS, "concurrency_limit": 2}
        edits = [
            picker.select(click, action, trigger_mode="multiple", show_progress_on=picker, **queued),
            undo_button.click(undo, **queued, **EVERY_CLICK),
            clear_button.click(clear, **queued, **EVERY_CLICK),
        ]
        chosen.input(choose_object, chosen, preprocess=False, **queued, **EVERY_CLICK)
        context.changed.change(adapt_objects, None, chosen, show_progress="hidden")
        with gr.Column():
            context.result(tab, OBJECTS, results.objects, [context.length], after=edits)


# -- live view ---------------------------------------------------------------------------------------------------------
OWN_CAMERA = "webcam"
CLIP = "current video"
NONE = "none"


def _live(context: Context, models: Models, first: Model, options: LiveOptions) -> None:
    fast = models.for_live_view(first)
    Pipeline(fast.net, fast.name, method=options.method, size=options.size)  # errors show now
    for name in options.compare:
        _estimator(name, models)
    sources = [*([options.name] if options.source else []), OWN_CAMERA, CLIP]
    dis = ["dis"] if importlib.util.find_spec("cv2") else []
    slower = [] if fast is first else [first.name]
    others = list(dict.fromkeys([*options.compare, *dis, *slower, *best_first(offline_flow_models())]))
    gr.Markdown(
        "**Live tracking.** Press “Start”, then click points to track them. Moving regions are tinted by their flow."
    )
    with gr.Row(equal_height=True):
        source = gr.Radio(sources, value=sources[0], label="Source", scale=4, min_width=320)
        compared = gr.Dropdown(
            [NONE, *((DIS if name == "dis" else name, name) for name in others)],
            value=next(iter(options.compare), NONE),
            label="Compare with",
            filterable=False,  # Enter would select the first name that contains the typed one
            elem_id="mw-live-compared",
            scale=2,
            min_width=240,
        )
        flow = gr.Checkbox(options.flow, label="Show flow", scale=1)
    with gr.Row():
        start = gr.Button("Start", variant="primary", elem_id="mw-live-start", min_width=130)
        stop = gr.Button("Stop", elem_id="mw-live-stop", min_width=130)
        undo = gr.Button("Undo point", elem_id="mw-live-undo", min_width=130)
        clear = gr.Button("Clear points", elem_id="mw-live-clear", min_width=130)

    # Gradio passes the script's arguments as one list, and no request.
    def live_view(asked: list[str]) -> dict[str, Any]:
        session = context.sessions.find(asked[0])
        if session is None:
            return {"ended": EXPIRED, "wrong": True}
        view = session.live.view(asked[1])
        if "warnings" in view:
            view["warnings"] = session.warning_texts(view["warnings"])
        return view | {"ended": session.uploads.with_names(view["ended"])} if "ended" in view else view

    def live_frame(given: list[Any]) -> bool:
        user, run, number, image = given
        session = context.sessions.find(user)
        return session is not None and session.live.push(run, int(number), base64.b64decode(image))

    shown = gr.HTML(
        html.note("Press “Start”."),
        elem_id="mw-live",
        js_on_load=PICKER + SCRIPT,
        server_functions=[live_view, live_frame],
    )
    with gr.Row():
        save = gr.Button(f"Save the last {KEPT_SECONDS:.0f} seconds", elem_id="mw-live-save", scale=1)
        files = gr.File(label="Video and tracks", file_count="multiple", interactive=False, scale=3, visible=False)

    def command_for(settings: Settings, compared: str, flow: bool) -> str:
        if settings.clip.stretched:  # the command cannot stretch the contrast
            return ""
        chosen: dict[str, Any] = {"compare": None if compared == NONE else compared, "no_flow": not flow}
        size = None if options.size == INPUT_SIDE else options.size
        return html.commands(settings.command("live", headless=True, **chosen, method=options.method, size=size))

    first_command = command_for(Settings(context.sessions.bundled, fast.name), compared.value, flow.value)
    command = gr.HTML(first_command, elem_id="mw-live-command")
    trouble = gr.HTML(elem_id="mw-live-trouble", min_height=90)

    def show_command(compared: str, flow: bool, request: gr.Request) -> str:
        session = context.session(request)
        return command_for(Settings(session.clip, models.for_live_view(session.model).name), compared, flow)

    def pipelines(session: Session, compared: str) -> tuple[Pipeline, ...]:
        model, size = models.for_live_view(session.model), options.size
        method = options.method if capabilities.has_flow(model.net) or options.method != "flow" else None
        others = [] if compared == NONE else [Pipeline(_estimator(compared, models), compared, size=size)]
        return Pipeline(model.net, model.name, method=method, size=size), *others

    def begin(source: str, compared: str, flow: bool, request: gr.Request) -> tuple[Any, ...]:
        session = context.session(request)
        opener: Callable[[], FrameSource] = partial(PushedFrames, "your webcam")
        try:
            if source == options.name and options.source is not None:
                opener = options.source
            elif source == CLIP:
                if not isinstance(session.clip, VideoClip):
                    raise ValueError(f"The live view needs a video, but {session.clip.name} are two images.")
                opener = partial(play_video, session.clip.path, loop=True, name=session.clip.name)
            clip = session.clip if source == CLIP else None
            run = session.live.start(opener, pipelines(session, compared), flow=flow, clip=clip)
        except html.FAILURES as error:
            return session.error(error), ""
        return live_element(str(request.session_hash), run, camera=source == OWN_CAMERA), ""

    def end(request: gr.Request) -> Any:
        return gr.skip() if context.session(request).live.stop() else html.note("Press “Start”.")

    def click(request: gr.Request, event: gr.EventData) -> None:
        context.session(request).live.click(*_position(event))

    def show_flow(flow: bool, request: gr.Request) -> None:
        if live := context.session(request).live.live:
            live.flow = flow

    def undo_point(request: gr.Request) -> None:
        if live := context.session(request).live.live:
            live.undo_point()

    def clear_points(request: gr.Request) -> None:
        if live := context.session(request).live.live:
            live.clear_points()

    def keep(source: str, request: gr.Request, progress: gr.Progress = gr.Progress()) -> tuple[Any, ...]:  # noqa: B008
        session = context.session(request)
        warnings: list[str] = []
        try:
            with session.work(LIVE) as work, session.uploads.result_folder(LIVE) as folder, collect_warnings(warnings):
                made = session.live.recent.save(folder, name=source, progress=work.watched(steps(progress)))
        except StoppedError:
            return gr.skip(), ""
        except html.FAILURES as error:
            return gr.skip(), session.error(error)
        return gr.File([str(path) for path in made], visible=True), session.warnings(warnings)

    def renew(compared: str, request: gr.Request) -> str:
        """Switch to the models chosen now, with the same points; stop a clip that was closed."""
        session = context.session(request)
        if session.live.clip not in (None, session.clip):
            session.live.stop()
        live = session.live.live
        try:
            names = [models.for_live_view(session.model).name, *([] if compared == NONE else [compared])]
            if live is not None and [pipeline.name for pipeline in live.pipelines] != names:
                live.pipelines = pipelines(session, compared)
        except html.FAILURES as error:
            return session.error(error)
        return ""

    quick: dict[str, Any] = {"show_progress": "hidden"}
    begun: dict[str, Any] = {"inputs": [source, compared, flow], "outputs": [shown, trouble], "show_progress_on": shown}
    start.click(begin, **begun)
    if options.source:
        context.loaded.then(begin, **begun)
    stop.click(end, None, shown, **quick)
    shown.select(click, None, None, **EVERY_CLICK)
    undo.click(undo_point, None, None, **EVERY_CLICK)
    clear.click(clear_points, None, None, **quick)
    flow.input(show_flow, flow, None, trigger_mode="always_last", **quick)
    save.click(keep, source, [files, trouble], show_progress_on=trouble, concurrency_id="long")
    gr.on([context.changed.change, compared.input], renew, compared, trouble, **quick)
    gr.on([context.changed.change, compared.change, flow.change], show_command, [compared, flow], command, **quick)


def _estimator(name: str, models: Models) -> Any:
    return make_peer(name, device=models.device) if is_peer(name) else models.load(name).net
