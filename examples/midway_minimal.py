"""The Midway Network (Hoang & Ren, ICLR 2026, arXiv 2510.05558) in one file, to be read and copied.

It needs only torch and safetensors. Start reading at `Dynamics.forward`, which is the paper's Figure 2, and at
`Pretraining.step`.

    net = Midway(Config())
    tokens = net.encode(frame)                                  # (B, 1+N, D)
    latents, predictions = net.infer_motion(frame, next_frame)  # (B, M, Dm) and (B, 1+N, D), by encoder block

    pretraining = Pretraining(net, epochs=300, steps_per_epoch=350, batch_size=200)
    for global_crops, local_crops, pairs in loader:
        losses = pretraining.step(global_crops, local_crops, pairs)
    torch.save(pretraining.state_dict(), "checkpoint.pt")       # with the optimizer and the step, to resume

    net.save_folder("my-network")
    net = Midway.from_folder("my-network")

The package midway_hub reads and writes the same folders. To get the authors' weights as one, call
`MidwayNetwork.from_pretrained("midway_vits").save_pretrained("midway_vits")`.

The recipe is the paper's, and needs the paper's scale: days on two GPUs. A small network learns only to blur with it.
The package's recipe `nano` learns on a CPU:
https://github.com/org/midway/blob/main/docs/training.md#learn-from-random-weights

Frames are (B, 3, H, W), normalised with ImageNet's mean and standard deviation. A frame has N patches and a CLS token,
which comes first. The encoder has the width D, and the M motion latents have the width Dm. The paper's symbols are:

    z_t, z_t+1    the encoder's tokens of the source frame and of the target frame
    v_t, v_t+1    their backward features, which are refined from the top level down
    m             the motion latents
    ẑ_t+1         the prediction of z_t+1

SPDX-License-Identifier: Apache-2.0
"""

import copy
import json
import math
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any, Self

import torch
import torch.nn.functional as F
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

Tokens = dict[int, Tensor]  # by encoder block

# Hyperparameters of pretraining (Table 8). A pair is the start and the end of a cosine schedule.
LEARNING_RATE = (5e-4, 1e-6)  # the start is for a batch of 256 pairs, and scales linearly
WEIGHT_DECAY = (0.04, 0.4)
TEACHER_MOMENTUM = (0.996, 1.0)
WARMUP_EPOCHS = 10
FREEZE_LAST_LAYER_EPOCHS = 1
MAX_GRADIENT_NORM = 3.0  # of each tensor
DROP_PATH = 0.1  # in the student's last block
STUDENT_TEMPERATURE = 0.1
TEACHER_TEMPERATURE = 0.04
CENTRE_MOMENTUM = 0.9
INITIAL_STD = 0.02


@dataclass(frozen=True)
class Config:
    """The architecture. The defaults are the paper's ViT-S."""

    image_size: int = 224
    patch_size: int = 16
    embed_dim: int = 384  # D
    depth: int = 12
    num_heads: int = 6
    mlp_ratio: float = 4.0
    levels: tuple[int, ...] = (8, 5, 2)  # the encoder blocks whose tokens are predicted, from the top down
    motion_dim: int = 192  # Dm
    num_motion_tokens: int = 10  # M
    midway_depth: int = 4
    midway_heads: int = 3
    backward_heads: int = 6
    predictor_depth: int = 4
    predictor_heads: int = 6


# The values that the paper's architecture has for the other keys of a checkpoint's config.json
PAPER_ARCHITECTURE = {
    **dict.fromkeys(("dynamics", "backward", "refinement", "gating"), True),
    **dict.fromkeys(("encoder", "encoder_image_size", "encoder_mlp_ratio", "layer_scale"), None),
    **dict.fromkeys(("projection_dim", "pair_decoder"), None),
    "model_type": "midway",
    "predictor": "attention",
    "positions": "learned",
    "position_resizing": "dino",
    "num_registers": 0,
    "num_channels": 3,
}


# Layers


def initialise(module: nn.Module) -> None:
    if isinstance(module, nn.Linear):
        nn.init.trunc_normal_(module.weight, std=INITIAL_STD)
        if module.bias is not None:
            nn.init.zeros_(module.bias)


