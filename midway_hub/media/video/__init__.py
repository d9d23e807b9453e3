"""Frame-exact reading of clips (videos, folders of frames, TIFF stacks): one interface, several decoders behind it."""

from midway_hub.media.video.choose import READERS, available_readers, open_images, open_video
from midway_hub.media.video.depth import as_uint8
from midway_hub.media.video.reader import FrameReader, VideoError

__all__ = ["READERS", "FrameReader", "VideoError", "as_uint8", "available_readers", "open_images", "open_video"]
