"""Prompts, which say what to follow: a mask, or a box and clicks, which SAM 2.1 turns into a mask."""

from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from scipy import ndimage
from torch import Tensor

from midway_hub._utils.messages import shown
from midway_hub._utils.validation import check_integer
from midway_hub.hub.errors import WeightsError
from midway_hub.hub.repository import Repository
from midway_hub.media.bars import Bars
from midway_hub.models.auto.global_state import quiet_loading
from midway_hub.models.layers.products import fast_products
from midway_hub.models.processing import IMAGENET
from midway_hub.registry import SAM, SAM_REVISION
from midway_hub.segmentation.labels.prompts import MAX_OBJECTS, ObjectMask, Planes, read_objects
from midway_hub.tracking.objects.detection import nearby_parts
from midway_hub.tracking.points.backend import checked_points
from midway_hub.tracking.points.tracks import check_not_fractions, checked_inside
from midway_hub.tracking.regions import Window, box_centre, box_extent

SAM_SIDE = 1024  # pixels of its square input
BOX_SLACK = 0.1  # by which a mask may exceed its box, relative to the box's sides
MIN_PART = 0.05  # area of a part of a mask, relative to the largest; smaller ones are specks


@dataclass(frozen=True, kw_only=True, eq=False)
class Prompt:
    """An object in one frame: its mask, or else a box, clicks or both.

    Attributes:
        box: x0, y0, x1, y1 in pixels.
        points: x and y of a click on the object, or (K, 2) of several.
        exclude: The same for clicks on what does not belong to it.
        mask: Any mask that `propagate` takes.
        frame: The frame's number in the whole video; default: `propagate`'s `query_frame`.
        id: From 1 to 254. A later prompt with the same id corrects the object. Default: a new object; but a label map
            keeps the ids of its pixels.
        name: What legends and files call the object; default: `object ID`. Objects of one name share a COCO category.

    Raises:
        ValueError: A value is malformed, or the mask has no objects.
    """

    box: Any = None
    points: Any = None
    exclude: Any = None
    mask: Any = None
    frame: int | None = None
    id: int | None = None
    name: str | None = None

    def __post_init__(self) -> None:
        given = [name for name in ("box", "points", "exclude", "mask") if getattr(self, name) is not None]
        is_incomplete = not given or (given == ["exclude"] and self.id is None)  # with an id, it may join another
        if is_incomplete or ("mask" in given and len(given) > 1):
            raise ValueError(f"a prompt needs either a mask, or a box or points; got {' and '.join(given) or 'none'}")
        if self.frame is not None:
            check_integer("frame", self.frame, minimum=0)
        if self.id is not None:
            check_integer("id", self.id, minimum=1)
            if self.id > MAX_OBJECTS:
                raise ValueError(f"object ids must be from 1 to {MAX_OBJECTS}, got {self.id}")
        if self.name is not None and not (isinstance(self.name, str) and self.name.strip()):
            raise ValueError(f"name must be text, such as 'dog', got {shown(self.name)}")
        for name in given:
            check: Any = {"box": _checked_box, "mask": checked_mask}.get(name, _checked_clicks)
            object.__setattr__(self, name, check(getattr(self, name)))

    def check_complete(self) -> None:
        """Raise a ValueError if it only excludes, and so selects nothing."""
        if self.mask is None and self.box is None and self.points is None:
            raise ValueError(f"object {self.id} has only clicks to exclude; add a box or points in the same frame")

    def check_inside(self, size: tuple[int, int]) -> None:
        """Raise a ValueError unless it fits a frame of a height and width. A box may be partly outside."""
        height, width = size
        if self.mask is not None and self.mask.labels.shape != size:
            raise ValueError(
                f"the frame has {height}×{width} pixels (height×width), but {self.mask.source} has "
                f"{'×'.join(map(str, self.mask.labels.shape))}; resize the mask"
            )
        if self.box is not None and (box_extent(self.box.clip(0, [width, height] * 2)) < 1).any():
            raise ValueError(f"the box {self.box.tolist()} lies outside the frame of {width}×{height} pixels")
        for clicks in (self.points, self.exclude):
            if clicks is not None:
                checked_inside(clicks, size)


def is_in_picture(prompt: Prompt, bars: Bars, size: tuple[int, int]) -> bool:
    """Return whether a prompt marks nothing on the bars of a frame of a height and width. A box may reach into them."""
    if prompt.mask is not None:
        foreground = prompt.mask.foreground
        return foreground.shape == size and foreground[bars.slices(size)].sum() == foreground.sum()
    marked = [each for each in (prompt.points, prompt.exclude) if each is not None]
    marked += [] if prompt.box is None else [box_centre(prompt.box)[None]]
    return bool(bars.contains(np.concatenate(marked), size).all())


def in_picture(prompt: Prompt, bars: Bars) -> Prompt:
    """Return a prompt in the coordinates of the picture between bars."""
    if prompt.mask is not None:
        return replace(prompt, mask=replace(prompt.mask, labels=bars.crop(prompt.mask.labels)))
    offsets = {"box": np.tile(bars.corner, 2), "points": bars.corner, "exclude": bars.corner}
    given = {name: getattr(prompt, name) for name in offsets if getattr(prompt, name) is not None}
    return replace(prompt, **{name: values - offsets[name] for name, values in given.items()})


def checked_mask(mask: Any, *, binary: bool = False, planes: Planes | None = None) -> ObjectMask:
    """Do as `read_objects`, but raise a ValueError if there are none."""
    objects = read_objects(mask, binary=binary, planes=planes)
    if not objects.ids:
        raise ValueError(
            f"{objects.source} has no objects when read as {objects.description}; paint them on black, or pass an "
            "indexed PNG in which 0 is the background"
        )
    return objects


