"""The attributes and methods that code written for timm or DINOv2 expects of a backbone."""

from collections.abc import Sequence
from numbers import Integral
from typing import Any

from torch import Tensor

from midway_hub.config import normalise_layers
from midway_hub.models.base import MidwayBase
from midway_hub.models.heads.base import patch_map


class TimmInterface(MidwayBase):
    """The feature extraction methods of timm and DINOv2, applied to the teacher encoder."""

    @property
    def embed_dim(self) -> int:
        """Width D of the encoder's features."""
        return self.config.embed_dim

    @property
    def num_features(self) -> int:
        """Width D of the encoder's features."""
        return self.config.embed_dim

    @property
    def patch_size(self) -> int:
        """Patch size in pixels."""
        return self.config.patch_size

    def forward_features(self, images: Tensor) -> Tensor:
        """Encode images, as timm's models do.

        Args:
            images: (B, 3, H, W), normalised; H and W multiples of the patch size.

        Returns:
            The last block's tokens (B, 1+N, D), CLS first.

        Raises:
            ValueError: The images are invalid.
        """
        last = self.config.depth - 1
        return self._frame(images, "images").tokens("teacher", (last,))[last]

    def forward_intermediates(
        self,
        images: Tensor,
        indices: int | Sequence[int] | None = None,
        *,
        return_prefix_tokens: bool = False,
        norm: bool = True,
        output_fmt: str = "NCHW",
        intermediates_only: bool = False,
    ) -> Any:
        """Return the final tokens (B, 1+N, D) and intermediate features, like timm's method of the same name.

        Args:
            images: (B, 3, H, W), normalised; H and W multiples of the patch size.
            indices: An integer n for the last n blocks, a sequence of block indices, or None for all blocks.
            return_prefix_tokens: Return each block as a pair of features and CLS token (B, 1, D).
            norm: Must be True; unlike in timm, the final norm is always applied.
            output_fmt: `NCHW` for grids (B, D, h, w), `NLC` for tokens (B, N, D).
            intermediates_only: Return only the intermediate features.

        Returns:
            The final tokens and a list with one entry per block; with `intermediates_only`, only the list.

        Raises:
            ValueError: The images are invalid, a block does not exist, or `norm` is False.
        """
        if output_fmt not in ("NCHW", "NLC"):
            raise ValueError(f"output_fmt must be 'NCHW' or 'NLC', got {output_fmt!r}")
        last, layers, grid = self._block_tokens(images, self.config.depth if indices is None else indices, norm)
        found: list[Any] = [patch_map(tokens, grid) if output_fmt == "NCHW" else tokens[:, 1:] for tokens in layers]
        if return_prefix_tokens:
            found = [(patches, tokens[:, :1]) for patches, tokens in zip(found, layers, strict=True)]
        return found if intermediates_only else (last, found)

    def get_intermediate_layers(
        self,
        images: Tensor,
        n: int | Sequence[int] = 1,
        *,
        reshape: bool = False,
        return_class_token: bool = False,
        norm: bool = True,
    ) -> tuple[Tensor, ...] | tuple[tuple[Tensor, Tensor], ...]:
        """Return patch features of encoder blocks, like DINOv2's and timm's method of this name. See also `encode`.

        Args:
            images: (B, 3, H, W), normalised; H and W multiples of the patch size.
            n: The last `n` blocks, or block indices; negatives count from the last.
            reshape: Return grids (B, D, h, w) instead of tokens (B, N, D).
            return_class_token: Return each block as a pair of patch features and CLS token (B, D).
            norm: Must be True; accepted for compatibility. The final norm is always applied.

        Returns:
            One entry per block: from early to late if `n` is an integer, otherwise in the order of `n`.

        Raises:
            ValueError: The images are invalid, a block does not exist, or `norm` is False.
        """
        _, layers, grid = self._block_tokens(images, n, norm)
        patches = [patch_map(tokens, grid) if reshape else tokens[:, 1:] for tokens in layers]
        if return_class_token:
            return tuple((found, tokens[:, 0]) for found, tokens in zip(patches, layers, strict=True))
        return tuple(patches)

    def _block_tokens(
        self, images: Tensor, n: int | Sequence[int], norm: bool
    ) -> tuple[Tensor, list[Tensor], tuple[int, int]]:
        """Return the last block's tokens, those of the chosen blocks, and the patch grid."""
        if not norm:
            raise ValueError("norm=False is not supported: the final norm is applied to the features of every block")
        depth = self.config.depth
        n = int(n) if isinstance(n, Integral) else n
        if isinstance(n, int) and not 1 <= n <= depth:
            raise ValueError(f"n must be between 1 and {depth} (the number of encoder blocks), got {n}")
        layers = normalise_layers(range(depth - n, depth) if isinstance(n, int) else n, depth)
        frame = self._frame(images, "images")
        tokens = frame.tokens("teacher", (depth - 1, *layers))
        return tokens[depth - 1], [tokens[layer] for layer in layers], frame.grid
