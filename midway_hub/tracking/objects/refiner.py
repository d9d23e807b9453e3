"""Running the bundled mask refiner: on the object tracker's views, and on windows around what moves."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from importlib.resources import files

import numpy as np
import torch
import torch.nn.functional as F
from safetensors.torch import load
from scipy import ndimage
from torch import Tensor

from midway_hub._utils.transfer import to_device
from midway_hub.batching import Batcher
from midway_hub.batching.workers import interruptible
from midway_hub.models.encoders.importing import known_source, published_weights
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import ENCODERS
from midway_hub.tracking.moving.by_features import MotionCues
from midway_hub.tracking.objects.appearance import CELLS, View, encode_images
from midway_hub.tracking.objects.refiner_network import FEATURE_DIM, RefinerNetwork
from midway_hub.tracking.regions import Region, Window, box_centre, box_extent, box_of

WEIGHTS = "weights/mask_refiner/model.safetensors"

# Prompts
PROMPT_ROUNDS = 3  # of the refiner, since a mask can grow slowly from frame to frame
MAX_PROMPT_CHANGE = 0.3  # of its area after these

# Windows around what moves
CORE = 0.5  # of the way from one half to a region's peak; the refiner starts from what is above that
MIN_SPEED = 0.7  # of a part that clearly moves, relative to the median speed of that core
MIN_THICKNESS = 0.12  # of such a part if it is a thing of its own, relative to the root of the rough mask's area
PART_GROWTH = 1.5  # times that thickness, since flow is not confirmed up to the part's outline
MAX_GAP = 0.04  # between the regions of one window, relative to the frame's short side
MARGIN = 0.25  # around them, relative to their scale
FRAME_MARGIN = 0.03  # added to that, relative to the frame's short side
WINDOW_PATCHES = (256, 144, 100)  # of each window, by how many a frame has
MIN_AREA = 0.1  # of the regions of a further window, relative to those of the first
MIN_KEPT = 0.5  # area of a refined mask relative to the rough one; with less, the refiner has found no whole object
ASPECT_STEP = 1.5  # between the aspect ratios of the grids; there are few, so that windows can share a batch


def can_refine(net: MidwayNetwork) -> bool:
    """Return whether a network's encoder is the unchanged DINOv2-small, whose features the refiner was trained on."""
    source = known_source(ENCODERS["dinov2_small"])
    assert source is not None
    if net.config.embed_dim != FEATURE_DIM:  # spares reading the weights
        return False
    state = net.encoder().state_dict()  # that of a quantised module has other values than tensors, too
    on_host = {name: each.cpu() for name, each in state.items() if isinstance(each, Tensor) and not each.is_meta}
    return published_weights(source).matches(on_host)


@cache
@torch.inference_mode(False)
def bundled_refiner(device: torch.device) -> RefinerNetwork:
    """Return the trained network."""
    with torch.device("meta"):
        network = RefinerNetwork()
    network.load_state_dict(load((files("midway_hub") / WEIGHTS).read_bytes()), assign=True)
    return network.to(device, torch.float32).eval().requires_grad_(False)


def refine_tracked(view: View, mask: Tensor, device: torch.device) -> Tensor:
    """Refine a tracked object's mask (1, 1, *view.size), from 0 to 1. The result is on the CPU."""
    return _refine(to_device(view.features[None], device), view.pixels, mask, is_tracked=True)


def is_whole(view: View, mask: Tensor, others: Tensor, device: torch.device) -> bool:
    """Return whether the refiner leaves a prompt's mask much as it is, when it may complete it as it sees fit.

    Otherwise the mask is a part, such as a face, or has a detail that the refiner would lose, such as a kite's lines.

    Args:
        view: The prompt's frame.
        mask: (1, 1, *view.size) from 0 to 1.
        others: The same for the pixels of other objects, into which it cannot grow.
        device: Where the refiner runs.
    """
    features = to_device(view.features[None], device)
    refined = mask
    for _ in range(PROMPT_ROUNDS):
        refined = _refine(features, view.pixels, refined, is_tracked=False).minimum(1 - others)
    return bool(((refined > 0.5) != (mask > 0.5)).sum() < MAX_PROMPT_CHANGE * (mask > 0.5).sum())


@dataclass(frozen=True)
class _Crop:
    """A window around something that moves."""

    frame: int  # its position among the frames
    window: Window
    grid: tuple[int, int]  # rows and columns of patches
    rough: Tensor  # (1, 1, H, W) over the frame, from 0 to 1: the soft mask of what moves in the window
    moving: Tensor  # (1, 1, H, W) bool, the parts of that which clearly move


