"""`MidwayImageProcessor`: how frames are fitted and normalised, and how that is undone."""

import difflib
import math
import os
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from numbers import Integral
from pathlib import Path
from typing import Any, TypedDict, overload

from torch import Tensor
from transformers.image_processing_utils import BaseImageProcessor, BatchFeature

from midway_hub._utils.files.addresses import SavedLocally
from midway_hub.media.arrays import compact_pixels
from midway_hub.media.frames import load_clips, load_frames, nesting, stack
from midway_hub.media.labels import IGNORE
from midway_hub.models.outputs import FlowOutput
from midway_hub.models.processing.description import fit_in_words, placement_in_words
from midway_hub.models.processing.geometry import (
    FITS,
    Geometry,
    Size,
    by,
    nearest_from_model,
    place,
    to_model,
)
from midway_hub.models.processing.label_maps import fit_label_maps
from midway_hub.models.processing.normalisation import IMAGENET, Normalisation
from midway_hub.models.processing.undoing import undo_dense, undo_flow, undo_flow_output
from midway_hub.registry import DEFAULT_SIDE, IMAGENET_MEAN, IMAGENET_STD, is_encoder

RESAMPLES = ("bicubic", "bilinear")
UNBOUNDED_SIDE = 2**20  # pixels
LEAST_STD = 1e-3  # a quarter of a grey level: anything below is a slip, and overflows half precision
_WRITTEN_BY_TRANSFORMERS = ("image_processor_type", "feature_extractor_type", "processor_class", "auto_map")
_PASSED_BY_TRANSFORMERS = (  # the arguments of its loaders, which some of its versions hand on to `from_dict`
    *("cache_dir", "force_download", "local_files_only", "proxies", "revision", "subfolder", "token"),
    *("backend", "code_revision", "config", "name_or_path", "return_unused_kwargs", "trust_remote_code", "use_fast"),
)
_NO_GEOMETRY = Geometry((), (0, 0))  # of a batch that `Trainer` has rebuilt from its items


class MidwayInputs(BatchFeature):
    """What the processor returns: `pixel_values`, ready for `network(**inputs)`, and where the frames lie in them.

    Attributes:
        pixel_values: (B, 3, H, W) for images, (B, T, 3, H, W) for clips; float32, normalised.
        labels: (B, H, W) int64, with 255 where the input is padded; only for `segmentation_maps`.
        geometry: What `MidwayImageProcessor.undo` needs. It is not a model input, so `**inputs` leaves it out; `.to()`,
            copies and pickles keep it.
    """

    def __init__(self, data: dict[str, Any], *, geometry: Geometry = _NO_GEOMETRY) -> None:
        super().__init__(data)
        self.geometry = geometry

    def __getstate__(self) -> dict[str, Any]:
        return dict(self.__dict__)

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)


class MidwayImageProcessorKwargs(TypedDict, total=False):
    """The arguments of `MidwayImageProcessor`, which `from_pretrained` can override."""

    fit: str
    size: int | Sequence[int] | Mapping[str, int] | None
    multiple: int
    image_mean: Sequence[float]
    image_std: Sequence[float]
    resample: str
    do_reduce_labels: bool


SETTINGS = tuple(MidwayImageProcessorKwargs.__annotations__)


