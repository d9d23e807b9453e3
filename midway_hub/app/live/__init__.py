"""Real-time point tracking and optical flow on a camera or a video."""

from midway_hub.app.live.pipeline import Pipeline
from midway_hub.app.live.recording import write_live
from midway_hub.app.live.runner import Live
from midway_hub.app.live.sources import FrameSource, PushedFrames, SharedSource, open_camera, play_video

__all__ = ["FrameSource", "Live", "Pipeline", "PushedFrames", "SharedSource", "open_camera", "play_video", "write_live"]
