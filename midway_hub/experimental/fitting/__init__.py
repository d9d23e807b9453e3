"""Fit a motion field to one video, and then look up the track of any pixel (after OmniMotion)."""

from midway_hub.experimental.fitting.fitted import FittedVideo, write_fitted_tracks
from midway_hub.experimental.fitting.optimization import FitSettings
from midway_hub.experimental.fitting.video import fit_frames, fit_video

__all__ = ["FitSettings", "FittedVideo", "fit_frames", "fit_video", "write_fitted_tracks"]
