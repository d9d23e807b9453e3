"""`FeatureExtractor`: computes the items of new videos as those of a dataset, and can be saved without it."""

import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch

from midway_hub._utils.files.json import damaged, load_json, read_json, write_json
from midway_hub.dataset import batches
from midway_hub.dataset.arrays import LAYER, ItemArrays
from midway_hub.dataset.networks import StoredWeights
from midway_hub.dataset.timelines import Steps, Timeline, warn_of_uneven_steps
from midway_hub.inference.core.models import Model, get_model
from midway_hub.inference.core.stored_models import located_model, split_source
from midway_hub.inference.features.folders import ExtractedFile
from midway_hub.inference.features.stages import FeatureOptions
from midway_hub.jobs.extractors import Extractor, Frames, Settings, stored_dtype
from midway_hub.jobs.features import KEEPABLE, EncoderExtractor, MotionExtractor
from midway_hub.media.clip import Reading
from midway_hub.media.image_clips import SingleImage
from midway_hub.media.inputs import open_clip
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.processing.validation import need_finite
from midway_hub.models.provenance import FeatureOrigin
from midway_hub.models.running.precision import avoid_emulated_precision
from midway_hub.registry import RegisteredName, list_models

FORMAT = 1  # of a saved extractor
KIND = "midway_hub.FeatureExtractor"
LOCAL_KINDS = ("directory", "file")  # of a network's source, whose name is then a path
OWN_CHECKPOINT = "a checkpoint that is not published"  # what a saved extractor calls it
SELECTION = ("every", "start", "end", "stretch", "sample_fps")  # the fields of a `Reading` that all files must share
RESAVE = "write it again with FeatureDataset(...).extractor.save(PATH)"


