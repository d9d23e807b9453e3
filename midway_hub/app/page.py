"""The layout of the web app, and its controls for the clip, the frames and the model."""

import shutil
from pathlib import Path
from typing import Any
from uuid import uuid4

import gradio as gr

from midway_hub._utils.progress import Progress, no_progress
from midway_hub._utils.warnings import collect_warnings
from midway_hub.app import html, results, tabs
from midway_hub.app.clips import SampleClip
from midway_hub.app.excerpts import MAX_LENGTH
from midway_hub.app.session import Model, Models, PageOptions, Session, Sessions
from midway_hub.app.tabs import Context, clamped, steps
from midway_hub.app.work import UPLOAD, StoppedError
from midway_hub.media.samples import sample_clip
from midway_hub.media.video import open_video
from midway_hub.registry import best_first, get_entry, list_models

TITLE = "Midway Network"
INTRO = (
    "Segmentation, flow, tracks and motion latents from one network. Upload a video, or explore the sample clip. "
    "The default model has heads that were trained with labels, and is not the paper's."
)
TRANSFERS_LIVE = 600  # seconds after which Gradio deletes its copies of transferred files
TAKE_LAST_UPLOAD = (
    "() => { const name = sessionStorage.getItem('mw-upload'); sessionStorage.removeItem('mw-upload'); return name; }"
)
"""Returns the name of the upload that `player.js` saw last in this tab of the browser, and forgets it."""
TAKE_FILES = "files => [null, files, files.map(file => file.orig_name)]"
"""Empties the upload field, which would add the next file to those that it lists.

Returns its files and their original names, since Gradio removes characters such as ? and : from their paths here.
"""


