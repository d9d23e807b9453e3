"""Synthetic scenes: textured flat layers and a moving camera, with exact flow, occlusion and classes."""

from midway_hub.training.data.synthetic.drawing import held_out_seeds
from midway_hub.training.data.synthetic.scenes import (
    WorldMoments,
    WorldPairs,
    render_alike,
    render_moments,
    render_pairs,
)
from midway_hub.training.data.synthetic.settings import (
    CLASSES,
    CLEAR,
    PALETTE,
    SHIFT_ONLY,
    STILL,
    EffectSettings,
    MotionSettings,
    TextureSettings,
    WorldSettings,
)
from midway_hub.training.data.synthetic.source import WorldSource

__all__ = [
    "CLASSES",
    "CLEAR",
    "PALETTE",
    "SHIFT_ONLY",
    "STILL",
    "EffectSettings",
    "MotionSettings",
    "TextureSettings",
    "WorldMoments",
    "WorldPairs",
    "WorldSettings",
    "WorldSource",
    "held_out_seeds",
    "render_alike",
    "render_moments",
    "render_pairs",
]