def attend(query: Tensor, key: Tensor, value: Tensor, num_heads: int) -> Tensor:
    """Apply multi-head attention to tokens (B, L, D)."""
    query, key, value = (x.unflatten(2, (num_heads, -1)).transpose(1, 2) for x in (query, key, value))
    return F.scaled_dot_product_attention(query, key, value).transpose(1, 2).flatten(2)


def resize_positions(positions: Tensor, grid: tuple[int, int]) -> Tensor:
    """Resize the position embeddings (K, 1+N, D) of a square to a patch grid (h, w), with DINO's offset of 0.1."""
    side = math.isqrt(positions.shape[1] - 1)
    if grid == (side, side):
        return positions
    square = positions[:, 1:].transpose(1, 2).unflatten(2, (side, side))
    resized = F.interpolate(square, scale_factor=[(length + 0.1) / side for length in grid], mode="bicubic")
    return torch.cat([positions[:, :1], resized.flatten(2).transpose(1, 2)], dim=1)


class Mlp(nn.Module):
    def __init__(self, dim: int, ratio: float) -> None:
        super().__init__()
        self.fc1 = nn.Linear(dim, int(dim * ratio))
        self.fc2 = nn.Linear(int(dim * ratio), dim)

    def forward(self, x: Tensor) -> Tensor:
        return self.fc2(F.gelu(self.fc1(x)))


class Attention(nn.Module):
    def __init__(self, dim: int, num_heads: int, qkv_bias: bool = False) -> None:
        super().__init__()
        self.num_heads = num_heads
        self.qkv = nn.Linear(dim, 3 * dim, bias=qkv_bias)
        self.proj = nn.Linear(dim, dim)

    def forward(self, x: Tensor) -> Tensor:
        return self.proj(attend(*self.qkv(x).chunk(3, dim=2), self.num_heads))


class CrossAttention(nn.Module):
    def __init__(self, dim: int, num_heads: int) -> None:
        super().__init__()
        self.num_heads = num_heads
        self.projq = nn.Linear(dim, dim, bias=False)
        self.projk = nn.Linear(dim, dim, bias=False)
        self.projv = nn.Linear(dim, dim, bias=False)
        self.proj = nn.Linear(dim, dim)

    def forward(self, x: Tensor, memory: Tensor) -> Tensor:
        return self.proj(attend(self.projq(x), self.projk(memory), self.projv(memory), self.num_heads))


class Block(nn.Module):
    """A pre-norm transformer block. In the forward predictor, a gate scales the residual of its attention."""

    def __init__(self, dim: int, num_heads: int, ratio: float, qkv_bias: bool = False, eps: float = 1e-5) -> None:
        super().__init__()
        self.norm1 = nn.LayerNorm(dim, eps=eps)
        self.attn = Attention(dim, num_heads, qkv_bias)
        self.norm2 = nn.LayerNorm(dim, eps=eps)
        self.mlp = Mlp(dim, ratio)

    def forward(self, x: Tensor, gate: Tensor | float = 1.0, drop_rate: float = 0.0) -> Tensor:
        x = gate * x + self.drop_path(self.attn(self.norm1(x)), drop_rate)
        return x + self.drop_path(self.mlp(self.norm2(x)), drop_rate)

    def drop_path(self, branch: Tensor, rate: float) -> Tensor:
        """In training, skip a branch for a random share of the samples."""
        if not self.training or not rate:
            return branch
        return branch * branch.new_empty(len(branch), 1, 1).bernoulli_(1 - rate) / (1 - rate)


class BackwardBlock(nn.Module):
    """A backward layer: the tokens of a level attend to each other, and then to those of the level above."""

    def __init__(self, dim: int, num_heads: int, ratio: float) -> None:
        super().__init__()
        self.norm1 = nn.LayerNorm(dim)
        self.attn = Attention(dim, num_heads)
        self.norm2 = nn.LayerNorm(dim)
        self.norm_y = nn.LayerNorm(dim)
        self.cross_attn = CrossAttention(dim, num_heads)
        self.norm3 = nn.LayerNorm(dim)
        self.mlp = Mlp(dim, ratio)

    def forward(self, x: Tensor, higher: Tensor) -> Tensor:
        x = x + self.attn(self.norm1(x))
        x = x + self.cross_attn(self.norm2(x), self.norm_y(higher))
        return x + self.mlp(self.norm3(x))


