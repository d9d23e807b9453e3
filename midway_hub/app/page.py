"""The interactive page: its controls for clip, model and frames, and what its tabs share."""

import shutil
from pathlib import Path
from typing import Any
from uuid import uuid4

import gradio as gr

from midway_hub.app import html, tabs
from midway_hub.app.clips import VideoClip
from midway_hub.app.figures import choose_moment
from midway_hub.app.session import UPLOAD, Model, Models, PageOptions, Session, Sessions, StoppedError
from midway_hub.app.tabs import Context, steps
from midway_hub.apply.writing import no_progress
from midway_hub.registry import get_entry, list_models
from midway_hub.samples import sample_clip

TITLE = "Midway Network"
INTRO = "Optical flow, point tracks, correspondence and features of a video, from one network."
TRANSFERS_LIVE = 600  # seconds after which Gradio deletes its copies of transferred files


class Controls:
    """The controls for clip, model and frames."""

    def __init__(self, context: Context, models: Models, options: PageOptions, start: Session) -> None:
        self.context, self.models, self.options = context, models, options
        names = list(dict.fromkeys([options.model, *list_models()]))
        licences = {name: get_entry(name).licence for name in list_models()}
        choices = [(f"{name} ({licences.get(name, 'licence unknown')})", name) for name in names]
        limits = options.limits
        with gr.Row():
            self.source = gr.Slider(
                0, len(start.clip) - 2, start.source, step=1, label="Source frame", buttons=[], elem_id="mw-source"
            )
            self.gap = gr.Slider(
                1, len(start.clip) - 1, start.gap, step=1, label="Gap to the next frame", buttons=[], elem_id="mw-gap"
            )
        self.trouble, self.warning = gr.HTML(elem_id="mw-trouble"), gr.HTML(_warning(start.model), elem_id="mw-warning")
        with gr.Row():
            with gr.Column(min_width=260):
                self.files = gr.File(
                    label=f"Your video, or two frames: at most {limits.megabytes:g} MB and {limits.seconds:g} s",
                    file_count="multiple",
                    file_types=["video", "image"],
                    height=180,
                    elem_id="mw-upload",
                )
                bundled = gr.Button("Back to the sample clip", size="sm", elem_id="mw-bundled")
            with gr.Column(min_width=260):
                self.film = gr.HTML(_film(start), elem_id="mw-film")
            with gr.Column(min_width=260):
                model = gr.Dropdown(choices, value=options.model, label="Model and its licence", elem_id="mw-model")
                with gr.Row(visible=options.any_model):
                    other = gr.Textbox(label="Or a Hub repo, folder, file", scale=4, min_width=160, elem_id="mw-other")
                    load = gr.Button("Load", scale=1, min_width=70, elem_id="mw-load")
                self.about = gr.HTML(html.facts(start.model.facts), elem_id="mw-about")
        self.shown = [self.trouble, self.warning, self.film, self.about, self.source, self.gap, context.changed]
        upload: dict[str, Any] = {"concurrency_id": UPLOAD, "concurrency_limit": 4, "show_progress_on": self.film}
        self.files.upload(self.upload, self.files, [self.files, *self.shown], **upload)
        bundled.click(self.go_back, None, self.shown, show_progress="hidden")
        about: dict[str, Any] = {"outputs": self.shown, "show_progress_on": self.about, "concurrency_limit": 2}
        model.input(self.choose, model, **about)
        gr.on([load.click, other.submit], self.choose, other, **about)
        sliders = [self.source, self.gap]
        quiet: dict[str, Any] = {"show_progress": "hidden", "trigger_mode": "always_last"}
        gr.on([slider.input for slider in sliders], self.scrub, sliders, context.changed, **quiet)

    def upload(
        self,
        paths: list[str] | None,
        request: gr.Request,
        progress: gr.Progress = gr.Progress(),  # noqa: B008
    ) -> tuple[Any, ...]:
        """Open uploaded files, and empty the upload field."""
        session = self.context.session(request)
        try:
            with session.work(UPLOAD) as work:
                session.open_uploaded(paths or [], work.watched(steps(progress)))
        except StoppedError:
            return None, *(gr.skip() for _ in self.shown)
        except html.FAILURES as error:
            return None, *self._failed(error)
        return None, *self._all(session)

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
                raise ValueError("no model is named: write a Hub repository (owner/name), a folder or a file")
            if not self.options.any_model and name not in (self.options.model, *list_models()):
                raise ValueError(f"this page offers the models of its list only, got {name!r}")
            session.use(self.models.load(name))
        except html.FAILURES as error:
            return self._failed(error)
        return self._all(session)

    def scrub(self, source: float, gap: float, request: gr.Request) -> str:
        self.context.session(request).choose_frames(source, gap)
        return uuid4().hex

    def _all(self, session: Session) -> tuple[Any, ...]:
        last = len(session.clip) - 1
        return (
            "",
            _warning(session.model),
            _film(session),
            html.facts(session.model.facts),
            gr.Slider(maximum=max(1, last - 1), value=session.source, interactive=last > 1),
            gr.Slider(maximum=max(2, last), value=session.gap, interactive=last > 1),
            uuid4().hex,
        )

    def _failed(self, error: BaseException) -> tuple[Any, ...]:
        return html.error(error), *(gr.skip() for _ in self.shown[1:])


def _warning(model: Model) -> str:
    return html.note(model.warning, "warn") if model.warning else ""


def _film(session: Session) -> str:
    clip, (width, height) = session.clip, session.clip.own_size
    if session.film is None:
        return html.grid([(f"{clip.name}: two frames of {width}×{height}{clip.remark}", next(clip.frames([0])))])
    facts = f"{clip.name}: {len(clip)} frames of {width}×{height}, {clip.times[-1]:.2f} s{clip.remark}"
    player = html.video(session.film, f"The clip, {facts}")
    return f'<div class="mw-film">{player}<span class="mw-caption">{html.escape(facts)}</span></div>'


def build_page(options: PageOptions, folder: Path) -> tuple[gr.Blocks, Sessions]:
    """Build the page.

    Args:
        folder: Folder of all uploads, which the page may serve.
    """
    models = Models(options.device, offline=options.offline, default=options.model)
    first = models.load(options.model)
    bundled = VideoClip(Path(shutil.copy(sample_clip(), folder)), "bikes.mp4, the sample clip")
    choose_moment(first.net, bundled)
    sessions = Sessions(bundled, lambda: models.load(options.model), folder, options.limits)
    start = sessions.of("start")
    if not options.live.first and first.net.has_flow_head:  # the first result is there when the page opens
        chosen = (tabs.HEAD, False)
        made = tabs.flow(start, no_progress, *chosen)
        sessions.ready |= {("flow",): made, ("flow", *start.key, *chosen): made}
    with gr.Blocks(title=TITLE, analytics_enabled=False, delete_cache=(60, TRANSFERS_LIVE)) as page:
        gr.Markdown(f"# {TITLE}\n{INTRO}")
        context = Context(sessions, gr.State(""), gr.State(tabs.LIVE if options.live.first else "flow"))
        with gr.Tabs(selected=tabs.LIVE if options.live.first else None):
            tabs.build(context, page, models, start, options.live)
        Controls(context, models, options, start)

        def leave(request: gr.Request) -> None:
            sessions.close(str(request.session_hash))

        page.unload(leave)
    # Only long computations wait for each other.
    return page.queue(default_concurrency_limit=None), sessions
