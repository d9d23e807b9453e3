"""Audit of motion latents: do they encode motion, or leak the appearance of the target frame?"""
