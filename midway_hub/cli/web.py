"""The commands whose results are shown in a browser: `demo` and `app`."""

import math
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from typer import Argument, Option

from midway_hub._utils import console
from midway_hub.cli import options as opt
from midway_hub.cli.results import show

if TYPE_CHECKING:
    from midway_hub.app.session import PageOptions

MAX_PORT = 65535
# The default limits of uploads, where others than the user of this machine can reach the web app.
PUBLIC_MAX_MB = 100
PUBLIC_MAX_SECONDS = 60
LIMIT_DEFAULT = "no limit; {} with --share, --no-token or a --host that other machines reach"
Port = Annotated[int, Option(max=MAX_PORT, help="Port to listen on.")]
OpenBrowser = Annotated[bool, Option("--open/--no-open", help="Open the web app in the browser.")]


def demo(
    video: Annotated[
        Path | None, Argument(help="A video, a folder of frames or a multi-page TIFF.", show_default="a sample clip")
    ] = None,
    out: Annotated[Path, opt.out_option("Folder for index.html and its videos and images.")] = Path("midway-demo"),
    model: opt.DefaultModel = None,
    frames: Annotated[int, Option(help="Number of frames whose features are written as images.")] = 6,
    *,
    runtime: opt.Runtime,
    as_json: opt.Json = False,
) -> None:
    """Show what the network makes of a video, on a web page.

    Open index.html in the output folder; it needs no server.

    Examples:
      midway-hub demo
      midway-hub demo clip.mp4 -o clip-demo
    """
    from midway_hub.app.demo import run_demo
    from midway_hub.models.running.devices import choose_device

    device = str(choose_device(runtime.device))
    names: list[str] = []
    with console.step_bars() as progress:
        page = run_demo(
            video,
            out=out,
            model=model,
            device=device,
            offline=runtime.offline,
            frames=frames,
            progress=progress,
            loaded=names.append,
        )
    show({"model": names[0], "open": str(page.absolute())}, as_json=as_json)


def app(
    model: opt.DefaultModel = None,
    host: Annotated[str, Option(help="Address to listen on; 0.0.0.0 allows other machines to connect.")] = "127.0.0.1",
    port: Port = 7860,
    share: Annotated[bool, Option("--share", help="Create a public link through Gradio's tunnel.")] = False,
    token: Annotated[
        bool, Option("--token/--no-token", help="Admit only those who have the token in the printed address.")
    ] = True,
    max_mb: Annotated[
        float | None,
        Option(help="Maximum size of an upload in megabytes.", show_default=LIMIT_DEFAULT.format(PUBLIC_MAX_MB)),
    ] = None,
    max_seconds: Annotated[
        float | None,
        Option(help="Maximum length of a video in seconds.", show_default=LIMIT_DEFAULT.format(PUBLIC_MAX_SECONDS)),
    ] = None,
    open_: OpenBrowser = True,
    *,
    runtime: opt.Runtime,
) -> None:
    """Start the web app, to try the models on your own videos.

    The printed address has a token, which visitors need also with --host and --share. Uploads are deleted after use.

    Examples:
      midway-hub app
      midway-hub app --port 8000 --no-open
    """
    for name, value in (("--max-mb", max_mb), ("--max-seconds", max_seconds)):
        if value is not None and not value > 0:
            raise ValueError(f"{name} must be above 0, got {value:g}")
    console.say("starting the web app: loading the model, and computing a first result")  # the imports take seconds

    from midway_hub.app.clips import Limits
    from midway_hub.app.server import is_private
    from midway_hub.app.session import PageOptions
    from midway_hub.models.running.devices import choose_device

    is_local = token and is_private(host, share=share)
    options = PageOptions(
        model=model,
        device=choose_device(runtime.device),
        offline=runtime.offline,
        any_model=is_local,
        limits=Limits(
            megabytes=max_mb or (math.inf if is_local else PUBLIC_MAX_MB),
            seconds=max_seconds or (math.inf if is_local else PUBLIC_MAX_SECONDS),
        ),
    )
    serve_app(options, host=host, port=port, share=share, token=token, open_browser=open_)


def serve_app(options: PageOptions, **server_options: Any) -> None:
    """Serve the web app as `app.server.serve` does, and print its address."""
    from midway_hub.app.server import serve

    def ready(address: str, public: str | None) -> None:
        console.say(f"open {address} (press Ctrl+C to stop)")
        if public:
            console.say(f"public link: {public}")

    serve(
        options,
        ready=ready,
        loaded=lambda name: console.say(f"model {name}"),
        progress=console.step_bars,
        **server_options,
    )
    console.say("stopped")
