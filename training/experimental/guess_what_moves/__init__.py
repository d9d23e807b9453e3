"""Guess What Moves on a frozen encoder: a segmentation head learns from optical flow to mark the things that move.

After Choudhury, Karazija et al. (BMVC 2022). Here the head is linear, its first region is the background from the
start, and each region pays the distance to its own motion, so that no clustering has to merge the regions afterwards.
"""
