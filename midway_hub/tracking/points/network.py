"""The small recurrent network that chooses among the candidates of a tracked point."""

from dataclasses import dataclass
from functools import cache
from importlib.resources import files

import torch
import torch.nn.functional as F
from safetensors.torch import load
from torch import Tensor, nn

from midway_hub.registry import FIRST_RELEASE, Release
from midway_hub.tracking.patch_matching import MIN_LOGIT
from midway_hub.tracking.points.candidates import CANDIDATE_CUES, CANDIDATES, POINT_CUES

WIDTH = 48
MEMORY_DIM = 64
MODE_RADIUS = 12.0  # pixels; candidates much farther from the best one do not count, since nothing lies between them
INVALID = -60.0  # the score of a candidate that a point does not have


@dataclass(frozen=True)
class Decision:
    """The network's output for P points with K candidates each."""

    positions: Tensor  # (P, 2)
    log_weights: Tensor  # (P, K), the log-probability that a candidate is the right one
    weights: Tensor  # (P, K), each candidate's share in the position
    logits: Tensor  # (P, 2), that the point is visible and within each of the network's `tolerances`
    memory: Tensor  # (P, MEMORY_DIM)


class UnfusedGRUCell(nn.GRUCell):
    """A GRU cell that runs the same operations on every device; torch's has a CUDA kernel that no CPU can check."""

    def forward(self, inputs: Tensor, memory: Tensor) -> Tensor:
        input_reset, input_update, input_new = F.linear(inputs, self.weight_ih, self.bias_ih).chunk(3, 1)
        memory_reset, memory_update, memory_new = F.linear(memory, self.weight_hh, self.bias_hh).chunk(3, 1)
        reset = (input_reset + memory_reset).sigmoid()
        update = (input_update + memory_update).sigmoid()
        new = (input_new + reset * memory_new).tanh()
        return new + update * (memory - new)


class PointNetwork(nn.Module):
    """Weighs the candidates of points. It reads cues, never pixels, so synthetic clips suffice to train it."""

    tolerances = (2.0, 8.0)  # pixels of error: for the confidence, and for being reported as visible

    def __init__(self) -> None:
        super().__init__()
        self.kinds = nn.Parameter(torch.randn(len(CANDIDATES), WIDTH) * 0.3)
        self.candidate = nn.Linear(CANDIDATE_CUES, WIDTH)
        self.point = nn.Linear(POINT_CUES, WIDTH)
        self.embed = nn.Sequential(nn.SiLU(), nn.Linear(WIDTH, WIDTH), nn.SiLU())
        self.summarise = nn.Sequential(nn.Linear(2 * WIDTH + POINT_CUES, MEMORY_DIM), nn.SiLU())
        self.recurrence = UnfusedGRUCell(MEMORY_DIM, MEMORY_DIM)
        self.context = nn.Linear(2 * MEMORY_DIM, WIDTH)
        self.compare = nn.Linear(WIDTH, WIDTH)
        self.score = nn.Sequential(nn.SiLU(), nn.Linear(WIDTH, 1))
        self.judge = nn.Sequential(
            nn.Linear(WIDTH + 2 * MEMORY_DIM + 1, MEMORY_DIM), nn.SiLU(), nn.Linear(MEMORY_DIM, len(self.tolerances))
        )

    def forward(self, candidates: Tensor, valid: Tensor, cues: Tensor, point_cues: Tensor, memory: Tensor) -> Decision:
        """Decide on one frame, given the fields of `Candidates` and the memory of the frame before, or zeros."""
        # Embed each candidate, and remember what all of them say
        embedded = self.embed(self.candidate(cues) + self.kinds + self.point(point_cues)[:, None]) * valid[..., None]
        summary = self.summarise(torch.cat([embedded.mean(1), embedded.amax(1), point_cues], 1))
        memory = self.recurrence(summary, memory)
        context = torch.cat([summary, memory], 1)

        # Average the candidates around the best one
        scores = self.score(self.compare(embedded) + self.context(context)[:, None])[..., 0]
        log_weights = scores.masked_fill(~valid, INVALID).log_softmax(1)
        best = candidates.take_along_dim(log_weights.argmax(1)[:, None, None], 1)
        distances = (candidates - best).norm(dim=2)
        weights = (log_weights - (distances / MODE_RADIUS).square() / 2).clamp_min(MIN_LOGIT).softmax(1)
        positions = (weights[..., None] * candidates).sum(1)

        # Judge the result
        chosen = (weights[..., None] * embedded).sum(1)
        spread = (log_weights.clamp_min(MIN_LOGIT).exp() * distances.log1p()).sum(1, keepdim=True)
        logits = self.judge(torch.cat([chosen, context, spread], 1))
        return Decision(positions, log_weights, weights, logits, memory)


@cache
def bundled_network(device: torch.device, auxiliary: Release = FIRST_RELEASE) -> PointNetwork:
    """Return a trained network."""
    with torch.device("meta"):
        network = PointNetwork()
    network.load_state_dict(load((files("midway_hub") / auxiliary.point_tracker).read_bytes()), assign=True)
    return network.to(device).eval().requires_grad_(False)