class Gate(nn.Module):
    """The share of its own features that a token keeps. It starts near 1, and can close where something has moved."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(dim)
        self.mlp = Mlp(dim, 1.0)

    def forward(self, x: Tensor) -> Tensor:
        return torch.sigmoid(self.mlp(self.norm(x)) + 4.0)


# The network


class Encoder(nn.Module):
    """A vision transformer."""

    def __init__(self, config: Config) -> None:
        super().__init__()
        dim = config.embed_dim
        num_tokens = 1 + (config.image_size // config.patch_size) ** 2
        self.patch_embed = nn.ModuleDict({"proj": nn.Conv2d(3, dim, config.patch_size, config.patch_size)})
        self.cls_token = nn.Parameter(INITIAL_STD * torch.randn(1, 1, dim))
        self.pos_embed = nn.Parameter(INITIAL_STD * torch.randn(1, num_tokens, dim))
        self.blocks = nn.ModuleList(
            Block(dim, config.num_heads, config.mlp_ratio, qkv_bias=True, eps=1e-6) for _ in range(config.depth)
        )
        self.norm = nn.LayerNorm(dim, eps=1e-6)

    def forward(self, frames: Tensor, drop_rate: float = 0.0) -> Tokens:
        """Return the tokens z (B, 1+N, D) of every block, each through the final norm."""
        patches = self.patch_embed["proj"](frames)  # (B, D, h, w)
        x = torch.cat([self.cls_token.expand(len(frames), -1, -1), patches.flatten(2).transpose(1, 2)], dim=1)
        x = x + resize_positions(self.pos_embed, patches.shape[2:])
        tokens = {}
        for index, block in enumerate(self.blocks):
            x = block(x, drop_rate=drop_rate * index / max(1, len(self.blocks) - 1))
            tokens[index] = self.norm(x)
        return tokens


class Level(nn.Module):
    """The midway path, the backward layers and the forward predictor of one level."""

    def __init__(self, config: Config) -> None:
        super().__init__()
        dim = config.embed_dim
        ratio = config.mlp_ratio
        self.midway = nn.Sequential(
            *(Block(config.motion_dim, config.midway_heads, ratio) for _ in range(config.midway_depth))
        )
        self.backward = nn.ModuleList([BackwardBlock(dim, config.backward_heads, ratio)])
        self.backward_ema = copy.deepcopy(self.backward)
        self.predictor = nn.ModuleList(Block(dim, config.predictor_heads, ratio) for _ in range(config.predictor_depth))
        self.gates = nn.ModuleList(Gate(dim) for _ in range(config.predictor_depth - 1))

    def predict(self, motion: Tensor, v_source: Tensor) -> Tensor:
        """Predict ẑ_t+1 (B, 1+N, D) from the motion latents (B, M, D) and v_t (B, 1+N, D)."""
        num_latents = motion.shape[1]
        x = torch.cat([motion, v_source], dim=1)
        gate: Tensor | float = 1.0
        for index, block in enumerate(self.predictor):
            features = x[:, num_latents:]
            x = block(x, gate)

            # The next block's gate reads the input of this block. The motion latents are never gated.
            if index < len(self.gates):
                gate = torch.cat([torch.ones_like(motion), self.gates[index](features)], dim=1)
        return x[:, num_latents:]


class Dynamics(nn.Module):
    """Infers the motion between two frames, and predicts the target's tokens from the source's."""

    def __init__(self, config: Config) -> None:
        super().__init__()
        num_tokens = 1 + (config.image_size // config.patch_size) ** 2
        self.source_embed = nn.Linear(config.embed_dim, config.motion_dim)
        self.target_embed = copy.deepcopy(self.source_embed)
        self.position_embedding = nn.Parameter(torch.zeros(1, 2 * num_tokens, config.motion_dim))  # source, target
        # The authors start these at zero, which leaves all M of them equal.
        self.motion_tokens = nn.Parameter(INITIAL_STD * torch.randn(1, config.num_motion_tokens, config.motion_dim))
        self.motion_proj = nn.Linear(config.motion_dim, config.embed_dim)
        self.levels = nn.ModuleDict({str(block): Level(config) for block in config.levels})

    def forward(self, z_source: Tokens, z_target: Tokens, grid: tuple[int, int]) -> tuple[Tokens, Tokens]:
        """Return the motion latents m (B, M, Dm) and the predictions ẑ_t+1 (B, 1+N, D) of every level."""
        source_position, target_position = resize_positions(self.position_embedding[0].unflatten(0, (2, -1)), grid)

        # The last encoder block starts the backward features, and stands in for the first prediction.
        top = max(z_source)
        v_source = prediction = z_source[top]
        v_target = z_target[top]
        motion = self.motion_tokens.expand(len(prediction), -1, -1)

        latents: Tokens = {}
        predictions: Tokens = {}
        for name, level in self.levels.items():
            block = int(name)

            # The midway path compares the prediction of the level above with the target, and adds the remaining motion.
            embedded_source = self.source_embed(prediction) + source_position
            embedded_target = self.target_embed(v_target) + target_position
            update = level.midway(torch.cat([motion, embedded_source, embedded_target], dim=1))[:, : motion.shape[1]]
            motion = motion + update if latents else update

            # The backward layers refine this level's tokens with the features of the level above.
            v_source = level.backward[0](z_source[block], v_source)
            v_target = level.backward_ema[0](z_target[block], v_target)

            # The forward predictor sees the target only through the motion latents.
            prediction = level.predict(self.motion_proj(motion), v_source)
            latents[block] = motion
            predictions[block] = prediction
        return latents, predictions


class Midway(nn.Module):
    """A student encoder for source frames, its moving average for target frames, and the dynamics between them."""

    def __init__(self, config: Config) -> None:
        super().__init__()
        self.config = config
        self.student = Encoder(config).apply(initialise)
        self.teacher = copy.deepcopy(self.student)
        self.dynamics = Dynamics(config).apply(initialise)
        for average, trained in self.moving_averages():
            average.requires_grad_(False).load_state_dict(trained.state_dict())

    @classmethod
    def from_folder(cls, folder: str | Path) -> Self:
        """Load config.json and model.safetensors, in eval mode. Heads for flow and segmentation are left out.

        Raises:
            ValueError: The checkpoint does not have the paper's architecture.
        """
        values = json.loads(Path(folder, "config.json").read_text(encoding="utf-8"))
        others = [key for key, paper in PAPER_ARCHITECTURE.items() if values.get(key, paper) != paper]
        others += [field.name for field in fields(Config) if field.name not in values]
        if others:
            raise ValueError(f"{folder} differs from the paper's architecture in {others}; load it with midway_hub")

        state = load_file(Path(folder, "model.safetensors"))
        state = {key: value for key, value in state.items() if not key.startswith(("flow_head", "segmentation_head"))}
        if values.get("target_network") == "shared":  # a finetuned checkpoint has one encoder for both frames
            state |= {key.replace("student.", "teacher.", 1): value for key, value in state.items()}
        net = cls(Config(**{field.name: values[field.name] for field in fields(Config)}))
        net.load_state_dict(state)
        return net.eval()

    def save_folder(self, folder: str | Path) -> None:
        """Write config.json and model.safetensors, for `from_folder` and for `MidwayNetwork.from_pretrained`."""
        Path(folder).mkdir(parents=True, exist_ok=True)
        values = {**PAPER_ARCHITECTURE, **asdict(self.config)}
        Path(folder, "config.json").write_text(json.dumps(values, indent=2), encoding="utf-8")
        save_file(self.state_dict(), Path(folder, "model.safetensors"), metadata={"format": "pt"})

    def moving_averages(self) -> list[tuple[nn.Module, nn.Module]]:
        """Pair each module that reads the target frame with the trained module whose moving average it is."""
        pairs = [(self.teacher, self.student), (self.dynamics.target_embed, self.dynamics.source_embed)]
        return pairs + [(level.backward_ema, level.backward) for level in self.dynamics.levels.values()]

    def grid(self, frames: Tensor) -> tuple[int, int]:
        """Return the numbers of rows and of columns of patches."""
        height, width = frames.shape[-2:]
        patch = self.config.patch_size
        if height % patch or width % patch:
            raise ValueError(f"the sides of a frame must be multiples of {patch}, got {height} x {width}")
        return height // patch, width // patch

    def encode(self, frames: Tensor) -> Tensor:
        """Return the teacher's last tokens (B, 1+N, D)."""
        self.grid(frames)  # checks their size
        return self.teacher(frames)[self.config.depth - 1]

    def infer_motion(self, source: Tensor, target: Tensor) -> tuple[Tokens, Tokens]:
        """Return the motion latents (B, M, Dm) and the predictions (B, 1+N, D) of every level."""
        return self.dynamics(self.student(source), self.teacher(target), self.grid(source))