class MidwayImageProcessor(SavedLocally, BaseImageProcessor):
    """Turns frames of any kind and size into model input, and dense outputs back into the original size.

    Every frame becomes RGB in [0, 1], is fitted, padded on the right and at the bottom by repeating its edge until
    both sides are multiples of `multiple`, and normalised per channel. How it is fitted:

    - "pad": it keeps its size. With `size`, it is padded to at least that.
    - "patches": its short side becomes `size` (one number), if there is one. Both sides are then stretched to the next
      multiple, so that nothing is padded. Padding would distort the last row or column of features.
    - "resize": to exactly `size`; the aspect ratio is not kept.
    - "shortest": its short side becomes `size` (one number); the aspect ratio is kept.
    - "contain": it becomes as large as fits into `size`, the aspect ratio is kept, the rest is padded.
    - "crop": it becomes as small as covers `size`, the aspect ratio is kept, and the centre is cut out.

    All of it is differentiable with respect to float tensors and stays on their device.

    Args:
        fit: One of the modes above.
        size: (height, width) in pixels, or one number for a square (for "patches" and "shortest": the short side).
            Optional for "pad" and "patches", needed by the others. As in transformers, `{"height": H, "width": W}`
            selects "resize" unless `fit` is "contain" or "crop", and `{"shortest_edge": S}` selects "patches" unless
            it is "shortest".
        multiple: Both sides of the model input are padded to a multiple of this, usually the patch size.
        image_mean: Mean that is subtracted, per RGB channel.
        image_std: Standard deviation that is divided by, per RGB channel.
        resample: "bicubic" or "bilinear", antialiased, without aligned corners, clamped to [0, 1].
        do_reduce_labels: Ignore the label 0 of `segmentation_maps`, and subtract 1 from the others, as for ADE20K.
        **kwargs: Only what transformers writes into `preprocessor_config.json` beside these.

    These settings can also be assigned later. Other attributes cannot.

    Raises:
        TypeError: An argument is unknown.
        ValueError: A value is out of range, or `size` does not go with `fit`.
    """

    model_input_names = ["pixel_values"]  # noqa: RUF012
    valid_kwargs = MidwayImageProcessorKwargs

    fit: str
    size: int | Size | None
    multiple: int
    image_mean: tuple[float, float, float]
    image_std: tuple[float, float, float]
    resample: str
    do_reduce_labels = False  # saved only if it is set

    def __init__(
        self,
        *,
        fit: str = "pad",
        size: int | Sequence[int] | Mapping[str, int] | None = None,
        multiple: int = 16,
        image_mean: Sequence[float] = IMAGENET_MEAN,
        image_std: Sequence[float] = IMAGENET_STD,
        resample: str = "bicubic",
        do_reduce_labels: bool = False,
        **kwargs: Any,
    ) -> None:
        _refuse_unknown(kwargs)
        super().__init__()
        self._set(
            dict(zip(SETTINGS, (fit, size, multiple, image_mean, image_std, resample, do_reduce_labels), strict=True))
        )

    def __setattr__(self, name: str, value: Any) -> None:
        """Check a setting that is assigned, and refuse one that would have no effect."""
        if name in SETTINGS:
            self._set({**{each: getattr(self, each) for each in SETTINGS}, name: value})
            return
        # Private names are transformers' own, and a subclass may use any.
        if not name.startswith("_") and hasattr(self, "fit") and type(self) is MidwayImageProcessor:
            _refuse_unknown([name])
        super().__setattr__(name, value)

    def _set(self, settings: Mapping[str, Any]) -> None:
        fit, size = _fit_and_size(_choice("fit", settings["fit"], FITS), settings["size"])
        if not _is_count(settings["multiple"]):
            raise ValueError(f"multiple must be a positive integer, got {settings['multiple']!r}")
        if not isinstance(settings["do_reduce_labels"], bool):
            raise ValueError(f"do_reduce_labels must be True or False, got {settings['do_reduce_labels']!r}")
        checked = normalisation(settings["image_mean"], settings["image_std"])
        self.__dict__.update(
            fit=fit,
            size=_target_size(size, fit),
            multiple=int(settings["multiple"]),
            image_mean=checked.mean,
            image_std=checked.std,
            resample=_choice("resample", settings["resample"], RESAMPLES),
            do_reduce_labels=True,
        )
        if not settings["do_reduce_labels"]:
            del self.do_reduce_labels

    @classmethod
    def from_pretrained(
        cls,
        pretrained_model_name_or_path: str | os.PathLike[str],
        cache_dir: str | os.PathLike[str] | None = None,
        force_download: bool = False,
        local_files_only: bool = False,
        token: str | bool | None = None,
        revision: str | None = None,
        **kwargs: Any,
    ) -> Any:
        """Load the processor that a checkpoint was saved with, without downloading the weights.

        A checkpoint without a processor gets ImageNet's normalisation. `multiple` becomes the network's patch size if
        the file has none, or one that is not a multiple of the patch size.

        Args:
            pretrained_model_name_or_path: As for `MidwayNetwork.from_pretrained`; or a processor's own `.json` file.
            cache_dir: As for `MidwayNetwork.from_pretrained`.
            local_files_only: As for `MidwayNetwork.from_pretrained`.
            token: As for `MidwayNetwork.from_pretrained`.
            revision: As for `MidwayNetwork.from_pretrained`.
            force_download: Fetch a Hub repo's file again.
            **kwargs: Settings that override the checkpoint's (`fit`, `size`, ...), and what transformers passes.

        Returns:
            The processor.

        Raises:
            OSError: The checkpoint does not exist or cannot be fetched.
            TypeError: A keyword is unknown, such as `do_normalize` or `crop_size` of other processors.
            ValueError: Its `preprocessor_config.json` is invalid or belongs to another processor.
        """
        from midway_hub.hub.preprocessing import find_preprocessor

        options: dict[str, Any] = {"cache_dir": cache_dir, "local_files_only": local_files_only, "token": token}
        if force_download or kwargs.get("subfolder"):  # transformers' own ways, for repositories and folders
            options |= {"force_download": force_download, "revision": revision or "main"}
            return super().from_pretrained(pretrained_model_name_or_path, **options, **kwargs)
        if is_encoder(pretrained_model_name_or_path):  # only its own library knows its patches and normalisation
            from transformers import MODEL_MAPPING  # the network's own module imports this one

            from midway_hub.models.config import MidwayConfig

            network_class = MODEL_MAPPING[MidwayConfig]
            net = network_class.from_pretrained(str(pretrained_model_name_or_path), revision=revision, **options)
            return cls.from_dict(net.image_processor.to_dict(), **kwargs)
        if kwargs.pop("_from_auto", False) and Path(pretrained_model_name_or_path).exists():
            revision = None  # AutoImageProcessor names one for folders too
        file, patch_size, entry = find_preprocessor(pretrained_model_name_or_path, revision, **options)
        otherwise = Normalisation() if entry is None else Normalisation(entry.mean, entry.std)
        made = read_processor(file, patch_size=patch_size, normalisation=otherwise)
        return cls.from_dict(made.to_dict(), **kwargs)

    @classmethod
    def from_dict(cls, image_processor_dict: dict[str, Any], **kwargs: Any) -> Any:
        """Make a processor from its settings. For transformers' feature pipeline, it resizes as the tasks do."""
        # A pipeline passes the model's keywords too, and a caller who asks for the unused ones checks them.
        if "_from_pipeline" not in kwargs and not kwargs.get("return_unused_kwargs"):
            settings = [name for name in kwargs if name not in _PASSED_BY_TRANSFORMERS and not name.startswith("_")]
            _refuse_unknown(settings)

        is_for_features = kwargs.get("_from_pipeline") == "image-feature-extraction"
        if is_for_features and image_processor_dict.get("fit", "pad") == "pad":
            image_processor_dict = {**image_processor_dict, "fit": "patches", "size": DEFAULT_SIDE}
        return super().from_dict(image_processor_dict, **kwargs)

    @property
    def normalisation(self) -> Normalisation:
        """The mean and standard deviation, as a callable."""
        return Normalisation(self.image_mean, self.image_std)

    @property
    def scale(self) -> tuple[int, int] | None:
        """The largest long and short side of the frames that it makes; None if it does not resize to a size."""
        target = self.target
        if target is None or self.fit == "pad":
            return None
        return max(target) if self.fit in ("resize", "contain") else UNBOUNDED_SIDE, min(target)

    def with_short_side(
        self, size: int | None, *, multiple: int | None = None, pad: bool = False
    ) -> MidwayImageProcessor:
        """Make a processor that resizes frames to a short side, and to whole patches.

        Args:
            size: The short side in pixels; None keeps the original size, as far as whole patches allow.
            multiple: Both sides are rounded up to a multiple of this; default: this processor's.
            pad: Reach that multiple by padding, which keeps the exact aspect ratio, instead of by resizing.

        Returns:
            A new processor with the normalisation and resampling of this one.

        Raises:
            ValueError: `size` or `multiple` is not a positive integer.
        """
        padded = "pad" if size is None else "shortest"
        return MidwayImageProcessor(
            fit=padded if pad else "patches",
            size=size,
            multiple=self.multiple if multiple is None else multiple,
            image_mean=self.image_mean,
            image_std=self.image_std,
            resample=self.resample,
            do_reduce_labels=self.do_reduce_labels,
        )

    def __call__(
        self, images: Any = None, segmentation_maps: Any = None, *, clips: Any = None, return_tensors: str = "pt"
    ) -> MidwayInputs:
        """Turn images or clips into one batch of model input.

        A frame is a path, an http(s) URL, a PIL image, a numpy array (H, W, C) or a torch tensor (C, H, W); the
        notes of `midway_hub.models.processing` give other layouts and the dtypes. The nesting decides how frames are
        batched:

        - a frame: a batch of one image;
        - a list of frames, an array (B, H, W, C), a tensor (B, C, H, W): a batch of images;
        - a list of lists or stacks, an array (B, T, H, W, C), a tensor (B, T, C, H, W): a batch of clips.

        Args:
            images: Frames, nested as above.
            segmentation_maps: For training, the class ids (H, W) of each image, with 255 for pixels to ignore: paths,
                PIL images, arrays or tensors. They are fitted as the images are, and returned as `labels`.
            clips: Instead of `images`: a list of frames that is one clip, or a batch of clips.
            return_tensors: Only "pt".

        Returns:
            `pixel_values`, (B, 3, H, W) or (B, T, 3, H, W), and the `geometry` that `undo` needs.

        Raises:
            OSError: A file or URL cannot be read.
            TypeError: A frame is of an unsupported type.
            ValueError: A frame is damaged or has an unsupported shape or range, the frames cannot form one batch, or
                the label maps do not match them.
        """
        return self.preprocess(images, segmentation_maps, clips=clips, return_tensors=return_tensors)

    def preprocess(
        self, images: Any = None, segmentation_maps: Any = None, *, clips: Any = None, return_tensors: str = "pt"
    ) -> MidwayInputs:
        """The same as calling the processor."""
        if return_tensors != "pt":
            raise ValueError(f"return_tensors must be 'pt' (torch tensors), got {return_tensors!r}")
        inputs = self._preprocess_frames(images, clips)
        if segmentation_maps is not None:
            if inputs["pixel_values"].ndim != 4:
                raise ValueError("segmentation_maps go with images, not with clips; pass the frames as a flat list")
            labels = fit_label_maps(segmentation_maps, inputs.geometry).to(inputs["pixel_values"].device)
            if self.do_reduce_labels:
                labels = (labels - 1).masked_fill((labels == 0) | (labels == IGNORE), IGNORE)
            inputs["labels"] = labels
        return inputs

    def _preprocess_frames(self, images: Any, clips: Any) -> MidwayInputs:
        if (images is None) == (clips is None):
            raise ValueError(f"pass either images or clips, got {'neither' if images is None else 'both'}")
        if isinstance(images, Tensor) and nesting(images, "images") == 1:
            return self._preprocess_stack(compact_pixels(images, "images"))
        if images is not None:
            name, load = "images", load_clips if nesting(images, "images") > 1 else load_frames
            items = load(images, name=name)
        else:
            name, items = "clips", load_clips(clips, name="clips")
        geometry = self._geometry([(int(item.shape[-2]), int(item.shape[-1])) for item in items], name)
        lengths = [item.shape[0] for item in items if item.ndim == 4]
        if len(set(lengths)) > 1:
            raise ValueError(
                f"{name} have {', '.join(map(str, lengths))} frames; clips of a batch must have the same length"
            )
        fitted = [  # each is normalised while it is in the CPU's cache
            self.normalisation(to_model(item, placement, geometry.model_size, self.resample))
            for item, placement in zip(items, geometry.placements, strict=True)
        ]
        return MidwayInputs({"pixel_values": stack(fitted, name)}, geometry=geometry)

    @overload
    def undo(
        self, dense: FlowOutput, geometry: Geometry, *, mode: str = ..., fill: float = ...
    ) -> FlowOutput | list[FlowOutput]: ...

    @overload
    def undo(
        self, dense: Tensor, geometry: Geometry, *, mode: str = ..., fill: float = ...
    ) -> Tensor | list[Tensor]: ...

    def undo(
        self,
        dense: Tensor | FlowOutput,
        geometry: Geometry,
        *,
        mode: str = "bilinear",
        fill: float = math.nan,
    ) -> Tensor | FlowOutput | list[Tensor] | list[FlowOutput]:
        """Bring dense outputs back to the original size of each image or clip.

        Outputs on a coarser grid than the pixels are first interpolated to the model input. Padding is cut off and
        resizing undone (antialiased where that shrinks). Where nothing has to be interpolated, values are untouched.

        Args:
            dense: (B, ..., h, w), for example (B, C, h, w), (B, T, C, h, w) or labels (B, h, w). (h, w) is the size of
                the model input or that divided by an integer, as of the token grid. Or a `FlowOutput`:
                its vectors and their uncertainty then come in the original pixels.
            geometry: `inputs.geometry` of the batch it was computed from; `inputs.geometry[:1]` is that of its first
                image.
            mode: "bilinear" or "bicubic" for floats, "nearest" for any type, such as labels.
            fill: Value for pixels that fit="crop" cut away. Integer tensors have no NaN and need one, such as 255.

        Returns:
            (B, ..., H, W) at the original size; a list of (..., H, W) where the frames of the batch differ in size.
            For a `FlowOutput`, another one, or a list with one per pair.

        Raises:
            TypeError: `dense` or `geometry` is of another type.
            ValueError: The shape does not match `geometry`, or the dtype does not allow `mode` or `fill`.
        """
        if isinstance(dense, FlowOutput):
            return undo_flow_output(dense, geometry, mode, fill)
        return undo_dense(dense, geometry, mode, fill)

    def undo_flow(
        self, flow: Tensor, geometry: Geometry, *, mode: str = "bilinear", fill: float = math.nan
    ) -> Tensor | list[Tensor]:
        """Bring optical flow back to the original size, its vectors rescaled to the original pixels.

        Args:
            flow: (B, ..., 2, h, w) in pixels of the model input.
            geometry: As for `undo`.
            mode: As for `undo`.
            fill: As for `undo`.

        Returns:
            (B, ..., 2, H, W), or a list of (..., 2, H, W) where the frames of the batch differ in size.

        Raises:
            TypeError: As for `undo`.
            ValueError: As for `undo`, or `flow` does not have two channels.
        """
        return undo_flow(flow, geometry, mode, fill)

    def post_process_semantic_segmentation(
        self,
        outputs: Any,
        target_sizes: Sequence[Sequence[int]] | None = None,
        return_segmentation_scores: bool = False,
    ) -> list[Any]:
        """Turn logits into label maps, as the image processors of transformers do; its pipeline calls this.

        Args:
            outputs: The result of `MidwayForSemanticSegmentation` or of `MidwayNetwork.segment`.
            target_sizes: The original (height, width) of every image, to undo padding and resizing; default: labels
                keep the size of the model input.
            return_segmentation_scores: Return each label map as `segmentation`, beside its logits (K, H, W) as
                `segmentation_scores`.

        Returns:
            (H, W) int64 per image. Pixels that fit="crop" removed take the nearest label.

        Raises:
            ValueError: `outputs` has no logits, or `target_sizes` does not match the batch.
        """
        if "logits" not in outputs:
            raise ValueError(
                f"expected segmentation logits, got a {type(outputs).__name__}; load the model with "
                "AutoModelForSemanticSegmentation, or pass its name to pipeline()"
            )
        labels = outputs["logits"].max(dim=1).indices
        label_maps = self._at_sizes(labels, target_sizes)
        if not return_segmentation_scores:
            return label_maps
        pairs = zip(label_maps, self._at_sizes(outputs["logits"], target_sizes), strict=True)
        return [BatchFeature({"segmentation": each, "segmentation_scores": scores}) for each, scores in pairs]

    def _at_sizes(self, batch: Tensor, target_sizes: Sequence[Sequence[int]] | None) -> list[Tensor]:
        """Bring outputs (B, ..., H, W) to the original sizes, if there are any, by nearest neighbours."""
        if target_sizes is None:
            return list(batch)
        if len(target_sizes) != len(batch):
            raise ValueError(f"target_sizes has {len(target_sizes)} entries for a batch of {len(batch)} images")

        restored = []
        for dense, (height, width) in zip(batch, target_sizes, strict=True):
            placement, _ = place((int(height), int(width)), self.fit, self.target, self.multiple)
            restored.append(nearest_from_model(dense, placement, (batch.shape[-2], batch.shape[-1])))
        return restored

    def resized(self, size: Size) -> Size:
        """Return the height and width that a frame of some size is resized to, before it is cropped or padded."""
        return place(size, self.fit, self.target, self.multiple)[0].resized

    def model_size(self, size: Size) -> Size:
        """Return the height and width of the model input for a frame of some size."""
        return place(size, self.fit, self.target, self.multiple)[1]

    def describe(self, size: Sequence[int] | None = None) -> str:
        """Describe in plain English what happens to frames.

        Args:
            size: (height, width) of a frame in pixels, to give the numbers for it.

        Returns:
            A few sentences.

        Raises:
            ValueError: `size` is not two positive integers.
        """
        sentences = [fit_in_words(self.fit, self.size, self.multiple, self.resample)]
        if size is not None:
            sentences.append(placement_in_words(*place(_pair("size", size), self.fit, self.target, self.multiple)))
        mean, std = (", ".join(f"{value:g}" for value in values) for values in (self.image_mean, self.image_std))
        sentences.append(f"Pixels in [0, 1] minus ({mean}), divided by ({std}), per RGB channel, are the model input.")
        return " ".join(sentences)

    def _preprocess_stack(self, frames: Tensor) -> MidwayInputs:
        """Fit frames (B, 3, H, W), uint8 or in [0, 1], all at once."""
        geometry = self._geometry([(int(frames.shape[-2]), int(frames.shape[-1]))] * len(frames), "images")
        fitted = to_model(frames, geometry.placements[0], geometry.model_size, self.resample)
        return MidwayInputs({"pixel_values": self.normalisation(fitted)}, geometry=geometry)

    def _geometry(self, sizes: list[Size], name: str) -> Geometry:
        placed = [place(size, self.fit, self.target, self.multiple) for size in sizes]
        model_sizes = Counter(model_size for _, model_size in placed)
        if len(model_sizes) > 1:
            seen = ", ".join(f"{by(size)} ({count} of them)" for size, count in Counter(sizes).items())
            largest = (max(size[0] for size in model_sizes), max(size[1] for size in model_sizes))
            raise ValueError(
                f"{name} of different sizes cannot be one batch: {seen}. Use fit='contain', 'resize' or 'crop' with "
                f"one size=(height, width); or fit='pad' with size={largest}, which pads all of them to the largest; "
                f"or process them one by one"
            )
        return Geometry(tuple(placement for placement, _ in placed), placed[0][1])

    @property
    def target(self) -> Size | None:
        """`size` as a height and a width."""
        return (self.size, self.size) if isinstance(self.size, int) else self.size


