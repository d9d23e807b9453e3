"""The default checkpoints, and the names of external encoders and of flow baselines."""

from dataclasses import dataclass

IMAGENET_MEAN = (0.485, 0.456, 0.406)
IMAGENET_STD = (0.229, 0.224, 0.225)


class RegisteredName(str):
    """A name that always means the registered checkpoint, even beside a saved network in a folder of that name."""

    __slots__ = ()


@dataclass(frozen=True)
class Release:
    """Networks that were trained on the same images, and that the video tasks run together.

    Attributes:
        flow_model: The checkpoint whose flow links keyframes, follows objects and finds moving ones.
        flow_head: Its head, which reads only pixels.
        full_model: The checkpoint that does every task. Its flow head is that one, finetuned to read features too.
        point_tracker: The file of the point tracker's weights, in the package.
    """

    flow_model: str
    flow_head: str
    full_model: str
    point_tracker: str


TOY_MODEL: str = RegisteredName("midway_pico")  # tiny, offline, and trained on synthetic scenes

RELEASES = {  # oldest first; a released row never changes
    "v2": Release(
        flow_model=RegisteredName("midway_pico_flow_v2"),
        flow_head="all_pairs_flow_head",
        full_model=RegisteredName("midway_dinov2_v2"),
        point_tracker="weights/point_tracker/model.safetensors",
    ),
    "v3": Release(
        flow_model=RegisteredName("midway_pico_flow_v3"),
        flow_head="all_pairs_flow_head_v3",
        full_model=RegisteredName("midway_dinov2_v3"),
        point_tracker="weights/point_tracker_v3/model.safetensors",
    ),
}
FIRST_RELEASE = RELEASES["v2"]  # also that of networks and files that name none
CURRENT = [*RELEASES.values()][-1]

DEFAULT_CHECKPOINT = CURRENT.full_model  # of every function and command but those for flow
FLOW_MODEL = CURRENT.flow_model  # of `flow`, `live` and `fit-video`
DEFAULT_SIDE = 224  # short side in pixels of the frames for features, embeddings, motion latents and tracks
ALL_PAIRS_HEAD = RELEASES["v2"].flow_head
ALL_PAIRS_HEAD_V3 = RELEASES["v3"].flow_head

MOTION_MODEL = "midway_dinov2_small"  # the encoder and the dynamics of midway_dinov2
FLOW_HEAD = "affine_flow_head"  # of midway_dinov2; it reads pixels only
SEGMENTATION_HEAD = "coco_segmentation_head"  # 27 classes of real scenes; it reads DINOv2-small
MOTION_SEGMENTER = "motion_segmenter_pico"  # bundled, but no `MidwayNetwork`, and so without an entry

TASKS = ("features", "motion", "flow", "segmentation")
HEAD_TASKS = ("flow", "segmentation")
"""A network has at most one head for each. Its attribute and its key in `config.json` are `<task>_head`."""
FLOW_BASELINES = ("dis", "raft_large", "raft_small")  # flow estimators of other libraries, beside `ptlflow:NAME`

_SUPERSEDED = [name for each in RELEASES.values() if each != CURRENT for name in (each.full_model, each.flow_model)]
RECOMMENDED = (DEFAULT_CHECKPOINT, FLOW_MODEL, "midway_vits_bdd100k")  # as in the README
PREDECESSORS = ("midway_dinov2", MOTION_MODEL, "midway_vits_flow", "midway_pico_flow", *_SUPERSEDED)
TOYS = (TOY_MODEL, "midway_pico_fast", "midway_pico_synthetic", "midway_pico_untrained")
NON_COMMERCIAL = (  # some of their training images allow only non-commercial use
    "midway_dinov2",
    "midway_dinov2_v2",
    "midway_dino_s16",
    "midway_pico_flow_v2",
    "midway_vits_flow_v2",
    ALL_PAIRS_HEAD,
    SEGMENTATION_HEAD,
)

COMPLETED = {
    "midway_vits_seg": "midway_vits_bdd100k",
    "midway_vitb_seg": "midway_vitb_bdd100k",
    "midway_vits_wt_seg": "midway_vits_wtvenice",
}
"""The names of the authors' checkpoints with the heads that `COMPLETE_COMMAND` adds, and the checkpoint of each."""

COMPLETE_COMMAND = "midway-hub train complete"

ENCODERS = {
    "dinov2_small": "transformers:facebook/dinov2-small",
    "dinov2_base": "transformers:facebook/dinov2-base",
    "dinov2_large": "transformers:facebook/dinov2-large",
    "siglip_base": "transformers:google/siglip-base-patch16-224",
    "siglip2_base": "transformers:google/siglip2-base-patch16-224",
    "vjepa2_large": "transformers:facebook/vjepa2-vitl-fpc64-256",
}
"""Short names of encoders of other libraries, each fetched from its own publisher under its own licence."""

SAM = "facebook/sam2.1-hiera-tiny"  # turns boxes and clicks into masks
SAM_REVISION = "de431c4043854a71d8101e17995dfe596bf101a5"
