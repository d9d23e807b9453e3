"""The web app's server."""

import importlib.util
import ipaddress
import os
import socket
import tempfile
import warnings
import webbrowser
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

from midway_hub._utils.console import stop_signals
from midway_hub._utils.plugins import how_to_install
from midway_hub._utils.progress import Progress, no_progress
from midway_hub._utils.warnings import log_warnings_once
from midway_hub.app.clips import Limits
from midway_hub.app.html import script
from midway_hub.app.session import Models, PageOptions
from midway_hub.app.work import MAX_PENDING

if TYPE_CHECKING:
    import gradio as gr

    from midway_hub.app.access import Access


MIN_GRADIO = "6.34"
GRADIO_DEPRECATIONS = "The `(docs|redoc)_url` parameter is deprecated"  # Gradio always passes these to FastAPI
QUICK_THREADS = 40  # for all events but long computations, which is Gradio's default
SYSTEM_FONTS = ["system-ui", "Segoe UI", "Roboto", "Helvetica Neue", "Noto Sans", "Arial", "sans-serif"]
SYSTEM_MONO = ["ui-monospace", "SFMono-Regular", "Menlo", "Consolas", "monospace"]


def need_gradio() -> None:
    """Raise an ImportError that says what to install if Gradio is missing or too old."""
    if importlib.util.find_spec("gradio") is None:
        raise ImportError(f"the web app needs Gradio, which is not installed: {how_to_install('gradio')}")
    from importlib.metadata import version

    from packaging.version import Version

    if Version(version("gradio")) < Version(MIN_GRADIO):
        raise ImportError(
            f"the web app needs Gradio {MIN_GRADIO} or later, got {version('gradio')}: pip install -U gradio"
        )


def serve(
    options: PageOptions,
    *,
    host: str = "127.0.0.1",
    port: int = 7860,
    share: bool = False,
    token: bool = True,
    open_browser: bool = False,
    ready: Callable[[str, str | None], None] = lambda address, public: None,
    loaded: Callable[[str], None] = lambda name: None,
    progress: Callable[[], AbstractContextManager[Progress]] = lambda: nullcontext(no_progress),
) -> None:
    """Serve the web app until SIGINT or SIGTERM, then delete all uploads.

    Args:
        token: Answer only requests that have the token in the page's address. Otherwise everybody is admitted.
        ready: Called with the page's address, and the public one if any.
        loaded: Called with the name of the model that users start with.
        progress: Opens a display for the progress of the result that the page opens with.

    Raises:
        OSError: The port is in use, or the network cannot be loaded.
    """
    need_gradio()
    _check_free(host, port)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="midway-hub-app-")))
        stack.enter_context(_environment(GRADIO_TEMP_DIR=str(folder / "transfers"), GRADIO_ANALYTICS_ENABLED="False"))
        stack.enter_context(log_warnings_once())  # a clip warns whenever it is opened, which every result does
        stack.enter_context(warnings.catch_warnings())
        warnings.filterwarnings("ignore", GRADIO_DEPRECATIONS)
        stopped = stack.enter_context(stop_signals())
        from midway_hub.app.access import Access
        from midway_hub.app.page import build_page

        for name in ("kept", "transfers"):
            (folder / name).mkdir()
        models = Models(options.device, offline=options.offline)
        first = models.load_default(options.model)
        loaded(first.name)
        with progress() as report:
            page, sessions = build_page(options, models, first, folder / "kept", report)
        stack.callback(page.close, verbose=False)
        stack.callback(sessions.close_all)  # first, since the process waits for running computations

        access = Access(host if is_private(host, share=share) else None) if token else None
        _, address, public = launch(
            page, folder / "kept", host=host, port=port, share=share, limits=options.limits, access=access
        )
        query = f"?token={access.token}" if access else ""
        ready(address + query, f"{public.rstrip('/')}/{query}" if public else None)
        if open_browser:
            webbrowser.open(f"{address}?token={access.single_use_token()}" if access else address)
        stopped.wait()


def launch(
    page: gr.Blocks, folder: Path, *, host: str, port: int, share: bool, limits: Limits, access: Access | None
) -> Any:
    """Start Gradio's server in the background, without telemetry and requests to other hosts."""
    import gradio as gr

    return page.launch(
        server_name=host,
        server_port=port,
        share=share,
        quiet=True,
        prevent_thread_lock=True,
        inbrowser=False,
        theme=gr.themes.Default(font=SYSTEM_FONTS, font_mono=SYSTEM_MONO),
        css=Path(__file__).with_name("page.css").read_text(encoding="utf-8"),
        js=script("copy.js"),
        footer_links=["settings"],
        run_history=False,
        enable_monitoring=False,
        mcp_server=False,
        ssr_mode=False,
        pwa=False,
        max_threads=MAX_PENDING + QUICK_THREADS,
        max_file_size=limits.max_bytes,
        allowed_paths=[str(folder)],
        app_kwargs={"middleware": access.middleware() if access else []},
    )


def is_private(host: str, *, share: bool) -> bool:
    """Whether only this machine can reach a server."""
    if share:
        return False
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def _check_free(host: str, port: int) -> None:
    """Refuse a port that is in use, before anything slow."""
    if not 1 <= port <= 65535:
        raise ValueError(f"port must be from 1 to 65535, got {port}")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with closing(socket.socket(family)) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host.strip("[]"), port))
        except OSError as error:
            raise OSError(f"cannot listen on {host}:{port} ({error.strerror}); choose another --port") from None


@contextmanager
def _environment(**values: str) -> Iterator[None]:
    before = {name: os.environ.get(name) for name in values}
    os.environ.update(values)
    try:
        yield
    finally:
        for name, value in before.items():
            os.environ.pop(name, None) if value is None else os.environ.__setitem__(name, value)