def register_image_processor(auto_class: Any, config_class: type) -> None:
    """Tell transformers' AutoImageProcessor that models of `config_class` go with `MidwayImageProcessor`.

    It serves as both of the backends that transformers chooses between, since it needs neither.
    """
    both = {"torchvision": MidwayImageProcessor, "pil": MidwayImageProcessor}
    auto_class.register(config_class, image_processor_classes=both, exist_ok=True)


# What a checkpoint says of its frames


def read_processor(
    file: Path | None, *, patch_size: int | None = None, normalisation: Normalisation = IMAGENET
) -> MidwayImageProcessor:
    """Make the processor that a checkpoint was saved with.

    `file` is its `preprocessor_config.json`, if it has one; where it has none, frames are normalised by
    `normalisation`. A `multiple` that is not made of whole patches of side `patch_size` gives way to it.
    """
    values = normalisation.to_dict() if file is None else _values(file)
    try:
        processor = MidwayImageProcessor(**values)
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"{file}: {error}. Fix the file, or write another: MidwayImageProcessor(image_mean=..., image_std=...)"
            f".save_pretrained(FOLDER)"
        ) from error
    if patch_size is not None and ("multiple" not in values or processor.multiple % patch_size):
        processor.multiple = patch_size
    return processor


def _values(file: Path) -> dict[str, Any]:
    from midway_hub.hub.weight_files import read_object

    values, ours = read_object(file), MidwayImageProcessor.__name__
    kind = values.get("image_processor_type", values.get("feature_extractor_type"))
    if kind not in (None, ours) or (kind is None and any(name.startswith("do_") for name in values.keys() - SETTINGS)):
        raise ValueError(
            f"{file}: image_processor_type is {kind!r}, expected {ours!r}; save it again with "
            f"{ours}({_same_numbers(values)}).save_pretrained(FOLDER)"
        )
    return values


