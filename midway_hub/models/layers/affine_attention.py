"""Attention that fits an affine motion model for every cell."""

import math

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.layers.flow import constant, places
from midway_hub.models.layers.modes import full_precision

MAX_KEYS = 512  # attention reads a regular subset of about so many cells, so its cost is linear in the frame's area
KEY_DIM = 12
MESSAGE_DIM = 5  # learned values that attention carries besides the moments of the fit
SIGMAS = (2.0, 6.0)  # initial radius of each attention head, in key spacings
RIDGE = 0.3  # on the affine slopes, in squared key spacings


class AffineAttention(nn.Module):
    """Fits an affine motion model for every cell by weighted least squares, with attention as the weights.

    The logit of a key is its similarity to the query, plus its confidence, minus a multiple of the squared distance
    that the query chooses. The fit needs only weighted means of coordinates, flow and their products, so one call of
    attention with these as values computes all fits.

    Args:
        dim: Width of the features.
        stride: Cells between the keys; by default as many as leave about `MAX_KEYS`.
    """

    def __init__(self, dim: int, stride: int | None = None) -> None:
        super().__init__()
        self.stride = stride
        self.query = nn.Linear(dim, len(SIGMAS) * (KEY_DIM + 1))
        self.key_value = nn.Linear(dim, len(SIGMAS) * (KEY_DIM + 1 + MESSAGE_DIM))

    def forward(self, features: Tensor, flow: Tensor) -> tuple[Tensor, Tensor]:
        """Map features (B, C, h, w) and flow (B, 2, h, w) to each head's fit (B, heads, 2, h, w) and messages."""
        batch, _, height, width = flow.shape
        heads = len(SIGMAS)
        stride = min(self.stride or math.ceil(math.sqrt(height * width / MAX_KEYS)), height, width)

        # Coordinates count key spacings from the centre
        centre = constant([(width - 1) / 2, (height - 1) / 2], flow).view(1, 2, 1, 1)
        coordinates = (places(flow) - centre) / stride
        query_xy = _tokens(coordinates, 1)[:, None]
        key_xy = _tokens(coordinates, stride)[:, None].expand(batch, heads, -1, -1)
        key_flow = _tokens(flow, stride)[:, None].expand(-1, heads, -1, -1)

        # -a |p - q|^2 is 2a p.q - a |q|^2, up to a term that the softmax ignores
        query, log_precision = _split_heads(self.query(_tokens(features, 1))).split([KEY_DIM, 1], 3)
        projected = _split_heads(self.key_value(_tokens(features, stride)))
        key, confidence, message = projected.split([KEY_DIM, 1, MESSAGE_DIM], 3)
        precision = (2 * (log_precision / 2).tanh()).exp() / (2 * constant(SIGMAS, flow).view(-1, 1, 1) ** 2)
        query = torch.cat([query * KEY_DIM**-0.5, 2 * precision * query_xy, -precision, torch.ones_like(precision)], 3)
        key = torch.cat([key, key_xy, key_xy.square().sum(3, keepdim=True), 2 * confidence], 3)

        # Weighted moments, in fp32: variances are differences of large numbers
        x, y = key_xy.split(1, 3)
        value = torch.cat([x, y, x * x, x * y, y * y, key_flow, x * key_flow, y * key_flow, message], 3)
        with full_precision(flow.device):
            means = F.scaled_dot_product_attention(query, key, value, scale=1.0)
        moments, message = means.transpose(2, 3).contiguous().split([value.shape[3] - MESSAGE_DIM, MESSAGE_DIM], 2)

        fitted = _evaluate_fit(moments, query_xy.transpose(2, 3))
        return fitted.unflatten(3, (height, width)), message.flatten(1, 2).unflatten(2, (height, width))


def _evaluate_fit(moments: Tensor, coordinates: Tensor) -> Tensor:
    """Solve the normal equations of moments (B, heads, 11, N); return the flow at coordinates (1, 1, 2, N)."""
    x, y, xx, xy, yy, flow, x_flow, y_flow = moments.split([1, 1, 1, 1, 1, 2, 2, 2], 2)

    # Covariances
    xx = xx - x * x + RIDGE
    xy = xy - x * y
    yy = yy - y * y + RIDGE
    x_flow = x_flow - x * flow
    y_flow = y_flow - y * flow

    determinant = xx * yy - xy * xy
    slope_x = (yy * x_flow - xy * y_flow) / determinant
    slope_y = (xx * y_flow - xy * x_flow) / determinant
    at_x, at_y = coordinates.split(1, 2)
    return flow + slope_x * (at_x - x) + slope_y * (at_y - y)


def _tokens(maps: Tensor, stride: int) -> Tensor:
    """Return every `stride`-th cell of maps (B, C, h, w) as tokens (B, N, C)."""
    return maps[..., stride // 2 :: stride, stride // 2 :: stride].flatten(2).transpose(1, 2)


def _split_heads(tokens: Tensor) -> Tensor:
    """Map tokens (B, N, heads * C) to (B, heads, N, C) in fp32."""
    return tokens.float().unflatten(2, (len(SIGMAS), -1)).transpose(1, 2)
