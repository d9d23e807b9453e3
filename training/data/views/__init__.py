"""Augmented views of a clip. `draw` samples their parameters, and `transforms` applies them on any device."""

from midway_hub.training.data.needs import ColorRecipe
from midway_hub.training.data.views.draw import ColourDraw, CropDraw, DinoViews, ViewDraw, ViewSettings, draw_views
from midway_hub.training.data.views.transforms import (
    apply_views,
    apply_views_batched,
    contact_sheet,
    normalise,
    normalise_views,
)

__all__ = [
    "ColorRecipe",
    "ColourDraw",
    "CropDraw",
    "DinoViews",
    "ViewDraw",
    "ViewSettings",
    "apply_views",
    "apply_views_batched",
    "contact_sheet",
    "draw_views",
    "normalise",
    "normalise_views",
]
