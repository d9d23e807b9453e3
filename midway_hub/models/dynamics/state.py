"""The state of a rollout, from which it can be continued and branched, and its file."""

import json
import os
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from midway_hub._utils.files.atomic import refuse_irregular, whole_file
from midway_hub._utils.files.json import load_json
from midway_hub._utils.records import TensorRecord
from midway_hub.models.fingerprints import are_same_digests, is_same_fingerprint

KIND = "rollout_state"  # the key of a file's metadata
FORMAT = 1  # goes up when the contents of a file change their meaning


@dataclass(frozen=True, eq=False)
class RolloutState(TensorRecord):
    """Where B sequences stand after their last step. Pass it to `MidwayNetwork.rollout` to continue them.

    `state[i]` selects sequences by an integer, a slice, indices or a mask, and keeps the batch axis. The selection
    shares the tokens of the F first frames. `RolloutState.cat` joins states. Gradients pass through a state, until
    `detach` cuts them.

    Attributes:
        model: The name of the network that started it.
        weights: The fingerprint that this network's encoder and dynamics had then; empty if the code was compiled.
        grid: Patch grid (h, w).
        blocks: The encoder blocks of `tokens`, and then those of `predicted`.
        frames: For each sequence, the row of `tokens` that it started from.
        tokens: The first frames' features (F, 1+N, D), of the blocks that are not fed back.
        predicted: What is fed back of the finest levels, each (B, 1+N, D). Warping dynamics have none.
        displacement: With warping dynamics, how far each motion token has moved, (B, M, 2) in patches.
        is_loaded: Whether it was read from a file. Only then does `rollout` compare `weights` with its network.
        digests: The `sample_digests` of the same weights; empty if they were not recorded.
    """

    model: str
    weights: tuple[float, ...] = field(repr=False)
    grid: tuple[int, int]
    blocks: tuple[int, ...]
    frames: tuple[int, ...]
    tokens: tuple[Tensor, ...] = field(repr=False)
    predicted: tuple[Tensor, ...] = field(default=(), repr=False)
    displacement: Tensor | None = field(default=None, repr=False)
    is_loaded: bool = field(default=False, repr=False)
    digests: str = field(default="", repr=False)

    def __len__(self) -> int:
        return len(self.frames)

    def __getitem__(self, index: Any) -> Self:
        selected = torch.arange(len(self))[index.cpu() if isinstance(index, Tensor) else index]
        if selected.ndim > 1 or not selected.numel():
            raise IndexError(f"an index must select some of the {len(self)} sequences along one axis, got {index!r}")
        rows = selected.reshape(-1).tolist()
        return replace(
            self,
            frames=tuple(self.frames[row] for row in rows),
            predicted=tuple(each[rows] for each in self.predicted),
            displacement=None if self.displacement is None else self.displacement[rows],
        )

    @classmethod
    def cat(cls, states: Iterable[Self]) -> Self:
        """Join states along their batch axis, as for a batch from a replay buffer.

        Args:
            states: States of one network, on one device. They may be of different videos, and of different lengths.

        Returns:
            A state with all their sequences, in order.

        Raises:
            ValueError: There are no states, they differ in their grid, blocks or levels, or they were loaded from the
                files of different networks.
        """
        parts = [state._without_unused_frames() for state in states]
        if len(layouts := dict.fromkeys(part._layout() for part in parts)) != 1:
            raise ValueError(f"states are joined only if they share one layout, got {' and '.join(layouts) or 'none'}")

        # The joined state is compared with a network in place of all the loaded ones.
        loaded = [part for part in parts if part.is_loaded and part.weights]
        first = (loaded or parts)[0]
        for part in loaded[1:]:
            if not part.has_weights(torch.tensor(first.weights), first.digests):
                raise ValueError(f"the stored states came from different weights, of {first.model} and {part.model}")

        frames: list[int] = []
        offset = 0
        for part in parts:
            frames += [offset + frame for frame in part.frames]
            offset += max(part.frames) + 1
        return replace(
            first,
            frames=tuple(frames),
            tokens=tuple(map(torch.cat, zip(*(part.tokens for part in parts), strict=True))),
            predicted=tuple(map(torch.cat, zip(*(part.predicted for part in parts), strict=True))),
            displacement=None if first.displacement is None else torch.cat([part.displacement for part in parts]),
        )

    def has_weights(self, fingerprint: Tensor, digests: str) -> bool:
        """Return whether the weights with this fingerprint and these `sample_digests` started the state."""
        return is_same_fingerprint(torch.tensor(self.weights), fingerprint) and are_same_digests(self.digests, digests)

    @property
    def _width(self) -> int:
        return (*self.tokens, *self.predicted)[0].shape[-1]

    def _layout(self) -> str:
        """Describe what states must share to be joined."""
        return f"(grid {self.grid}, blocks {self.blocks}, width {self._width}, {len(self.predicted)} levels fed back)"

    def _without_unused_frames(self) -> Self:
        """Return the state with only the first frames that its sequences started from."""
        used, frames = torch.tensor(self.frames).unique(return_inverse=True)
        return replace(self, frames=tuple(frames.tolist()), tokens=tuple(each[used.tolist()] for each in self.tokens))

    def by_block(self) -> dict[int, Tensor]:
        """Return the tokens of each block: (B, 1+N, D), or (1, 1+N, D) if they serve all sequences.

        With warping dynamics, these are still the first frame's tokens: only `displacement` changes with each step.
        """
        rows = self.frames[:1] if len(set(self.frames)) == 1 else self.frames
        first = [each if rows == tuple(range(len(each))) else each[list(rows)] for each in self.tokens]
        return dict(zip(self.blocks, (*first, *self.predicted), strict=True))

    def save(self, path: str | os.PathLike[str]) -> Path:
        """Write the state, with only the first frames that its sequences started from.

        Args:
            path: A .safetensors file.

        Returns:
            The path.

        Raises:
            FileNotFoundError: Its folder does not exist.
            ValueError: It has another extension.
        """
        out = Path(path).expanduser()
        if out.suffix != ".safetensors":
            raise ValueError(f"a rollout's state is saved as .safetensors, got {out.name!r}")

        state = self._without_unused_frames()
        names = [f"tokens_{block}" for block in self.blocks[: len(self.tokens)]]
        names += [f"predicted_{block}" for block in self.blocks[len(self.tokens) :]]
        tensors = dict(zip(names, (*state.tokens, *state.predicted), strict=True))
        tensors |= {"frames": torch.tensor(state.frames), "weights": torch.tensor(self.weights, dtype=torch.float32)}
        if self.displacement is not None:
            tensors["displacement"] = self.displacement

        header = {"format": FORMAT, "model": self.model, "grid": self.grid, "blocks": self.blocks}
        header["digests"] = self.digests
        with whole_file(out) as partial:
            stored = {name: each.detach().cpu().contiguous() for name, each in tensors.items()}
            save_file(stored, partial, {KIND: json.dumps(header)})
        return out

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Self:
        """Read a state onto the CPU. `rollout` moves it to its network.

        Args:
            path: A file that `save` wrote.

        Raises:
            FileNotFoundError: There is no such file.
            ValueError: It is damaged, is not a state, or is of a later format.
        """
        file = Path(path).expanduser()
        refuse_irregular(file)
        try:
            with safe_open(file, "pt") as stored:
                header = load_json((stored.metadata() or {})[KIND])
                if header["format"] != FORMAT:
                    raise ValueError(f"it has format {header['format']}, not {FORMAT}; upgrade midway_hub")
                # Copies, because the file may be replaced while they are in use
                tensors = {name: stored.get_tensor(name).clone() for name in stored.keys()}  # noqa: SIM118
            return cls._from_stored(header, tensors)
        except (SafetensorError, LookupError, TypeError, ValueError) as error:
            reason = f"it lacks {error}" if isinstance(error, KeyError) else error
            raise ValueError(f"{file} cannot be read as the state of a rollout: {reason}") from error

    @classmethod
    def _from_stored(cls, header: dict[str, Any], tensors: dict[str, Tensor]) -> Self:
        blocks = tuple(header["blocks"])
        count = sum(f"tokens_{block}" in tensors for block in blocks)
        height, width = header["grid"]
        return cls(
            model=header["model"],
            weights=tuple(tensors["weights"].tolist()),
            grid=(height, width),
            blocks=blocks,
            frames=tuple(tensors["frames"].tolist()),
            tokens=tuple(tensors[f"tokens_{block}"] for block in blocks[:count]),
            predicted=tuple(tensors[f"predicted_{block}"] for block in blocks[count:]),
            displacement=tensors.get("displacement"),
            is_loaded=True,
            digests=header.get("digests", ""),
        )


# So that `torch.export` takes a `Rollout` as an output
torch.export.register_dataclass(RolloutState, serialized_type_name="midway_hub.RolloutState")
