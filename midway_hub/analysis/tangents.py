"""Pushing perturbations of single source tokens through a forward predictor: two ways to the same tangents."""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.nn.functional as F
from timm.layers.mlp import Mlp
from torch import Tensor, nn
from torch.func import jvp, vmap
from torch.overrides import TorchFunctionMode

from midway_hub.models.dynamics.attention import DynamicsLevel
from midway_hub.models.layers.blocks import GatingUnit, SelfAttentionBlock
from midway_hub.models.running.compilation import as_written

# torch's forward-mode derivative, one thread at a time and without torch's warning about its own code.

_ALONE = threading.RLock()


@contextmanager
def forward_mode() -> Iterator[None]:
    """Have `torch.func.jvp` to oneself.

    The level of differentiation that torch counts and the attention kernels that it may take are those of the whole
    process: of two threads, the one that is done first would end the other's.
    """
    with _ALONE, as_written():
        yield


# Attention whose forward-mode derivative stays small: torch's fused kernels have none, and its plain one fills
# memory.
# The maps of attention are never whole: they are made for some queries at a time, so that they stay in a CPU's
# cache.

VALUES = 2**20
"""Of an attention map at a time, for every direction of a batch; elsewhere than on a CPU, sixty-four times as many."""


class AttentionTangents(TorchFunctionMode):
    """Within it, `scaled_dot_product_attention` can be pushed forward by `torch.func.jvp`, many directions at once.

    Attention with a mask, dropout or fewer heads of keys than of queries is torch's own.
    """

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Take the place of attention, and of nothing else."""
        if func is F.scaled_dot_product_attention and len(args) == 3 and not any((kwargs or {}).values()):
            return _Attention.apply(*args)
        return func(*args, **(kwargs or {}))


class _Attention(torch.autograd.Function):
    """softmax(q kᵀ / √d) v of (..., L, d), (..., L', d) and (..., L', e)."""

    generate_vmap_rule = True

    @staticmethod
    def forward(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        return F.scaled_dot_product_attention(query, key, value)

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[Tensor, Tensor, Tensor], output: Tensor) -> None:
        ctx.save_for_forward(*inputs, output)

    @staticmethod
    def jvp(ctx: Any, query_moved: Tensor, key_moved: Tensor, value_moved: Tensor) -> Tensor:
        query, key, value, output = ctx.saved_tensors
        query, query_moved = (each * key.shape[-1] ** -0.5 for each in (query, query_moved))
        keys = torch.cat([key, key_moved], dim=-1).mT
        values = VALUES if key.device.type == "cpu" else 64 * VALUES
        at_once = max(1, values // (key.shape[-3] * key.shape[-2]))
        moved = []
        for some, some_moved, came in zip(
            query.split(at_once, -2), query_moved.split(at_once, -2), output.split(at_once, -2), strict=True
        ):
            weights = (some @ key.mT).softmax(dim=-1)
            slope = (torch.cat([some_moved, some], dim=-1) @ keys).mul_(weights)
            moved.append(slope @ value - slope.sum(dim=-1, keepdim=True) * came + weights @ value_moved)
        return torch.cat(moved, dim=-2)


# Derivatives, at given tokens, of what acts on each token by itself: LayerNorm, an MLP behind it, a gating unit.


class Scratch:
    """Memory by name that is used again and again: getting fresh memory costs more than some of the work done in it."""

    def __init__(self, like: Tensor) -> None:
        self._like = like
        self._kept: dict[str, Tensor] = {}

    def __call__(self, name: str, *shape: int) -> Tensor:
        """Return a tensor of that shape, holding whatever was left there."""
        if name not in self._kept or self._kept[name].shape != shape:
            self._kept[name] = self._like.new_empty(shape)
        return self._kept[name]


class NormMap:
    """LayerNorm's derivative at tokens (L, D): take out the mean and the part along the token, then scale."""

    def __init__(self, norm: nn.LayerNorm, tokens: Tensor) -> None:
        spread, mean = torch.var_mean(tokens, dim=-1, keepdim=True, correction=0)
        self.inverse = (spread + norm.eps).rsqrt()
        self.normalised = (tokens - mean) * self.inverse
        self.scale = self.inverse * norm.weight

    def push_at(self, place: Tensor, moved: Tensor) -> Tensor:
        """Return the tangents after the norm of tangents (T, K, D), or (K, D) for all, of the tokens `place` (T,)."""
        normalised = self.normalised[place, None]
        along = (moved * normalised).mean(dim=-1, keepdim=True)
        centred = moved - moved.mean(dim=-1, keepdim=True)
        return centred.addcmul(normalised, along, value=-1).mul_(self.scale[place, None])

    def compose(self, matrix: Tensor, at: slice) -> Tensor:
        """Turn matrices (n, out, D) of the tokens `at` that take tangents after the norm into such for before it.

        Works in place: this is a large part of the preparation.
        """
        matrix *= self.scale[at, None]
        normalised = self.normalised[at, None]
        parts = torch.cat([matrix.mean(dim=2, keepdim=True), matrix @ normalised.mT / matrix.shape[2]], dim=2)
        return matrix.baddbmm_(parts, torch.cat([torch.ones_like(normalised), normalised], dim=1), alpha=-1)


