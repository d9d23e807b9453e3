"""Real-time point tracking and optical flow on a camera or a video."""

from midway_hub.app.live.recording import Recent, write_live
from midway_hub.app.live.sources import FrameSource, PushedFrames, SharedSource, open_camera, play_video
from midway_hub.app.live.watching import Live, View, Watched, Watcher

__all__ = [
    "FrameSource",
    "Live",
    "PushedFrames",
    "Recent",
    "SharedSource",
    "View",
    "Watched",
    "Watcher",
    "open_camera",
    "play_video",
    "write_live",
]
