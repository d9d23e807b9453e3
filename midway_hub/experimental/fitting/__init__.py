"""Fit a motion field to one video, to track any point through all its frames (a reduced OmniMotion)."""

from midway_hub.experimental.fitting.video import FitSettings, FittedVideo, fit_frames, fit_video, write_fitted_tracks

__all__ = ["FitSettings", "FittedVideo", "fit_frames", "fit_video", "write_fitted_tracks"]