# Pretraining


class DinoHead(nn.Module):
    """Maps a CLS token (..., D) to the logits (..., K) of K prototypes."""

    def __init__(self, dim: int, hidden: int = 2048, bottleneck: int = 256, prototypes: int = 65536) -> None:
        super().__init__()
        self.mlp = nn.Sequential(
            nn.Linear(dim, hidden), nn.GELU(), nn.Linear(hidden, hidden), nn.GELU(), nn.Linear(hidden, bottleneck)
        ).apply(initialise)
        self.last_layer = nn.utils.parametrizations.weight_norm(nn.Linear(bottleneck, prototypes, bias=False))
        nn.init.ones_(self.last_layer.parametrizations.weight.original0)  # the norm of each prototype

    def forward(self, x: Tensor) -> Tensor:
        return self.last_layer(F.normalize(self.mlp(x), dim=-1))


def dino_loss(student_logits: Tensor, teacher_logits: Tensor, centre: Tensor) -> Tensor:
    """Return the mean cross-entropy of the teacher's Q global crops (B, Q, K) and the student's V crops (B, V, K)."""
    targets = F.softmax((teacher_logits - centre) / TEACHER_TEMPERATURE, dim=2)
    cross_entropy = -targets @ F.log_softmax(student_logits / STUDENT_TEMPERATURE, dim=2).mT  # (B, Q, V)

    # A global crop is compared neither with itself nor with the same box in the other frame.
    num_global = targets.shape[1]
    crop = torch.arange(student_logits.shape[1], device=targets.device)
    box = torch.where(crop < num_global, crop % (num_global // 2), crop)
    return cross_entropy[:, box[:num_global, None] != box].mean()


def prediction_loss(prediction: Tensor, target: Tensor) -> Tensor:
    """Return the mean squared distance of tokens (B, 1+N, D) that are scaled to unit length."""
    return (2 - 2 * F.cosine_similarity(prediction, target, dim=2)).mean()


def cosine_schedule(start: float, end: float, progress: float) -> float:
    return end + (start - end) * (1 + math.cos(math.pi * min(progress, 1.0))) / 2


class Pretraining(nn.Module):
    """The network with DINO's heads, and the optimizer. Move it to its device before you load a state or step."""

    def __init__(
        self, net: Midway, epochs: int, steps_per_epoch: int, batch_size: int, head: DinoHead | None = None
    ) -> None:
        super().__init__()
        self.model = net.train()
        self.student_head = head or DinoHead(net.config.embed_dim)
        self.teacher_head = copy.deepcopy(self.student_head).requires_grad_(False)
        self.centre = nn.Buffer(torch.zeros(self.student_head.last_layer.out_features))

        self.steps_done = 0
        self.steps_per_epoch = steps_per_epoch
        self.total_steps = epochs * steps_per_epoch
        self.peak_learning_rate = LEARNING_RATE[0] * batch_size / 256
        matrices = [parameter for parameter in self.parameters() if parameter.requires_grad and parameter.ndim > 1]
        vectors = [parameter for parameter in self.parameters() if parameter.requires_grad and parameter.ndim == 1]
        self.optimizer = torch.optim.AdamW([{"params": matrices}, {"params": vectors, "weight_decay": 0.0}])

    def get_extra_state(self) -> dict[str, Any]:
        """Add what resuming needs to `state_dict()`."""
        return {"steps_done": self.steps_done, "optimizer": self.optimizer.state_dict()}

    def set_extra_state(self, state: dict[str, Any]) -> None:
        self.steps_done = state["steps_done"]
        self.optimizer.load_state_dict(copy.deepcopy(state["optimizer"]))  # it would share the tensors

    def forward(self, global_crops: Tensor, local_crops: Tensor, pairs: Tensor) -> tuple[dict[str, Tensor], Tensor]:
        """Return the losses, and the teacher's logits (B, Q, K). The arguments are those of `step`."""
        net = self.model

        def cls_tokens(encoder: Encoder, crops: Tensor, drop_rate: float = 0.0) -> Tensor:
            tokens = encoder(crops.flatten(0, 1), drop_rate)[net.config.depth - 1]
            return tokens[:, 0].unflatten(0, crops.shape[:2])

        # Recognition: from any crop of either frame, the student predicts the teacher's prototypes of a global crop.
        teacher_logits = self.teacher_head(cls_tokens(net.teacher, global_crops))
        student_tokens = [cls_tokens(net.student, crops, DROP_PATH) for crops in (global_crops, local_crops)]
        student_logits = self.student_head(torch.cat(student_tokens, dim=1))
        losses = {"dino": dino_loss(student_logits, teacher_logits, self.centre)}

        # Motion: each frame of a pair is predicted from the other, at every level.
        z_source = net.student(pairs.flatten(0, 1), DROP_PATH)
        z_target = net.teacher(pairs.flip(1).flatten(0, 1))
        _, predictions = net.dynamics(z_source, z_target, net.grid(pairs))
        for block, prediction in predictions.items():
            losses[f"dynamics_{block}"] = prediction_loss(prediction, z_target[block])
        return losses, teacher_logits

    def step(self, global_crops: Tensor, local_crops: Tensor, pairs: Tensor) -> dict[str, float]:
        """Train on B pairs of frames that are 0.5 to 1 s apart, and return the losses.

        Args:
            global_crops: (B, 4, 3, 224, 224), two boxes of the first frame, and then the same boxes of the second.
            local_crops: (B, 16, 3, 96, 96), small boxes of both frames.
            pairs: (B, 2, 3, 224, 224), one more box of both frames, for the dynamics.
        """
        progress = self.steps_done / self.total_steps
        for group in self.optimizer.param_groups:
            group["lr"] = self.learning_rate()
        self.optimizer.param_groups[0]["weight_decay"] = cosine_schedule(*WEIGHT_DECAY, progress)

        # All losses have the weight 1. The released recipe sums the levels, as here; the paper averages them.
        losses, teacher_logits = self(global_crops, local_crops, pairs)
        self.optimizer.zero_grad()
        sum(losses.values()).backward()

        if self.steps_done < FREEZE_LAST_LAYER_EPOCHS * self.steps_per_epoch:
            self.student_head.last_layer.zero_grad()
        for parameter in self.parameters():
            nn.utils.clip_grad_norm_(parameter, MAX_GRADIENT_NORM)
        self.optimizer.step()

        # The modules that read the target frame, and the centre of the teacher's logits, are moving averages.
        momentum = cosine_schedule(*TEACHER_MOMENTUM, progress)
        with torch.no_grad():
            for average, trained in [*self.model.moving_averages(), (self.teacher_head, self.student_head)]:
                for old, new in zip(average.parameters(), trained.parameters(), strict=True):
                    old.lerp_(new, 1 - momentum)
            self.centre.lerp_(teacher_logits.mean(dim=(0, 1)), 1 - CENTRE_MOMENTUM)

        self.steps_done += 1
        return {name: loss.item() for name, loss in losses.items()}

    def learning_rate(self) -> float:
        """Return this step's learning rate: a linear warm-up from zero, and then a cosine decay."""
        warmup_steps = WARMUP_EPOCHS * self.steps_per_epoch
        if self.steps_done < warmup_steps:
            return self.peak_learning_rate * self.steps_done / min(warmup_steps, self.total_steps)
        progress = (self.steps_done - warmup_steps) / max(1, self.total_steps - warmup_steps)
        return cosine_schedule(self.peak_learning_rate, LEARNING_RATE[1], progress)