class NormedLinear:
    """A linear layer behind a LayerNorm, made ready for the tangents of all tokens: the norm costs one pass.

    `weight` is the layer's, (out, D); `gain` is the norm's own weight, (D,).
    """

    def __init__(self, norm: NormMap, weight: Tensor, gain: Tensor) -> None:
        scaled = weight * gain
        self._normalised = norm.normalised
        self._weight = scaled - scaled.mean(dim=1, keepdim=True)  # takes the mean out of what comes in
        self._along = norm.normalised @ self._weight.T

    def push(self, moved: Tensor) -> Tensor:
        """Map tangents (c, L, D) before the norm to (c, L, out), short of the norm's `inverse`."""
        along = (moved * self._normalised).mean(dim=-1, keepdim=True)
        return F.linear(moved, self._weight).addcmul_(self._along, along, value=-1)


class MlpMap:
    """`mlp(norm(x))` at tokens (L, D), its `output` there, and its derivative."""

    def __init__(self, norm: nn.LayerNorm, mlp: Mlp, tokens: Tensor) -> None:
        self.norm, self.first, self.second = NormMap(norm, tokens), mlp.fc1.weight, mlp.fc2.weight
        hidden = mlp.fc1(norm(tokens))
        with forward_mode():
            activated, self.slope = torch.func.jvp(mlp.act, (hidden,), (torch.ones_like(hidden),))
        self.output = mlp.fc2(activated)

    def push_at(self, place: Tensor, moved: Tensor) -> Tensor:
        """Map tangents (T, K, D), or (K, D) for all, of the tokens `place` (T,) to tangents (T, K, D)."""
        hidden = F.linear(self.norm.push_at(place, moved), self.first)
        return F.linear(hidden * self.slope[place, None], self.second)

    def matrices(self, at: slice, scratch: Scratch) -> Tensor:
        """Return (n, D, D), output by input, of the tokens `at`."""
        slope = self.slope[at, None]
        sloped = torch.mul(self.second, slope, out=scratch("sloped", len(slope), *self.second.shape))
        return self.norm.compose(sloped @ self.first, at)


class GateMap:
    """gate · x at tokens x (L, D), `gated`, and how it follows, through the gate, the tokens that the unit reads.

    The first `ungated` tokens, the motion tokens, have gate 1.
    """

    def __init__(self, unit: GatingUnit, read: Tensor, gated: Tensor, *, ungated: int) -> None:
        self.mlp = MlpMap(unit.norm, unit.mlp, read)
        self.gate = torch.sigmoid(self.mlp.output + unit.OPEN)
        self.gate[:ungated] = 1
        self.slope = gated * self.gate * (1 - self.gate)

    def push_at(self, place: Tensor, moved: Tensor) -> Tensor:
        """Map tangents (K, D) of what is read, at each of the tokens `place` (T,), to tangents (T, K, D)."""
        return self.mlp.push_at(place, moved) * self.slope[place, None]

    def matrices(self, at: slice, scratch: Scratch) -> Tensor:
        """Return (n, D, D), output by input, of the tokens `at`."""
        return self.mlp.matrices(at, scratch).mul_(self.slope[at, :, None])