def _same_numbers(values: Mapping[str, Any]) -> str:
    """Return the arguments that normalise frames as a processor of transformers does; dots for what is not known."""
    known = not values.get("do_normalize", True) or {"image_mean", "image_std"} <= values.keys()  # else its class has
    try:
        numbers = Normalisation.of_transformers(values) if known else None
    except TypeError, ValueError:
        numbers = None
    return f"image_mean={numbers.mean}, image_std={numbers.std}" if numbers else "image_mean=..., image_std=..."


# Checks


def _refuse_unknown(keywords: Iterable[str]) -> None:
    known = SETTINGS
    for name in keywords:
        if name not in (*known, *_WRITTEN_BY_TRANSFORMERS):
            close = difflib.get_close_matches(name, known, n=1, cutoff=0.75)
            advice = f"did you mean {close[0]}?" if close else f"it takes {', '.join(known)}"
            raise TypeError(f"MidwayImageProcessor takes no argument {name!r}; {advice}")


def _choice(name: str, value: Any, choices: Sequence[str]) -> str:
    if value not in choices:
        raise ValueError(f"{name} must be one of {', '.join(choices)}, got {value!r}")
    return value


def _is_count(value: Any) -> bool:
    return isinstance(value, Integral) and not isinstance(value, bool) and int(value) >= 1


