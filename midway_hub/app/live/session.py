"""The live view of one user of the web app, and what it sends to `live.js`."""

import threading
from collections.abc import Callable, Sequence
from typing import Any
from uuid import uuid4

from midway_hub.app.html import escape, jpeg, jpeg_url
from midway_hub.app.live.drawing import RecentScale, draw_tracks
from midway_hub.app.live.pipeline import Pipeline
from midway_hub.app.live.recording import RecentViews
from midway_hub.app.live.runner import Live, View
from midway_hub.app.live.sources import FrameSource, PushedFrames

STOPPED = "Stopped. You can still save the recording."
REPLY_TIMEOUT = 1.0  # seconds until an empty reply to a browser
IDLE_TIMEOUT = 60.0  # seconds until a browser that no longer asks counts as gone
JPEG_QUALITY = 85
MAX_WARNINGS = 3  # shown at once


class LiveSession:
    """A user's live view."""

    def __init__(self) -> None:
        self.live: Live | None = None  # the running view
        self.clip: Any = None  # the user's clip, if that is played
        self.recent = RecentViews()
        self.run = ""  # the id of the last start
        self._scale = RecentScale()
        self._lock = threading.Lock()
        self._left = False

    def start(
        self, source: Callable[[], FrameSource], pipelines: Sequence[Pipeline], *, flow: bool, clip: Any = None
    ) -> str:
        """Start another view, and return its id."""
        self.stop()
        opened = source()
        with self._lock:
            if self._left:
                opened.close()
                raise RuntimeError("the page was closed")
            previous = self.live  # after a double click there are two starts
            self.clip = clip
            self.recent = RecentViews()
            self._scale = RecentScale()
            self.run = run = uuid4().hex
            self.live = Live(opened, pipelines, flow=flow, patience=IDLE_TIMEOUT)
        if previous is not None:
            previous.close()
        return run

    def stop(self) -> bool:
        """Stop the view and close its source; returns whether there was one."""
        with self._lock:
            live, self.live = self.live, None
        if live is not None:
            live.close()
        return live is not None

    def leave(self) -> None:
        with self._lock:
            self._left = True
        self.stop()

    def click(self, x: float, y: float) -> None:
        """Track a point, given as fractions of the frame's width and height."""
        live = self.live
        if live is not None and (views := self.recent.views):
            height, width = views[-1].original_size
            live.add_point(min(max(0.0, x), 1.0) * (width - 1), min(max(0.0, y), 1.0) * (height - 1))

    def push(self, run: str, number: int, encoded: bytes) -> bool:
        """Add a frame of the user's own camera; returns whether to send more."""
        live = self.live
        if live is None or run != self.run or live.ended or not isinstance(live.source, PushedFrames):
            return False
        live.source.push(number, encoded)
        return True

    def view(self, run: str) -> dict[str, Any]:
        """Wait for the next view.

        Returns:
            `panels`, each with an `image` (a data URL) and a `caption`, `status`, the frame rate, and the latest
            `warnings`; nothing on timeout; or the reason why it `ended`, and whether something went `wrong`.
        """
        live = self.live
        if live is None or run != self.run:
            return {"ended": STOPPED}
        try:
            view = live.take(REPLY_TIMEOUT)
        except Exception as error:  # of any kind, from the source or the network
            return {"ended": str(error) or type(error).__name__, "wrong": True}
        if view is not None:
            return self._render(view) | {"warnings": live.warnings[-MAX_WARNINGS:]}
        if self.live is not live:
            return {"ended": STOPPED}
        return {"ended": f"{live.source.name} has ended."} if live.ended else {}

    def _render(self, view: View) -> dict[str, Any]:
        images = self._scale.tint(view)
        jpegs = [jpeg(image, JPEG_QUALITY) for image in images]
        self.recent.append(view, jpegs)

        panels = []
        for index, prediction in enumerate(view.predictions):
            encoded = jpegs[index]
            caption = f"{prediction.name}: {1000 * prediction.seconds:.0f} ms per frame"
            if prediction.ids:
                drawn = draw_tracks(images[index], self.recent.views, index)
                encoded = jpeg(drawn.crop((0, 0, *images[index].size)), JPEG_QUALITY)  # the browser shows the caption
                caption += f", {int((~prediction.points.lost).sum())} of {len(prediction.ids)} points tracked"
            panels.append({"image": jpeg_url(encoded), "caption": caption})

        status = f"{view.rate:.1f} frames per second, {view.dropped:.0%} of frames dropped."
        if any(prediction.flow is not None for prediction in view.predictions):
            status += f" Full colour means {self._scale.largest:g} px of motion or more."
        return {"panels": panels, "status": status}


def live_element(user: str, run: str, *, camera: bool) -> str:
    """Return the element that `live.js` fills; `camera` asks it for the frames of the browser's own camera."""
    data = f'data-user="{escape(user)}" data-run="{escape(run)}" data-camera="{"yes" if camera else ""}"'
    return f'<div class="mw-live" {data}><p class="mw-soft" role="status">Waiting for the first frame …</p></div>'