# The forward predictor's derivative at one point, made ready for very many directions.
# `torch.func.jvp` runs the predictor again for every direction. Here all that depends on the point alone is worked
# out once. What a block does to a token by itself (gate, query, MLP with LayerNorm and residual) is composed into
# one D×D matrix per token; only what passes between tokens, through their keys and values, is left to be done per
# direction.

CACHED = 2**20  # values that a CPU's cache holds, about; elsewhere, sixty-four times as many are worked on at once


class LinearisedPredictor:
    """Tangents of a level's predicted tokens when one source token moves, by the derivative, which is worked out once.

    `motion` is (1, M, D), latents brought to the encoder's width; `source` (1, 1+N, D), the source's backward features.
    """

    def __init__(self, level: DynamicsLevel, motion: Tensor, source: Tensor) -> None:
        self.num_motion, self.chunk = motion.shape[1], 96 if source.device.type == "cpu" else 1024
        self.blocks: list[_Block] = []
        scratch = Scratch(source)
        entering = [torch.cat([motion, source], dim=1)[0]]
        for index, block in enumerate(level.predictor):
            gate = None
            if 0 < index <= len(level.gates):
                gate = GateMap(level.gates[index - 1], entering[-2], entering[-1], ungated=self.num_motion)
            self.blocks.append(_Block(block, entering[-1], gate, scratch, index=index))
            entering.append(self.blocks[-1].output)

    def __call__(self, tokens: Tensor, directions: Tensor) -> Tensor:
        """Move each of some source tokens (T,) int64, 0 for CLS, in each of some directions (K, D), one at a time.

        Returns the tangents of all predicted tokens, token by token, (T·K, 1+N, D), in memory that the next call writes
        to.
        """
        place = tokens + self.num_motion
        before, moved = None, self.blocks[0].push_one(place, directions)
        for index, block in enumerate(self.blocks[1:], start=1):
            before, moved = moved, block.push(moved, before)
            if index == 1:
                block.add_gate_of_one(moved, place, directions)
        return moved[:, self.num_motion :]