def _pair(name: str, value: Any) -> Size:
    if not isinstance(value, Sequence) or len(value) != 2 or not all(map(_is_count, value)):
        raise ValueError(f"{name} must be (height, width) in pixels, at least 1 each, got {value!r}")
    return int(value[0]), int(value[1])


def _fit_and_size(fit: str, size: Any) -> tuple[str, Any]:
    """Read a size in the form of transformers, which also says how frames are fitted."""
    if not isinstance(size, Mapping):
        return fit, size
    if size.keys() == {"height", "width"}:
        return fit if fit in ("contain", "crop") else "resize", (size["height"], size["width"])
    if size.keys() == {"shortest_edge"}:
        return fit if fit == "shortest" else "patches", size["shortest_edge"]
    raise ValueError(f"size must have the keys height and width, or shortest_edge; got {size!r}")


def _target_size(size: Any, fit: str) -> int | Size | None:
    """Refuse a size that does not go with the fit; a single number becomes a square unless it is the short side."""
    if size is None:
        if fit in ("pad", "patches"):
            return None
        wanted = "the length of the short side" if fit == "shortest" else "(height, width)"
        raise ValueError(f"fit={fit!r} needs size, {wanted} in pixels")
    if fit in ("patches", "shortest"):
        if not _is_count(size):
            raise ValueError(f"fit={fit!r} takes size as one number, the length of the short side, got {size!r}")
        return int(size)
    return (int(size), int(size)) if _is_count(size) else _pair("size", size)


def normalisation(image_mean: Any, image_std: Any) -> Normalisation:
    """Refuse anything but mean and standard deviation of RGB values between 0 and 1."""
    mean, std = _three_numbers("image_mean", image_mean), _three_numbers("image_std", image_std)
    if min(std) <= 0:
        raise ValueError(f"image_std must be positive, got {std}")
    scale = "for pixels from 0 to 1 (divide values for 0 to 255 by 255)"
    if not all(-1 <= value <= 1 for value in mean):
        raise ValueError(f"image_mean must be from -1 to 1 {scale}; got {mean}")
    if not all(LEAST_STD <= value <= 1 for value in std):
        raise ValueError(f"image_std must be from {LEAST_STD} to 1 {scale}; got {std}")
    return Normalisation(mean, std)


def _three_numbers(name: str, values: Any) -> tuple[float, float, float]:
    try:
        numbers = tuple(math.nan if isinstance(value, str | bool) else float(value) for value in values)
    except TypeError, ValueError, OverflowError:
        numbers = ()
    if len(numbers) != 3 or not all(map(math.isfinite, numbers)):
        raise ValueError(f"{name} must be three finite numbers, one per RGB channel, got {values!r}")
    return numbers[0], numbers[1], numbers[2]