@dataclass(frozen=True, kw_only=True, repr=False, eq=False)
class FeatureExtractor:
    """Computes the item of a new video, as if the command had stored it with the files of a `FeatureDataset`.

    Get one from `FeatureDataset.extractor`, or from `load`. It needs neither the folder of features nor the table, so
    hand it on with a model that was trained on them. It can also be pickled.

    Attributes:
        model: The name of the network; None for a checkpoint of your own, which has to be passed as `net=`.
        keys: The arrays that an item has.
        classes: Those of the dataset; None if it has none.

    Examples:
        >>> train.extractor.save("extractor.json")
        >>> extractor = mh.FeatureExtractor.load("extractor.json")  # on another machine
        >>> batch = extractor.collate([extractor("new.mp4")])
        >>> extractor.classes[model(batch["latents"], batch["mask"]).argmax()]
    """

    model: str | None
    classes: Sequence[Any] | None
    _weights: StoredWeights
    _dtype: str
    _processor: Mapping[str, Any]
    _reading: Reading
    _gap: int | None
    _output_format: str | None  # None for a folder of `motion`
    _arrays: ItemArrays
    _steps: Steps | None  # of a stored video, if they matter
    _net: Model = None  # from `load`, or the path that the files record; it is not saved

    collate = staticmethod(batches.collate)

    @classmethod
    def of_files(
        cls, files: Sequence[ExtractedFile], arrays: ItemArrays, classes: Sequence[Any] | None, steps: Steps | None
    ) -> Self:
        """Collect the settings of some files, without reading them. `FeatureDataset.extractor` describes the errors."""
        if unknown := [key for key in arrays.keys if not arrays.is_computed(key)]:
            raise ValueError(f"the command does not compute {unknown}; open a dataset whose keys leave these out")
        settings = files[0].settings
        source = split_source(settings["model"])
        is_local = source.get("kind") in LOCAL_KINDS
        return cls(
            model=None if is_local else source.get("name"),
            classes=classes,
            _weights=StoredWeights.of_file({**settings, "model": OWN_CHECKPOINT} if is_local else settings),
            _dtype=settings["dtype"],
            _processor=load_json(settings["processor"]),
            _reading=_shared_reading(files),
            _gap=_shared_setting(files, "gap") if arrays.has_pairs else None,
            _output_format=settings.get("output_format"),
            _arrays=arrays,
            _steps=steps,
            _net=Path(located_model(source["name"], files[0].path.parent)) if is_local else None,
        )

    @classmethod
    def load(cls, path: str | os.PathLike[str], *, net: Model = None) -> Self:
        """Read what `save` wrote.

        Args:
            path: The file.
            net: The network that computed the features, or its name or path; default: the one that the file names.

        Raises:
            OSError: The file cannot be read.
            ValueError: It is damaged, is no extractor, or needs a later release.
        """
        path = Path(path).expanduser()
        saved = read_json(path, RESAVE, keys=["kind", "format"])
        if (saved["kind"], saved["format"]) != (KIND, FORMAT):
            raise ValueError(
                f"{path} has {saved['kind']!r} in format {saved['format']!r}, but this release reads {KIND} in format "
                f"{FORMAT}; pass the file of FeatureExtractor.save, or upgrade midway_hub"
            )
        try:
            classes, grid = saved["classes"], saved["grid"]
            return cls(
                model=saved["model"],
                classes=range(classes) if isinstance(classes, int) else classes,
                _weights=StoredWeights(FeatureOrigin.from_dict(saved["encoder"]), saved["dynamics"]),
                _dtype=saved["dtype"],
                _processor=saved["processor"],
                _reading=Reading(**saved["reading"]),
                _gap=saved["gap"],
                _output_format=saved["output_format"],
                _arrays=ItemArrays(
                    keys=tuple(saved["keys"]),
                    names=saved["array_names"],
                    grid=None if grid is None else (grid[0], grid[1]),
                    is_of_frames=saved["output_format"] is not None,
                ),
                _steps=saved["steps"],
                _net=net,
            )
        except (LookupError, TypeError, ValueError) as error:
            raise damaged(path, f"an entry is missing or wrong: {error}", RESAVE) from None

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the model's name and digests, the options, the keys and the classes to a small JSON file.

        The file names no clip and no local path.
        """
        classes = self.classes
        are_numbers = isinstance(classes, range) and classes == range(len(classes))
        saved = {
            "kind": KIND,
            "format": FORMAT,
            "model": self.model,
            "classes": None if classes is None else len(classes) if are_numbers else [*map(_plain, classes)],
            "keys": self.keys,
            "reading": {name: getattr(self._reading, name) for name in (*SELECTION, "frame_rate")},
            "gap": self._gap,
            "dtype": self._dtype,
            "output_format": self._output_format,
            "processor": self._processor,
            "array_names": self._arrays.names,
            "grid": self._arrays.grid,
            "steps": self._steps,
            "encoder": self._weights.origin.to_dict(),
            "dynamics": self._weights.dynamics,
        }
        write_json(Path(path).expanduser(), saved)

    @property
    def keys(self) -> tuple[str, ...]:
        return self._arrays.keys

    def __repr__(self) -> str:
        classes = "" if self.classes is None else f", {len(self.classes)} classes"
        return f"FeatureExtractor(model={self.model!r}{classes}, keys={[*self.keys]})"

    def __call__(self, video: Any, *, net: Model = None, frame_rate: float | None = None) -> dict[str, Any]:
        """Compute the item of a video.

        Args:
            video: A video, a folder of frames, or frames in memory, as for `midway_hub.features`.
            net: As for `load`. A network that is named runs on the fastest device.
            frame_rate: Frames per second of frames that have no times; default: the files' `--frame-rate`.

        Returns:
            The whole video as one item, without `part`, `row` and `label`. `collate([item])` makes it a batch.

        Raises:
            ValueError: The network is missing, or has other weights. The video cannot be read, or its patch grid is
                not that of the dataset.
        """
        network = self._network(self._net if net is None else net)
        reading = self._reading if frame_rate is None else replace(self._reading, frame_rate=frame_rate)
        processor = MidwayImageProcessor.from_dict(dict(self._processor))
        settings = Settings(network, reading, batch=None, processor=processor, format="safetensors")

        options = self._feature_options()
        extractor: Extractor
        if options is None or self._arrays.has_pairs:
            extractor = MotionExtractor(settings, self._gap, options)
            reading = extractor.reading
        else:
            extractor = EncoderExtractor(settings, options)

        with open_clip(video, reading) as clip, avoid_emulated_precision(network):
            name = clip.files[0].name if clip.files else ""
            self._check_grid(name, processor.model_size(clip.size), network.config.patch_size)
            computed = _compute(extractor, Frames(clip, settings, is_video=not isinstance(clip, SingleImage)))

        if self._steps is not None:
            stored = Timeline("the dataset", *map(np.array, self._steps))
            new = Timeline.of_arrays(name or "the new video", computed, is_of_frames=self._arrays.is_of_frames)
            warn_of_uneven_steps([stored, new], reading.sample_fps)

        rows = self._arrays.rows(0, len(computed["timestamps"]))
        arrays = {key: computed[key][each] for key, each in rows.items()}
        for key, values in arrays.items():
            if values.dtype in (np.float16, np.float32):  # the caller's network may have another precision
                arrays[key] = values.astype(stored_dtype(self._dtype), copy=False)
        return {"source": name, **self._arrays.tensors(arrays)}

    def _network(self, net: Model) -> MidwayNetwork:
        """Return the network that was passed, or else the one that is named, once its weights are checked."""
        if net is None and self.model is not None:
            net = RegisteredName(self.model) if self.model in list_models() else self.model
        if net is None or (isinstance(net, Path) and not net.exists()):
            place = "" if net is None else f", which is not at {net}"
            raise ValueError(
                f"this extractor needs the checkpoint that computed the features{place}; pass that network, or its "
                "path, as net="
            )
        network, _ = get_model(net, dtype=self._dtype if isinstance(net, str | os.PathLike) else None)
        self._weights.check(network, self._arrays)
        return network

    def _feature_options(self) -> FeatureOptions | None:
        """Return the options that give the features of an item; None for a folder of `motion`."""
        if self._output_format is None:
            return None
        keep = tuple(key for key in KEEPABLE if key in self.keys) or ("cls",)  # the frames' times come with features
        layers = tuple(int(key.removeprefix(LAYER)) for key in self.keys if key.startswith(LAYER))
        return FeatureOptions(keep, layers, self._weights.origin.network, self._output_format)  # type: ignore[arg-type]

    def _check_grid(self, name: str, input_size: tuple[int, int], patch_size: int) -> None:
        grid = tuple(side // patch_size for side in input_size)
        if self._arrays.grid not in (None, grid):
            raise ValueError(
                f"{name or 'the video'} gives a patch grid of {grid}, but the dataset has {self._arrays.grid}; crop it "
                "to the shape of the other videos, or extract the folder with --size HEIGHTxWIDTH"
            )


@torch.inference_mode()
def _compute(extractor: Extractor, frames: Frames) -> dict[str, np.ndarray]:
    """Return the arrays that the file of a clip would have."""
    extractor.count(frames)  # which refuses too few
    parts = defaultdict(list)
    with closing(extractor.compute([extractor.read(frames)])) as results:
        for rows in extractor.rows(frames, next(results)):
            for name, values in rows.items():
                parts[name].append(values)
    computed = {name: np.concatenate(values) for name, values in parts.items()}
    for name, values in computed.items():
        if not name.endswith("timestamps"):
            need_finite(values, name)
    return computed


def _shared_reading(files: Sequence[ExtractedFile]) -> Reading:
    """Return how the files' frames were selected. Their frame rate counts only if they agree on it."""
    rates = {file.settings["frame_rate"] for file in files if "frame_rate" in file.settings}
    options = {name: value for name in SELECTION if (value := _shared_setting(files, name)) is not None}
    return Reading(**options, frame_rate=float(*rates) if len(rates) == 1 else None)


def _shared_setting(files: Sequence[ExtractedFile], key: str) -> Any:
    """Return the value of an option in the metadata of all files; None if it was not set."""
    first, *others = {file.settings.get(key): file for file in files}.values()
    if others:
        values = [file.settings.get(key, "none") for file in (first, others[0])]
        raise ValueError(
            f"{first.path} was extracted with --{key.replace('_', '-')} {values[0]}, but {others[0].path} with "
            f"{values[1]}, so it is unclear how to read a new video; open a dataset of the files with one setting"
        )
    return load_json(first.settings.get(key, "null"))


def _plain(name: Any) -> Any:
    """Return a class of NumPy's types as Python's, which JSON can store."""
    return name.item() if isinstance(name, np.generic) else name
