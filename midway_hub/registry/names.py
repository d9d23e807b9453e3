"""The names of the default checkpoints, of external encoders and of flow baselines."""

IMAGENET_MEAN = (0.485, 0.456, 0.406)
IMAGENET_STD = (0.229, 0.224, 0.225)


class RegisteredName(str):
    """A name that always means the registered checkpoint, even beside a saved network in a folder of that name."""

    __slots__ = ()


TOY_MODEL: str = RegisteredName("midway_pico")  # tiny, offline, and trained on synthetic scenes
DEFAULT_CHECKPOINT: str = RegisteredName("midway_dinov2_v3")  # does every task on real footage
FLOW_MODEL: str = RegisteredName("midway_pico_flow_v3")  # the default for flow, which is faster
# The default of `embed`, `motion`, `embed_clip` and `classify`. It is fixed, to keep stored vectors comparable.
EMBEDDING_MODEL: str = RegisteredName("midway_dinov2_v2")
MOTION_MODEL = "midway_dinov2_small"  # the encoder and the dynamics of midway_dinov2
FLOW_HEAD = "affine_flow_head"  # of midway_dinov2; it reads pixels only
ALL_PAIRS_HEAD = "all_pairs_flow_head"  # of midway_pico_flow_v2; it reads pixels only
ALL_PAIRS_HEAD_V3 = "all_pairs_flow_head_v3"  # of midway_pico_flow_v3; the same architecture
SEGMENTATION_HEAD = "coco_segmentation_head"  # 27 classes of real scenes; it reads DINOv2-small
MOTION_SEGMENTER = "motion_segmenter_pico"  # bundled, but no `MidwayNetwork`, and so without an entry

TASKS = ("features", "motion", "flow", "segmentation")
HEAD_TASKS = ("flow", "segmentation")  # the tasks that a head does
FLOW_BASELINES = ("dis", "raft_large", "raft_small")  # flow estimators of other libraries, beside `ptlflow:NAME`

RECOMMENDED = (DEFAULT_CHECKPOINT, FLOW_MODEL, "midway_vits_bdd100k")  # as in the README
PREDECESSORS = ("midway_dinov2", MOTION_MODEL, "midway_vits_flow", "midway_pico_flow", "midway_pico_flow_v2")
TOYS = (TOY_MODEL, "midway_pico_fast", "midway_pico_synthetic", "midway_pico_untrained")

COMPLETED = {
    "midway_vits_seg": "midway_vits_bdd100k",
    "midway_vitb_seg": "midway_vitb_bdd100k",
    "midway_vits_wt_seg": "midway_vits_wtvenice",
}
"""The names of the authors' checkpoints with the heads that `COMPLETE_COMMAND` adds, and the checkpoint of each."""

COMPLETE_COMMAND = "midway-hub train complete"

PAPER = "Hoang & Ren, arXiv 2510.05558"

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
