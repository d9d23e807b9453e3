"""Downstream tasks for the training engine: optical flow, semantic segmentation and motion segmentation."""
