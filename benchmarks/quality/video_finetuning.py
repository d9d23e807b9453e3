"""Is a classifier that `Trainer` trains, as in docs/finetuning.md, as accurate as that of `classify`?

    python benchmarks/quality/video_finetuning.py ACTIONS/night ACTIONS/gestures

Both are fitted on `train/CLASS/`, and scored by their accuracy in % on `test/CLASS/`. The encoder is frozen, so a
clip's embedding is computed once, and reused in later epochs and seeds.
"""

import argparse
import tempfile
from collections.abc import Callable
from functools import cache, wraps
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import (
    AutoModelForVideoClassification,
    PrinterCallback,
    Trainer,
    TrainingArguments,
    pipeline,
    set_seed,
)

import midway_hub as mh
from midway_hub.inference.actions.classifier import ClipClassifier

HYPERPARAMETERS: dict[str, Any] = {"num_train_epochs": 5, "per_device_train_batch_size": 4, "learning_rate": 1e-3}
PIPELINE_CLIPS = 3


def embedder(name: str) -> Callable[[Path], torch.Tensor]:
    """Return a function that gives what the model's `forward` passes to its classifier for a file."""
    model = AutoModelForVideoClassification.from_pretrained(name)
    model.classifier = torch.nn.Identity()
    return cache(torch.no_grad()(lambda file: model(**model.video_processor(file)).logits[0]))


def train(name: str, files: list[Path], embed: Callable[[Path], torch.Tensor], seed: int, folder: str) -> None:
    set_seed(seed)
    names = sorted({file.parent.name for file in files})
    model = AutoModelForVideoClassification.from_pretrained(name, id2label=dict(enumerate(names)))
    processor = model.video_processor

    def collate(batch: list[Path]) -> dict[str, torch.Tensor]:
        return {
            **processor(batch),
            "labels": torch.tensor([names.index(file.parent.name) for file in batch]),
            "files": batch,
        }

    forward = model.forward

    @wraps(forward)
    def forward_cached(files: list[Path], **inputs: Any) -> Any:
        model._embed = lambda *_: torch.stack([*map(embed, files)]).to(model.device)
        return forward(**inputs)

    model.forward = forward_cached
    arguments = TrainingArguments(folder, seed=seed, save_strategy="no", disable_tqdm=True, **HYPERPARAMETERS)
    trainer = Trainer(model, arguments, data_collator=collate, train_dataset=files)
    trainer.remove_callback(PrinterCallback)
    trainer.train()
    model.save_pretrained(folder)


def pipeline_difference(folder: str, files: list[Path]) -> float:
    """Return the largest difference between the probabilities of the pipeline and those of `classify`."""
    result = mh.classify(files, classifier=folder, progress=False)
    rows = pipeline("video-classification", model=folder)([*map(str, files)])
    names = result.classifier.names
    return max(
        abs(each["score"] - expected[names.index(each["label"])])
        for row, expected in zip(rows, result.probabilities, strict=True)
        for each in row
    )


def compare(name: str, root: Path, seeds: int) -> str:
    files, tests = (sorted(root.glob(f"{split}/*/*.mp4")) for split in ("train", "test"))
    embeddings = mh.embed_clip(tests, model=name, progress=False)

    def accuracy(classifier: ClipClassifier) -> float:
        predicted = np.array(classifier.names)[classifier.probabilities(embeddings).argmax(1)]
        return 100 * float(np.mean(predicted == [file.parent.name for file in tests]))

    baseline = accuracy(mh.classify(tests[0], examples=root / "train", model=name, progress=False).classifier)
    embed = embedder(name)
    scores = []
    with tempfile.TemporaryDirectory(prefix="midway-hub-") as folder:
        for seed in range(seeds):
            train(name, files, embed, seed, folder)
            scores.append(f"{accuracy(ClipClassifier.load(folder)):.1f}")
        difference = pipeline_difference(folder, tests[:PIPELINE_CLIPS])
    return f"classify {baseline:.1f}; Trainer, by seed, {', '.join(scores)}; the pipeline differs by {difference:.0e}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("roots", type=Path, nargs="+")
    parser.add_argument("-m", "--model", default="midway_dinov2_v3")
    parser.add_argument("--seeds", type=int, default=3)
    arguments = parser.parse_args()
    for root in arguments.roots:
        print(f"{root}: {compare(arguments.model, root, arguments.seeds)}", flush=True)


if __name__ == "__main__":
    main()