class Controls:
    """The controls for the clip and its frames, placed in `above`, and for the model, placed in `below`."""

    def __init__(
        self,
        context: Context,
        models: Models,
        options: PageOptions,
        start: Session,
        length: gr.Slider,
        above: gr.Column,
        below: gr.Column,
    ) -> None:
        self.context, self.models, self.options = context, models, options
        self.names = list(dict.fromkeys([start.model.name, *best_first(list_models())]))
        limits = str(options.limits)
        last = len(start.clip) - 1

        with above:
            with gr.Row():
                with gr.Column(min_width=280):
                    field = gr.File(
                        label=f"A video (up to {limits}) or two images" if limits else "A video or two images",
                        file_count="multiple",
                        height=130,
                        elem_id="mw-upload",
                    )
                    files = gr.File(file_count="multiple", visible=False)
                    names = gr.JSON(visible=False)
                    bundled = gr.Button("Use the sample clip", size="sm", elem_id="mw-bundled")
                with gr.Column(min_width=260):
                    self.film = gr.HTML(**self._player(start), elem_id="mw-film", js_on_load=html.script("player.js"))
                with gr.Column(min_width=260):
                    slider: dict[str, Any] = {"step": 1, "buttons": []}
                    self.source = gr.Slider(
                        0, last - 1, start.source, label=_start_label(start), elem_id="mw-source", **slider
                    )
                    self.gap = gr.Slider(1, last, start.gap, label="Frame step", elem_id="mw-gap", **slider)
                    length.render()
            self.trouble = gr.HTML(
                elem_id="mw-trouble", js_on_load=html.script("upload.js"), max_bytes=options.limits.max_bytes
            )
            last_upload = gr.Textbox(visible=False, elem_id="mw-last-upload")
            self.warning = gr.HTML(_warnings(start), elem_id="mw-warning")

        with below, gr.Row():
            with gr.Column(min_width=260):
                self.model = gr.Dropdown(
                    self._choices(start),
                    value=start.model.name,
                    label="Model (licence)",
                    filterable=False,  # Enter would select the first name that contains the typed one
                    elem_id="mw-model",
                )
                with gr.Row(visible=options.any_model):
                    label = "Or a Hugging Face repository, folder or file"
                    other = gr.Textbox(label=label, scale=4, min_width=160, elem_id="mw-other")
                    load = gr.Button("Load", scale=1, min_width=70, elem_id="mw-load")
            with gr.Column(min_width=260):
                self.about = gr.HTML(html.facts(start.model.facts), elem_id="mw-about")

        self.shown = [
            self.trouble,
            self.warning,
            self.film,
            self.about,
            self.model,
            self.source,
            self.gap,
            context.changed,
        ]
        upload: dict[str, Any] = {"concurrency_id": UPLOAD, "concurrency_limit": 4, "show_progress_on": self.film}
        taken = field.upload(None, field, [field, files, names], js=TAKE_FILES)
        taken.then(self.upload, [files, names], self.shown, trigger_mode="multiple", **upload)
        self.trouble.submit(self.refuse_size, None, self.trouble, show_progress="hidden")
        context.loaded.then(_upload_gone, last_upload, self.trouble, js=TAKE_LAST_UPLOAD, show_progress="hidden")
        bundled.click(self.go_back, None, self.shown, show_progress="hidden")
        about: dict[str, Any] = {"outputs": self.shown, "show_progress_on": self.about, "concurrency_limit": 2}
        self.model.input(self.choose, self.model, trigger_mode="multiple", **about)
        gr.on([load.click, other.submit], self.choose, other, trigger_mode="multiple", **about)
        sliders = [self.source, self.gap]
        quiet: dict[str, Any] = {"show_progress": "hidden", "trigger_mode": "always_last"}
        scrubbed = [self.source, self.film, context.changed]
        gr.on([slider.input for slider in sliders], self.scrub, sliders, scrubbed, preprocess=False, **quiet)

    def upload(
        self,
        paths: list[str] | None,
        names: list[str],
        request: gr.Request,
        progress: gr.Progress = gr.Progress(),  # noqa: B008
    ) -> tuple[Any, ...]:
        """Open uploaded files, and cancel an earlier upload that is still being opened."""
        session = self.context.session(request)
        try:
            with session.work(UPLOAD) as work:
                session.open_uploaded(paths or [], work.watched(steps(progress)), [*map(str, names)])
        except StoppedError:
            return tuple(gr.skip() for _ in self.shown)
        except html.FAILURES as error:
            # The upload before it may have been opened too late to be cancelled, and not be shown yet.
            return session.error(error), *self._all(session)[1:]
        return self._all(session)

    def refuse_size(self, event: gr.EventData) -> str:
        """Explain why `upload.js` did not send some files."""
        return html.note(self.options.limits.size_message(event._data["names"], event._data["size"]), "wrong")

    def go_back(self, request: gr.Request) -> tuple[Any, ...]:
        session = self.context.session(request)
        session.open_bundled(self.context.sessions.bundled)
        return self._all(session)

    def choose(
        self,
        name: str,
        request: gr.Request,
        progress: gr.Progress = gr.Progress(),  # noqa: B008
    ) -> tuple[Any, ...]:
        session, name = self.context.session(request), (name or "").strip()
        progress(0, desc=f"loading {name}")
        try:
            if not name:
                raise ValueError("Enter a Hugging Face repository (owner/name), a folder or a file.")
            if not self.options.any_model and name not in self.names:
                raise ValueError(f"{name!r} is not available on this server. Choose a model from the list.")
            session.load_model(name, self.models)
        except StoppedError:
            return tuple(gr.skip() for _ in self.shown)
        except html.FAILURES as error:
            # Shown beside the model's controls, which are far from the top of the page.
            changed = {
                self.about: session.error(error) + html.facts(session.model.facts),
                self.model: self._model_list(session),
            }
            return tuple(changed.get(component, gr.skip()) for component in self.shown)
        return self._all(session)

    def scrub(self, source: float | None, gap: float | None, request: gr.Request) -> tuple[Any, ...]:
        """Choose the frames, show the time of the start frame, and move the player there."""
        session = self.context.session(request)
        session.choose_frames(source or 0, gap or 1)  # None while a field is empty
        return gr.update(label=_start_label(session)), gr.update(seconds=_player_time(session)), uuid4().hex

    def _player(self, session: Session) -> dict[str, Any]:
        """Return the player's HTML, and the properties that `player.js` watches."""
        upload = "" if session.clip is self.context.sessions.bundled else " and ".join(session.clip.files)
        return {"value": _film(session), "seconds": _player_time(session), "upload_name": upload}

    def _all(self, session: Session) -> tuple[Any, ...]:
        last = len(session.clip) - 1
        return (
            "",
            _warnings(session),
            gr.update(**self._player(session)),
            html.facts(session.model.facts),
            self._model_list(session),
            gr.Slider(
                maximum=max(1, last - 1), value=session.source, label=_start_label(session), interactive=last > 1
            ),
            gr.Slider(maximum=max(2, last), value=session.gap, interactive=last > 1),
            uuid4().hex,
        )

    def _model_list(self, session: Session) -> gr.Dropdown:
        return gr.Dropdown(self._choices(session), value=session.model.name)

    def _choices(self, session: Session) -> list[tuple[str, str]]:
        """Return the label and the name of the listed models, and of the one that the user has loaded."""
        licences = {name: get_entry(name).licence for name in list_models()}
        names = dict.fromkeys([*self.names, session.model.name])
        return [(f"{name} ({licences.get(name, 'licence unknown')})", name) for name in names]


