"""Guess What Moves on a frozen encoder: a segmentation head learns from optical flow to mark the things that move.

After Choudhury, Karazija et al. (BMVC 2022). Here the head is linear, its first region is the background from the
start, and each region pays the distance to its own motion, so that no clustering has to merge the regions afterwards.

The head finds what could move, such as a parked scooter or a standing crowd. It misses thin parts, and things that
cover much of the border. It may include spray, shadows, and near scenery that moves against far scenery. Driving
cameras are untested. The held-out frames are the end of each video, so the run's score means little if nothing moves
there.
"""