def refine_moving(
    net: MidwayNetwork,
    batcher: Batcher,
    frames: Sequence[Tensor],
    masks: Sequence[Tensor],
    cues: Sequence[MotionCues] | None = None,
) -> list[Tensor]:
    """Complete the objects in the soft masks (1, 1, h, w) of what moves in some frames (3, H, W).

    The largest objects of each frame get a window of their own, which is encoded. Smaller ones stay as they are.
    The refiner knows only appearance. With the frames' `cues`, it starts from all that clearly moves, and what it cuts
    off from that stays, such as a ball in a hand.

    Returns:
        A soft mask (1, 1, H, W) for every frame.
    """
    size = (frames[0].shape[1], frames[0].shape[2])
    whole = Window(0, 0, size[1], size[0])
    refined = []
    crops = []
    for position, mask in enumerate(masks):
        soft = F.interpolate(mask, size, mode="bilinear")
        objects, rest = _split(soft[0, 0].numpy())
        refined.append(soft * torch.from_numpy(rest))
        for region in objects:
            rough = soft * torch.from_numpy(region)
            window = _window_around(rough[0, 0].numpy() > 0.5)
            moving = (
                torch.zeros_like(rough, dtype=torch.bool) if cues is None else _clearly_moving(rough, cues[position])
            )
            crops.append(_Crop(position, window, _grid(window, WINDOW_PATCHES[len(objects) - 1]), rough, moving))

    def input_size(crop: _Crop) -> tuple[int, int]:
        return crop.grid[0] * net.config.patch_size, crop.grid[1] * net.config.patch_size

    @torch.inference_mode()
    def refine(batch: list[_Crop]) -> Sequence[Tensor]:
        cells = (batch[0].grid[0] * CELLS, batch[0].grid[1] * CELLS)
        images = torch.cat([crop.window.crop(frames[crop.frame], input_size(crop)) for crop in batch])
        cores = torch.cat([crop.window.crop((_core(crop.rough) | crop.moving)[0].float(), cells) for crop in batch])
        pixels = F.interpolate(images, cells, mode="bilinear", antialias=True)
        with interruptible():
            return _refine(encode_images(net, images), pixels, cores, is_tracked=False).split(1)

    crops.sort(key=lambda crop: crop.grid)
    for crop, mask in zip(crops, batcher.map(refine, crops, lambda crop: [input_size(crop)]), strict=True):
        completed = Region(crop.window, mask).resampled(whole, size)
        if (completed > 0.5).sum() < MIN_KEPT * (crop.rough > 0.5).sum():
            completed = completed.maximum(crop.rough)
        refined[crop.frame] = refined[crop.frame].maximum(completed).maximum(_dropped_parts(crop, completed))
    return refined


def _refine(features: Tensor, pixels: Tensor, masks: Tensor, *, is_tracked: bool) -> Tensor:
    """Run the network on the device of the features, and return its probabilities on the CPU."""
    device = features.device
    flags = features.new_full((len(features),), float(is_tracked))
    with torch.autocast(device.type, enabled=False):
        refinement = bundled_refiner(device)(features, to_device(pixels, device), to_device(masks, device), flags)
    return refinement.cells.sigmoid().cpu()


def _split(soft: np.ndarray) -> tuple[list[np.ndarray], np.ndarray]:
    """Return the surroundings (H, W) bool of each of the largest objects in a soft mask (H, W), and of all others."""
    is_moving = soft > 0.5
    objects, count = ndimage.label(ndimage.maximum_filter(is_moving, round(MAX_GAP * min(soft.shape)) + 1))
    areas = np.bincount(objects[is_moving], minlength=count + 1)
    largest = [number for number in np.argsort(-areas)[: len(WINDOW_PATCHES)] if areas[number] > MIN_AREA * areas.max()]
    return [objects == number for number in largest], (objects > 0) & ~np.isin(objects, largest)


def _core(soft: Tensor) -> Tensor:
    """Return the most certain part of an object's soft mask. Look-alikes that touch the object seldom reach that."""
    return soft >= 0.5 + CORE * (soft.max() - 0.5)


def _clearly_moving(rough: Tensor, cues: MotionCues) -> Tensor:
    """Return where an object's soft mask keeps up with its core, by flow that the pixels confirm."""
    is_certain = cues.confirmed & (cues.saliency >= 1)
    speed, certainty = F.interpolate(torch.stack([cues.speed, is_certain.float()])[None], rough.shape[2:]).split(1, 1)
    return (rough > 0.5) & (certainty > 0) & (speed >= MIN_SPEED * speed[_core(rough)].median())


def _dropped_parts(crop: _Crop, completed: Tensor) -> Tensor:
    """Return the rough mask of what clearly moves and was not completed. Thin parts are only flow that spills over."""
    thickness = max(1, round(MIN_THICKNESS * math.sqrt((crop.rough > 0.5).sum())))
    centres = ndimage.minimum_filter((crop.moving & (completed <= 0.5))[0, 0].numpy(), thickness)
    return crop.rough * torch.from_numpy(ndimage.maximum_filter(centres, round(PART_GROWTH * thickness)))


def _window_around(mask: np.ndarray) -> Window:
    box = box_of(mask)
    assert box is not None
    margin = MARGIN * math.sqrt(box_extent(box).prod()) + FRAME_MARGIN * min(mask.shape)
    return Window.around(box_centre(box), box_extent(box) + 2 * margin, (mask.shape[0], mask.shape[1]))


def _grid(window: Window, num_patches: int) -> tuple[int, int]:
    """Return the rows and columns of about so many patches, which are nearly square in a window."""
    height, width = window.size
    aspect = ASPECT_STEP ** round(math.log(width / height, ASPECT_STEP))
    return max(2, round(math.sqrt(num_patches / aspect))), max(2, round(math.sqrt(num_patches * aspect)))