def _warnings(session: Session) -> str:
    cut = session.clip.note and f"{session.clip.note} For the other frames, copy or download the file again."
    return "".join(html.note(text, "warn") for text in (cut, session.model.warning) if text)


def _upload_gone(name: str | None) -> Any:
    """Return a note on the upload that was open before the page was reloaded, if there was one."""
    if not name:
        return gr.skip()
    text = f"Your upload {name} is gone, because uploads are deleted when you reload or leave the page."
    return html.note(f"{text} This is the sample clip. Upload yours again to continue.", "warn")


def _start_label(session: Session) -> str:
    """Return the label of the start frame's slider, with that frame's time in minutes and seconds, as in players."""
    if session.film is None:
        return "Start frame"
    minutes, seconds = divmod(round(session.clip.times[session.source], 2), 60)
    return f"Start frame (at {minutes:.0f}:{seconds:05.2f})"


def _player_time(session: Session) -> float:
    """Return the position in seconds at which the player shows the start frame."""
    if session.film is None:
        return 0.0
    start, end = session.clip.times_of(range(session.source, session.source + 1))
    with open_video(session.film) as film:
        first = float(int(film.index.pts[0]) * film.index.time_base)  # browsers keep a file's late start
    # At the frame's exact time, rounding could show the frame before it.
    return first + start + min(0.002, (end - start) / 2)


def _film(session: Session) -> str:
    clip, (width, height) = session.clip, session.clip.original_size
    if session.film is None:
        return html.grid([(f"{clip.name}: two images of {width}×{height}{clip.remark}", next(clip.frames([0])))])
    facts = f"{clip.name}: {len(clip)} frames of {width}×{height}, {clip.times[-1]:.2f} s{clip.remark}"
    player = html.video(session.film, f"The clip, {facts}", seconds=_player_time(session))
    caption = f'<span class="mw-caption">{html.escape(facts)}</span>'
    if isinstance(clip, SampleClip) and clip.files == [clip.name]:
        caption += html.downloads({"the clip that the commands name": clip.path})
    return player + caption


def build_page(
    options: PageOptions, models: Models, first: Model, folder: Path, progress: Progress = no_progress
) -> tuple[gr.Blocks, Sessions]:
    """Build the page.

    Args:
        first: The model that users start with.
        folder: Folder of all uploads and results, which the page may serve.
        progress: Called while the result that the page opens with is computed.
    """
    sample = SampleClip(Path(shutil.copy(sample_clip(), folder)))
    if options.any_model:  # its users are on this machine, so their commands can name the installed file
        sample.files = [str(sample_clip())]
    sessions = Sessions(sample, lambda: first, folder, options.limits)
    start = sessions.of("start")
    opening = tabs.LIVE if options.live.first else tabs.OVERVIEW
    if opening == tabs.OVERVIEW and first.net.has_flow_head:  # computed once, so that every user sees it at once
        warnings: list[str] = []
        with collect_warnings(warnings):
            overview = results.overview(start, progress)
        overview = start.warnings(warnings) + overview
        sessions.ready |= {(opening,): overview, (opening, *start.key, results.LENGTH): overview}

    def arrive(request: gr.Request) -> None:
        sessions.of(str(request.session_hash)).works.open_tab = opening

    def leave(request: gr.Request) -> None:
        sessions.close(str(request.session_hash))

    with gr.Blocks(title=TITLE, analytics_enabled=False, delete_cache=(60, TRANSFERS_LIVE)) as page:
        gr.Markdown(f"# {TITLE}\n{INTRO}")
        length = gr.Slider(
            2,
            MAX_LENGTH,
            results.LENGTH,
            step=1,
            buttons=[],
            label="Number of frames",
            elem_id="mw-length",
            render=False,  # `Controls` places it
        )
        context = Context(sessions, gr.State(""), clamped(length), page.load(arrive, queue=False))
        above = gr.Column()
        with gr.Tabs(selected=opening):
            tabs.build(context, models, start, options.live)
        below = gr.Column()
        Controls(context, models, options, start, length, above, below)

        page.unload(leave)
    # Only long computations wait for each other.
    return page.queue(default_concurrency_limit=None), sessions
