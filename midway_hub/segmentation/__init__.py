"""Fitting a segmentation head to labelled images, on the patch features of a frozen encoder."""

from midway_hub.segmentation.fitting import fit_examples

__all__ = ["fit_examples"]
