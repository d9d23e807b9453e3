"""A fitted classifier of clips, its safetensors file, and reading a trained one."""

import json
import logging
import os
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Self

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load, save
from scipy.special import expit, softmax

from midway_hub._utils.files.atomic import need_folder, whole_file
from midway_hub._utils.files.json import load_json
from midway_hub._utils.files.shared_paths import stored_name
from midway_hub._utils.memory import TooLargeError
from midway_hub._utils.urls import redact_urls
from midway_hub.hub.weight_files import CONFIG, read_object
from midway_hub.inference.actions.collection import read_collection
from midway_hub.inference.actions.copies import find_originals
from midway_hub.inference.actions.descriptor import DESCRIPTOR
from midway_hub.inference.actions.embedding import ClipEncoder
from midway_hub.inference.actions.examples import embed_examples
from midway_hub.inference.actions.ridge import RidgeFit, fit_ridge
from midway_hub.inference.core.array_files import read_metadata
from midway_hub.inference.core.collecting import total_memory
from midway_hub.inference.core.models import model_name
from midway_hub.inference.core.sizes import Size, short_side
from midway_hub.inference.core.stored_models import located_model, name_to_store
from midway_hub.media.clip import Reading
from midway_hub.models.auto.video_classification import MidwayForVideoClassification
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing.clip_sampling import NUM_FRAMES
from midway_hub.models.storage.heads.parts import Trunk, mismatches

