"""Dynamics between two frames: the paper's (`attention`), their narrow form (`projected`), and warping (`warp`)."""
