"""Optical flow in files and in pictures."""

from midway_hub.media.flow.formats import FLOW_SUFFIXES, FlowField, FlowFileError, read_flow, write_flow
from midway_hub.media.flow.pictures import draw_arrows, error_picture, flow_picture, flow_wheel

__all__ = [
    "FLOW_SUFFIXES",
    "FlowField",
    "FlowFileError",
    "draw_arrows",
    "error_picture",
    "flow_picture",
    "flow_wheel",
    "read_flow",
    "write_flow",
]
