"""Fit a motion field to one video, and then look up the track of any pixel (after OmniMotion).

The fit tracks about 3,200 points through the clip. Small networks then learn which of the ten nearest tracks move with
a pixel, and when it is visible. OmniMotion (Wang et al., ICCV 2023) fits an invertible map to a canonical volume
instead. This field has no volume, so a track that is followed there and back returns only approximately.

It has these limits:

- It fits the first 48 frames by default, and at most 200. Longer clips get no more tracks, so theirs are sparser.
- Frames are fitted at a short side of 224 pixels. A larger size is reduced if the fit would need more than 3 GB. The
  folder takes about 0.5 MB per frame.
- It cannot follow what the tracker loses everywhere, and a thin or small part may move with its surroundings.
- It tends to report hidden points as visible. `confidence` is its visibility, so a threshold above 0.5 keeps fewer such
  points.

`track --from` needs the fitted video or a re-encoded copy, and numbers the frames as in that video. `FittedVideo.track`
takes the index of a fitted frame.
"""

from midway_hub.experimental.fitting.fitted import FittedVideo, write_fitted_tracks
from midway_hub.experimental.fitting.optimization import FitSettings
from midway_hub.experimental.fitting.video import fit_frames, fit_video

__all__ = ["FitSettings", "FittedVideo", "fit_frames", "fit_video", "write_fitted_tracks"]