class _Block:
    """A predictor block at tokens (L, D): h = gate · x + attention(norm1(x)), then h + mlp(norm2(h)).

    Its derivative is own·dx + mixed·reach(dx) + gated·dx', all matrices per token, where dx' entered the block before
    (the gate reads that) and reach(dx) is what comes to a token through the keys and values of all. Of the first two
    blocks, what follows a single moving token by itself is not composed, as few directions need it.
    """

    def __init__(
        self, block: SelfAttentionBlock, tokens: Tensor, gate: GateMap | None, scratch: Scratch, *, index: int
    ) -> None:
        attention = block.attn
        self.scratch, self.out = scratch, f"moved {index % 3}"  # the next two blocks read what this one writes
        self.gate, self.norm = gate, NormMap(block.norm1, tokens)
        self.heads, self.qkv = attention.num_heads, attention.qkv.weight
        query, self.key, self.value = self._split(attention.qkv(block.norm1(tokens)), 3)
        self.query = query * attention.scale
        self.weights = (self.query @ self.key.mT).softmax(dim=-1)  # (heads, L, L)
        self.to_keys_values = NormedLinear(self.norm, self.qkv[tokens.shape[1] :], block.norm1.weight)
        self.arriving = self.weights * self.norm.inverse[:, 0]  # what the line above leaves out is left to these
        self.attended = self.weights @ self.value
        joined = attention.proj(self.attended.transpose(0, 1).flatten(1))
        after = (tokens if gate is None else gate.gate * tokens) + joined
        self.mlp = MlpMap(block.norm2, block.mlp, after)
        self.output = after + self.mlp.output
        cached = CACHED if tokens.device.type == "cpu" else 64 * CACHED
        self.tokens_at_once = max(1, cached // block.mlp.fc1.weight.numel())
        self.columns_at_once = max(1, cached // (2 * tokens.numel()))
        self.maps_at_once = max(1, cached // (4 * self.weights.numel()))
        self.query_slope = self._query_slope(attention.scale)
        self._compose(attention.proj.weight, own=index > 0, gated=gate is not None and index > 1)

    def _compose(self, join: Tensor, *, own: bool, gated: bool) -> None:
        """Work out the matrices, stored input by output."""
        length, dim = self.output.shape
        self.mixed = self.output.new_empty(length, dim, dim)
        self.own = torch.empty_like(self.mixed) if own else None
        self.gated = torch.empty_like(self.mixed) if gated else None
        to_query = self.qkv[:dim]
        join_heads = join.unflatten(1, (self.heads, -1)).transpose(0, 1)  # (heads, D, D / heads)
        for start in range(0, length, self.tokens_at_once):
            at = slice(start, start + self.tokens_at_once)
            after = self.mlp.matrices(at, self.scratch)
            after.diagonal(dim1=1, dim2=2).add_(1)
            torch.bmm(join.T.expand_as(after), after.mT, out=self.mixed[at])
            if self.own is not None:
                through_query = (join_heads @ self.query_slope[at]).transpose(1, 2).flatten(2) @ to_query
                matrix = self.norm.compose(through_query, at)
                matrix.diagonal(dim1=1, dim2=2).add_(1 if self.gate is None else self.gate.gate[at])
                torch.bmm(matrix.mT, after.mT, out=self.own[at])
            if self.gated is not None and self.gate is not None:
                torch.bmm(self.gate.matrices(at, self.scratch).mT, after.mT, out=self.gated[at])

    def _query_slope(self, scale: float) -> Tensor:
        """How what a token attends to follows its own query: covariances of value and key, (L, heads, d, d)."""
        key = self.key * scale
        outer = (self.value[..., :, None] * key[..., None, :]).flatten(2)
        second = (self.weights @ outer).unflatten(2, (self.value.shape[-1], -1))
        second.addcmul_(self.attended[..., :, None], (self.weights @ key)[..., None, :], value=-1)
        return second.transpose(0, 1)

    def push(self, moved: Tensor, before: Tensor | None) -> Tensor:
        """Map tangents (C, L, D); `before` are those that entered the block before."""
        columns, length, dim = moved.shape
        reached = self.scratch("reached", length, columns, dim).transpose(0, 1)
        for some, into in zip(moved.split(self.columns_at_once), reached.split(self.columns_at_once), strict=True):
            self._reach(some, into)
        pushed = torch.bmm(moved.transpose(0, 1), self.own, out=self.scratch(self.out, length, columns, dim))
        pushed.baddbmm_(reached.transpose(0, 1), self.mixed)
        if before is not None and self.gated is not None:
            pushed.baddbmm_(before.transpose(0, 1), self.gated)
        return pushed.transpose(0, 1)

    def push_one(self, place: Tensor, directions: Tensor) -> Tensor:
        """Map tangents that are `directions` (K, D) at one of the tokens `place` (T,), ungated, and zero elsewhere."""
        reached = self._reach_from_one(place, directions).transpose(0, 1)
        pushed = torch.bmm(reached, self.mixed, out=self.scratch(self.out, *reached.shape)).transpose(0, 1)
        _add_at(pushed, place, directions + self.mlp.push_at(place, directions))
        return pushed

    def add_gate_of_one(self, pushed: Tensor, place: Tensor, directions: Tensor) -> None:
        """Add what the gate makes of tangents that, before the block before, were `directions` at one token."""
        if self.gate is not None:
            moved = self.gate.push_at(place, directions)
            _add_at(pushed, place, moved + self.mlp.push_at(place, moved))

    def _split(self, joined: Tensor, parts: int) -> tuple[Tensor, ...]:
        """(..., L, parts·D) to `parts` times (..., heads, L, D / heads)."""
        return joined.unflatten(-1, (parts, self.heads, -1)).movedim(-3, 0).transpose(-3, -2).unbind(0)

    def _reach(self, moved: Tensor, into: Tensor) -> None:
        """Write what comes to tokens when keys and values of all follow `moved` (c, L, D)."""
        keys, values = self._split(self.to_keys_values.push(moved), 2)
        by_head = into.unflatten(-1, (self.heads, -1)).transpose(1, 2)
        parts = (each.split(self.maps_at_once) for each in (keys, values, by_head))
        for key, value, part in zip(*parts, strict=True):
            slope = self.query @ key.mT  # (c, heads, L, L)
            slope *= self.arriving
            mixed = slope @ self.value
            mixed.addcmul_(slope.sum(dim=-1, keepdim=True), self.attended, value=-1)
            part.copy_(mixed.add_(self.arriving @ value))

    def _reach_from_one(self, place: Tensor, directions: Tensor) -> Tensor:
        """What comes to tokens, (T·K, L, D), when query, key and value of one of the tokens `place` (T,) move."""
        qkv = F.linear(self.norm.push_at(place, directions), self.qkv)
        queries, keys, values = self._split(qkv, 3)  # each (T, heads, K, D / heads)
        length, dim = self.output.shape
        reached = self.scratch("reached", length, len(place) * len(directions), dim).transpose(0, 1)
        for one, key, value, into in zip(place, keys, values, reached.split(len(directions)), strict=True):
            weight = self.weights[:, :, one, None]  # (heads, L, 1)
            off = (self.value[:, one, None] - self.attended) * weight
            slope = key @ self.query.mT  # (heads, K, L)
            mixed = value[:, :, None] * weight[:, None]
            mixed.addcmul_(slope[..., None], off[:, None])
            into.unflatten(-1, (self.heads, -1)).copy_(mixed.permute(1, 2, 0, 3))
        own = (queries @ self.query_slope[place].mT).transpose(1, 2).flatten(2)
        _add_at(reached, place, own)
        return reached


def _add_at(pushed: Tensor, place: Tensor, moved: Tensor) -> None:
    """Add `moved` (T, K, D) to tangents (T·K, L, D) at the token that each belongs to."""
    columns = torch.arange(len(pushed), device=pushed.device)
    pushed[columns, place.repeat_interleave(moved.shape[1])] += moved.flatten(0, 1)


MATRICES = 6 * 2**30  # bytes that a linearised predictor's matrices may take; beyond that, `JvpPush` serves
PAYS = 768
"""A predictor of width D is linearised for D²/768 directions or more: 5 of the bundled network, 192 of a ViT-S."""


class JvpPush:
    """By `torch.func.jvp`, for any predictor that has `predict(motion, source) -> (1, 1+N, D)`."""

    def __init__(self, predictor: nn.Module, motion: Tensor, source: Tensor) -> None:
        self.predictor, self.motion, self.source = predictor, motion, source
        # On a CPU attention maps that stay in its cache; anywhere, maps that fit into memory.
        fast, scores = (8, 2**25) if source.device.type == "cpu" else (128, 2**28)
        self.chunk = max(1, min(fast, scores // (motion.shape[1] + source.shape[1]) ** 2))

    def __call__(self, tokens: Tensor, directions: Tensor) -> Tensor:
        def tangent(token: Tensor, direction: Tensor) -> Tensor:
            moved = torch.zeros_like(self.source).index_copy(1, token[None], direction[None, None])
            return jvp(lambda source: self.predictor.predict(self.motion, source), (self.source,), (moved,))[1][0]

        with forward_mode(), AttentionTangents():
            return vmap(tangent)(tokens.repeat_interleave(len(directions)), directions.repeat(len(tokens), 1))


def matrix_bytes(level: DynamicsLevel, motion: Tensor, source: Tensor) -> int:
    """Return the memory that the matrices of a `LinearisedPredictor` take."""
    count = 2 * len(level.predictor) - 1 + max(0, len(level.gates) - 1)
    return count * (motion.shape[1] + source.shape[1]) * source.shape[2] ** 2 * source.element_size()


def make_push(
    predictor: nn.Module, motion: Tensor, source: Tensor, *, directions: int
) -> JvpPush | LinearisedPredictor:
    """Return the faster way for so many directions, as far as memory allows; its `chunk` says how many at once.

    `motion` is (1, M, D), latents brought to the encoder's width, `source` (1, 1+N, D), the source's backward features.
    Only the network's own kind of predictor is linearised by hand.
    """
    pays = PAYS * directions >= source.shape[-1] ** 2
    if type(predictor) is DynamicsLevel and pays and matrix_bytes(predictor, motion, source) <= MATRICES:
        return LinearisedPredictor(predictor, motion, source)
    return JvpPush(predictor, motion, source)