def _checked_box(box: Any) -> np.ndarray:
    try:
        corners = np.array(box.tolist() if isinstance(box, Tensor) else box, float).squeeze()
    except TypeError, ValueError:
        corners = np.empty(0)
    if corners.shape != (4,) or not np.isfinite(corners).all() or (box_extent(corners) < 1).any():
        raise ValueError(
            f"a box must be x0, y0, x1, y1 in pixels: its top left, then its bottom right corner; got {shown(box)}"
        )
    return corners


def _checked_clicks(points: Any) -> np.ndarray:
    return checked_points(points, allow_single=True)


def sam_folder(*, offline: bool = False) -> str:
    """Download SAM 2.1 unless it is cached, and return its folder.

    Raises:
        WeightsError: It could not be obtained.
    """
    repository = Repository(SAM, SAM_REVISION, local_files_only=offline)
    try:
        repository.fetch("config.json")
        return str(repository.fetch("model.safetensors").parent)
    except WeightsError as error:
        raise type(error)(
            f"boxes and clicks need {SAM} (156 MB), which could not be loaded; a mask works without it. {error}"
        ) from error


@lru_cache(maxsize=1)
def load_sam(device: torch.device, offline: bool) -> Any:
    """Return SAM 2.1's model for images; the errors are those of `sam_folder`."""
    folder = sam_folder(offline=offline)
    with quiet_loading():
        from transformers import Sam2Config, Sam2Model

        settings, _ = Sam2Config.get_config_dict(folder)  # of the video model, which contains this one
        parts = {name: settings[name] for name in ("vision_config", "prompt_encoder_config", "mask_decoder_config")}
        model: Any = Sam2Model.from_pretrained(folder, config=Sam2Config(**parts), dtype=torch.float32)
    return model.to(device)


def sam_input(frame: Tensor) -> Tensor:
    """Resize and normalise a frame (3, H, W), uint8 or in [0, 1], for SAM 2.1."""
    return IMAGENET(Window(0, 0, frame.shape[2], frame.shape[1]).crop(frame, (SAM_SIDE, SAM_SIDE)))


class PromptSegmenter:
    """Turns prompts into masks of one frame (3, H, W), uint8 or in [0, 1]. SAM 2.1 encodes it at most once."""

    def __init__(self, frame: Tensor, device: torch.device, *, offline: bool = False) -> None:
        self._frame = frame
        self._size = (frame.shape[1], frame.shape[2])
        self._device = device
        self._offline = offline

    def __call__(self, prompt: Prompt) -> np.ndarray:
        """Return a mask (H, W) bool that is not empty.

        Raises:
            ValueError: The prompt does not fit the frame, or there is nothing at its clicks.
            WeightsError: SAM 2.1 could not be loaded.
        """
        prompt.check_inside(self._size)
        if prompt.mask is not None:
            return prompt.mask.foreground

        for values in (prompt.box, prompt.points):
            if values is not None:
                check_not_fractions(values)
        mask = self._predict(prompt)
        if prompt.box is not None:
            mask &= self._filled(prompt.box, BOX_SLACK)
            mask = mask if mask.any() else self._filled(prompt.box, 0)
        else:  # a click on a face would also select the hands
            groups = nearby_parts(mask)
            clicked = groups[*prompt.points.round().astype(int).T[::-1]]
            mask = mask & np.isin(groups, clicked) if clicked.any() else mask
        if not mask.any():
            raise ValueError(f"there is no object at {prompt.points.tolist()}; click nearer its middle, or pass a box")

        parts, _ = ndimage.label(mask)
        areas = np.bincount(parts[mask])
        return (areas >= MIN_PART * areas.max())[parts]

    @cached_property
    def _embeddings(self) -> list[Tensor]:
        sam = load_sam(self._device, self._offline)
        pixels = sam_input(self._frame).to(self._device)
        with fast_products(pixels):
            return sam.get_image_embeddings(pixels)

    @torch.no_grad()
    def _predict(self, prompt: Prompt) -> np.ndarray:
        limits = np.array(self._size[::-1])
        inputs = {}
        if prompt.box is not None:
            corners = prompt.box.reshape(2, 2).clip(0, limits) * SAM_SIDE / limits
            inputs["input_boxes"] = torch.tensor(corners.ravel(), device="cpu").float()
        clicks = {label: each for label, each in ((1, prompt.points), (0, prompt.exclude)) if each is not None}
        labels = [label for label, points in clicks.items() for _ in points]
        if clicks:
            inputs["input_points"] = torch.tensor(
                np.concatenate([*clicks.values()]) * SAM_SIDE / limits, device="cpu"
            ).float()
            inputs["input_labels"] = torch.tensor(labels, device="cpu")

        # One click is ambiguous, so take the best of several masks
        output = load_sam(self._device, self._offline)(
            image_embeddings=self._embeddings,
            multimask_output=prompt.box is None and len(labels) == 1,
            **{name: values[None, None].to(self._device) for name, values in inputs.items()},
        )
        logits = output.pred_masks[:, :, int(output.iou_scores.argmax())].float().cpu()
        return (F.interpolate(logits, self._size, mode="bilinear")[0, 0] > 0).numpy()

    def _filled(self, box: np.ndarray, slack: float) -> np.ndarray:
        left, top = np.floor(box[:2] - slack * box_extent(box)).clip(0).astype(int)
        right, bottom = np.ceil(box[2:] + slack * box_extent(box)).clip(0, self._size[::-1]).astype(int)
        mask = np.zeros(self._size, bool)
        mask[top:bottom, left:right] = True
        return mask
