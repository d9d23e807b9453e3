"""Collages: pairs of frames with exact flow, made of photographs and of objects that are cut out of photographs."""

from midway_hub.training.data.collages.examples import CollageExamples, CollageFlow
from midway_hub.training.data.collages.settings import CollageSettings

__all__ = ["CollageExamples", "CollageFlow", "CollageSettings"]
