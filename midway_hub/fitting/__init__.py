"""A motion field fitted to one video, which tracks any point through all its frames (OmniMotion, reduced)."""

from midway_hub.fitting.video import FitSettings, FittedVideo, fit_frames, fit_video, write_fitted_tracks

__all__ = ["FitSettings", "FittedVideo", "fit_frames", "fit_video", "write_fitted_tracks"]
