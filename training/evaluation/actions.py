"""Few-shot action recognition: the classifier of `classify`, on clip embeddings and on baselines."""

import hashlib
import json
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image

from midway_hub import MidwayNetwork
from midway_hub._utils.files.hashes import fingerprint_files
from midway_hub._utils.files.reuse import cached
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.inference.actions.descriptor import DESCRIPTOR
from midway_hub.inference.actions.embedding import ClipEncoder, open_video_clip, sample_frames
from midway_hub.inference.actions.examples import find_examples
from midway_hub.inference.actions.ridge import fit_ridge
from midway_hub.media.clip import ALL_FRAMES, Clip
from midway_hub.media.identity import files_identity
from midway_hub.models.layers.clip_pooling import GRID, WEIGHTS, flow_statistics
from midway_hub.models.processing.clip_sampling import square_processor
from midway_hub.models.running.flow_baselines import FlowPeer, is_peer, make_peer
from midway_hub.models.storage.identity import network_identity, network_request

SHOTS = (1, 3)  # examples per class, besides all of them
DRAWS = 50  # random choices of these
FLOW_SIDE = 224  # pixels


@dataclass(frozen=True)
class ClipMethod:
    """A way to embed clips."""

    name: str
    embed: Callable[[Clip], np.ndarray]
    identity: Any  # what its embeddings depend on, as plain data
    appearance_dim: int = 0  # as for `fit_ridge`
    network: dict[str, Any] | None = None  # the `network_identity`, if it has a network

    @classmethod
    def load(cls, name: str, device: torch.device) -> ClipMethod:
        """Use `embed_clip` for a checkpoint, the mean embedding for an encoder, and pooling for a flow baseline."""
        if is_peer(name):
            return cls(name, partial(_pooled_flow, make_peer(name, device=device)), [DESCRIPTOR, name])
        net = MidwayNetwork.from_pretrained(name, device=device)
        if not net.config.dynamics:
            return cls(name, partial(_mean_embedding, net), network_request(net), network=network_identity(net))
        encoder = ClipEncoder(net)
        return cls(name, encoder, [DESCRIPTOR, network_request(net)], encoder.appearance_dim, network_identity(net))


@torch.inference_mode()
def _mean_embedding(net: MidwayNetwork, clip: Clip) -> np.ndarray:
    processor = square_processor(GRID * net.patch_size, net.patch_size, net.image_processor.normalisation)
    frames = processor([frame.rgb for frame in sample_frames(clip)])["pixel_values"]
    return net.encode(frames[None].to(net.device)).cls[0].mean(0).numpy(force=True)


def _pooled_flow(estimate: FlowPeer, clip: Clip) -> np.ndarray:
    frames = [np.array(Image.fromarray(frame.rgb).resize((FLOW_SIDE, FLOW_SIDE))) for frame in sample_frames(clip)]
    dense = torch.from_numpy(np.stack([estimate(*pair) for pair in pairwise(frames)]))
    flow = F.adaptive_avg_pool2d(dense, GRID).flatten(2).mT * GRID / FLOW_SIDE
    flow = flow - flow.median(1, keepdim=True).values
    weights = F.normalize(flow.square().sum(2, keepdim=True) + 1e-8, p=1, dim=1)
    blocks = flow_statistics(flow, weights, (GRID, GRID))
    return torch.cat([WEIGHTS[name] * block for name, block in blocks.items()]).numpy()


@dataclass(frozen=True)
class ActionSet:
    """The clips in `train/CLASS/` and `test/CLASS/` of a folder."""

    root: Path
    clips: Sequence[Path]
    labels: np.ndarray
    is_test: np.ndarray

    @classmethod
    def open(cls, root: Path) -> ActionSet:
        """List the clips; a ValueError refuses test classes without examples, and what `find_examples` refuses."""
        train, test = (find_examples(root / split) for split in ("train", "test"))
        if unknown := sorted(test.keys() - train.keys()):
            raise ValueError(f"{root / 'train'} lacks the classes {unknown}, which are in test")
        rows = [
            (path, [*train].index(name), split is test)
            for split in (train, test)
            for name in split
            for path in split[name]
        ]
        clips, labels, is_test = zip(*rows, strict=True)
        return cls(root, clips, np.array(labels), np.array(is_test))


def evaluate_actions(
    method: ClipMethod, dataset: ActionSet, *, out: Path | None = None, progress: Progress = no_progress
) -> dict[str, Any]:
    """Score a method on a dataset.

    Args:
        out: A folder that keeps the embeddings, so that an interrupted evaluation resumes.

    Returns:
        The test `accuracy` in % by the number of examples per class, and the mean `cpu_seconds` per clip.
    """
    records = []
    for path in dataset.clips:
        records.append(_embed(method, path, out))
        progress(f"{method.name}, {dataset.root.name}", len(records), len(dataset.clips))
    embeddings = np.array([record["embedding"] for record in records])
    labels = dataset.labels

    def score(examples: np.ndarray) -> float:
        logits = fit_ridge(embeddings[examples], labels[examples], method.appearance_dim).logits(embeddings)
        return 100 * float((logits.argmax(1) == labels)[dataset.is_test].mean())

    # Every method gets the same draws
    generator = np.random.default_rng(0)
    by_class = [np.flatnonzero((labels == label) & ~dataset.is_test) for label in np.unique(labels)]
    accuracy = {}
    for shots in SHOTS:
        draws = [np.concatenate([generator.permutation(each)[:shots] for each in by_class]) for _ in range(DRAWS)]
        accuracy[str(shots)] = float(np.mean([*map(score, draws)]))
    accuracy["all"] = score(np.concatenate(by_class))
    return {"accuracy": accuracy, "cpu_seconds": float(np.mean([record["seconds"] for record in records]))}


def _embed(method: ClipMethod, path: Path, out: Path | None) -> dict[str, Any]:
    started = time.process_time()
    with open_video_clip(path, ALL_FRAMES) as clip:

        def compute() -> dict[str, Any]:
            return {"embedding": method.embed(clip).tolist(), "seconds": time.process_time() - started}

        if out is None:
            return compute()
        key = json.dumps([method.identity, str(path.resolve()), fingerprint_files(clip.files)])
        file = out / "embeddings" / f"{hashlib.sha256(key.encode()).hexdigest()}.json"
        return cached(file, {"network": method.network, "files": files_identity(clip.files)}, compute)
