"""The all-pairs flow head, which keeps small subjects that move against their background."""

from midway_hub.models.heads.all_pairs.head import AllPairsHead, AllPairsHeadConfig

__all__ = ["AllPairsHead", "AllPairsHeadConfig"]
