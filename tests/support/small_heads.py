"""Heads that are small enough for any test."""

CORRELATION = {
    "kind": "correlation", "pyramid_dims": [8, 12, 16], "depth": 1, "match_dim": 16, "hidden_dim": 8, "context_dim": 8,
    "motion_dim": 8, "levels": 3, "radius": 2, "updates": 2, "refinements": 2, "refine_dim": 8, "refine_radius": 1,
}  # fmt: skip

ALL_PAIRS = {"kind": "all_pairs", "encoder_dim": 8, "match_dim": 8, "hidden_dim": 8, "iterations": 2, "refine_dim": 8}