SHOWN_CONFUSIONS = 3
MIN_VALIDATED = 3  # examples of a class; with two, the accuracy says only whether they resemble each other
BYTES_PER_PAIR = 64  # of examples, in the matrices of `fit_ridge`
DOUBTFUL = f"The accuracy is unreliable: cross-validation needs {MIN_VALIDATED} different examples per class."

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True, eq=False, repr=False)
class ClipClassifier:
    """A linear classifier on clip embeddings; `midway_hub.classify` fits one, and takes one as `classifier`.

    Attributes:
        names: The classes.
        fit: The weights, and the counts of the cross-validation.
        model: Name or path of the network that it was fitted on. A path is where that network was loaded from.
        size: Side of the frames for that network.
        reads: Hashes of that network's encoder and dynamics.
        num_frames: Frames that are sampled from each section of a clip.
        problem_type: As in transformers, if it was trained there; None if `classify` fitted it.
    """

    names: list[str]
    fit: RidgeFit
    model: str
    size: Size
    reads: dict[str, list[str]]
    num_frames: int = NUM_FRAMES
    problem_type: str | None = None

    @classmethod
    def from_examples(
        cls, encoder: ClipEncoder, examples: Any, reading: Reading, report: Callable[[int, int], None]
    ) -> Self:
        """Fit it to labelled clips; the arguments are those of `embed_examples`.

        Raises:
            MemoryError: There are too many examples.
            ValueError: No clip of a class can be read.
        """
        examples = read_collection(examples)
        _check_memory(len(examples.entries))
        entries, rows = zip(*embed_examples(encoder, examples, reading, report), strict=True)
        embeddings = np.stack(rows)
        numbers = {label: number for number, label in enumerate(examples.classes)}
        labels = np.array([numbers[entry.label] for entry in entries])
        originals = find_originals(entries, embeddings)

        return cls(
            names=[*numbers],
            fit=fit_ridge(embeddings[originals], labels[originals], encoder.appearance_dim),
            model=_source_of(encoder.net),
            size=short_side(encoder.size) or "original",
            reads=_hashes(encoder.net),
        )

    @classmethod
    def load(cls, path: str | os.PathLike[str], *, offline: bool = False) -> Self:
        """Read a file that `save` wrote, or the folder of a `MidwayForVideoClassification`.

        Args:
            path: The file or folder.
            offline: Use cached files only, for the encoder that a folder names.

        Raises:
            FileNotFoundError: There is no such file.
            ValueError: It is damaged, or is not a classifier.
        """
        file = Path(path).expanduser()
        if file.is_dir():
            return cls._from_folder(file, offline)
        if not file.is_file():
            raise FileNotFoundError(
                f"there is no classifier {redact_urls(str(file))}; write one with --save-classifier (save_classifier=)"
            )
        try:
            fields = load_json(read_metadata(file)[DESCRIPTOR])
            fields["model"] = located_model(fields["model"], file.parent)
            return cls(fit=RidgeFit(**load(file.read_bytes())), **fields)
        except (AttributeError, KeyError, TypeError, ValueError, SafetensorError) as error:
            raise ValueError(f"{file} is damaged or not a clip classifier; fit it again from its examples") from error

    @classmethod
    def _from_folder(cls, folder: Path, offline: bool) -> Self:
        config = read_object(folder / CONFIG) if (folder / CONFIG).is_file() else {}
        if config.get("labels_of") != MidwayForVideoClassification.labels_of:
            raise ValueError(
                f"{folder} is not a saved video classifier. Pass a folder of clips as --examples (examples=). Save a "
                "model of AutoModelForVideoClassification with save_pretrained, after merge_and_unload() under PEFT"
            )
        if config.get("problem_type") == "regression":
            raise ValueError(f"{folder} was trained for regression, and has no classes; run it with transformers")

        model = MidwayForVideoClassification.from_pretrained(folder.absolute(), local_files_only=offline)
        weight, bias = model.classifier.folded()
        no_counts = np.zeros((len(bias), len(bias)), np.int64)
        return cls(
            names=[*model.config.label_names],
            fit=RidgeFit(weight.numpy(), bias.numpy(), confusion=no_counts, scene_confusion=no_counts),
            model=_source_of(model),
            size=model.video_processor.size,
            reads=_hashes(model),
            num_frames=model.config.num_frames,
            problem_type=model.config.problem_type or "single_label_classification",
        )

    def save(self, path: str | os.PathLike[str]) -> Path:
        """Write it as a .safetensors file, and return the path; the errors are those of `check_path`."""
        file = self.check_path(path)
        fields: dict[str, Any] = asdict(self) | {"model": stored_name(self.model, file.parent)}
        arrays = {name: np.ascontiguousarray(array) for name, array in fields.pop("fit").items()}
        with whole_file(file) as partial:
            partial.write_bytes(save(arrays, {DESCRIPTOR: json.dumps(fields)}))
        return file

    @staticmethod
    def check_path(path: str | os.PathLike[str]) -> Path:
        """Return the path to save to.

        Raises:
            OSError: Its folder does not exist, or it is a file with other weights.
            ValueError: It has another extension.
        """
        file = Path(path).expanduser()
        if file.suffix != ".safetensors":
            raise ValueError(f"a classifier is saved as a .safetensors file, got {file}")
        need_folder(file)
        if file.exists() and DESCRIPTOR not in read_metadata(file):
            raise FileExistsError(f"{file} contains other weights, which would be lost; choose another name")
        return file

    def encoder(self, net: MidwayNetwork, size: Size) -> ClipEncoder:
        """Return the encoder of its inputs; a ValueError refuses weights or a size that it was not fitted on."""
        if size is not None and size != self.size:
            raise ValueError(f"the classifier was fitted at size {self.size}, got {size}; leave the size out")
        if mismatches(_hashes(net), self.reads):
            name = model_name(net)
            if name == self.model:
                raise ValueError(
                    f"the classifier was fitted on other weights than those now in {name}; pass the network that it "
                    "was fitted on as model, or fit it again"
                )
            raise ValueError(
                f"the classifier was fitted on other weights ({self.model}) than those of {name}; pass that model, or "
                "fit it again"
            )
        return ClipEncoder(net, self.size, num_frames=self.num_frames)

    def probabilities(self, embeddings: np.ndarray) -> np.ndarray:
        """Map results (..., C) of `embed_clip` with its `model` and `size` to probabilities (..., K) of `names`."""
        logits = self.fit.logits(np.asarray(embeddings))
        return expit(logits) if self.is_multi_label else softmax(logits, axis=-1)

    @property
    def is_multi_label(self) -> bool:
        """Whether a clip may have any number of classes."""
        return self.problem_type == "multi_label_classification"

    def classes_of(self, probabilities: np.ndarray) -> list[int]:
        """Return the most probable class of a clip's probabilities (K,); if `is_multi_label`, all above a half."""
        return np.flatnonzero(probabilities > 0.5).tolist() if self.is_multi_label else [int(probabilities.argmax())]

    @property
    def accuracy(self) -> float | None:
        """Leave-one-out accuracy from 0 to 1, averaged over the classes with three examples.

        Unless two classes have three, it is that of the classes with two, with a warning; None if there are none.
        """
        if self._is_doubtful and self._is_validated.any():
            logger.warning(DOUBTFUL)
        return _accuracy(self.fit.confusion, self._is_validated)

    @property
    def _is_doubtful(self) -> bool:
        return bool((self.fit.confusion.sum(1) >= MIN_VALIDATED).sum() < 2)

    @property
    def _is_validated(self) -> np.ndarray:
        """(K,) bool, the classes that count for the accuracy."""
        return self.fit.confusion.sum(1) >= (1 if self._is_doubtful else MIN_VALIDATED)

    def summary(self) -> str:
        """Describe the cross-validated accuracy, and the classes that were confused most often."""
        if self.problem_type is not None:
            return "The classifier was trained with transformers, and has no cross-validated accuracy."
        confusion = self.fit.confusion * self._is_validated[:, None]
        if self._is_doubtful:
            return DOUBTFUL
        lines = [
            f"Cross-validated accuracy on {confusion.sum()} examples: {self.accuracy:.0%}; "
            f"{_accuracy(self.fit.scene_confusion, self._is_validated):.0%} if similar-looking clips are held out "
            "together."
        ]
        mistakes = sorted(
            (pair for pair in np.argwhere(confusion) if pair[0] != pair[1]), key=lambda pair: -confusion[*pair]
        )
        shown = [
            f"{self.names[true]} as {self.names[predicted]} ({confusion[true, predicted]})"
            for true, predicted in mistakes[:SHOWN_CONFUSIONS]
        ]
        lines.append(f"Confused: {', '.join(shown) or 'none'}.")
        if small := [name for name, row in zip(self.names, confusion, strict=True) if not row.any()]:
            lines.append(f"Not validated, with fewer than {MIN_VALIDATED} examples: {', '.join(small)}.")
        return "\n".join(lines)

    def __repr__(self) -> str:
        return f"ClipClassifier(names={self.names}, model={self.model!r})"


def _source_of(net: MidwayNetwork) -> str:
    """Return the path that a network was loaded from, where it may be saved again after training; else its name."""
    path = name_to_store(net) if net.load_report and net.load_report.is_local else None
    return path or model_name(net)


def _hashes(net: MidwayNetwork) -> dict[str, list[str]]:
    return Trunk.of_network(net).signature("flow", ("encoder", "dynamics"))  # like flow, it reads both frames' encoders


def _accuracy(confusion: np.ndarray, classes: np.ndarray) -> float | None:
    """Return the mean accuracy of some classes (K,) bool; None without any."""
    if not classes.any():
        return None
    return float((confusion.diagonal()[classes] / confusion.sum(1)[classes]).mean())


def _check_memory(count: int) -> None:
    """Refuse more examples than can be fitted, before hours are spent on encoding them."""
    if (needed := BYTES_PER_PAIR * count**2) > total_memory():
        raise TooLargeError(
            f"fitting {count} examples needs {needed / 1e9:.3g} GB, more than the {total_memory() / 1e9:.3g} GB of "
            "memory here; pass fewer per class, or fit a classifier of your own to the results of embed_clip"
        )
