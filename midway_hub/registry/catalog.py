"""The checkpoints and heads that come with the package. Their model cards describe training and results."""

from functools import partial
from typing import Any

from midway_hub.registry.entries import HeadSource, RegistryEntry, compose
from midway_hub.registry.lookup import ENTRIES
from midway_hub.registry.names import (
    ALL_PAIRS_HEAD,
    ALL_PAIRS_HEAD_V3,
    FLOW_HEAD,
    MOTION_MODEL,
    SEGMENTATION_HEAD,
    TASKS,
)

# Architectures, as arguments of `MidwayConfig`

_VITS = {"embed_dim": 384, "num_heads": 6, "motion_dim": 192, "target_network": "ema"}
_VITB = {"embed_dim": 768, "num_heads": 12, "motion_dim": 192, "target_network": "ema"}
_PICO = {
    "embed_dim": 128,
    "depth": 12,
    "num_heads": 4,
    "motion_dim": 64,
    "midway_heads": 2,
    "backward_heads": 4,
    "predictor_heads": 4,
    "target_network": "shared",
}

_SYNTHETIC = {
    "image_size": 64,
    "patch_size": 8,
    "embed_dim": 64,
    "depth": 3,
    "num_heads": 4,
    "levels": (1,),
    "num_motion_tokens": 4,
    "motion_dim": 64,
    "midway_depth": 2,
    "midway_heads": 2,
    "backward_heads": 4,
    "predictor_depth": 3,
    "predictor_heads": 4,
    "target_network": "shared",
}

_WARP: dict[str, Any] = {
    "encoder": "dinov2_small",
    "embed_dim": 384,
    "patch_size": 14,
    "predictor": "warp",
    "num_motion_tokens": 256,
    "motion_dim": 4,
    "midway_heads": 1,
    "backward": False,
    "gating": False,
}
_SUBPATCH_WARP = _WARP | {"predictor": "subpatch_warp"}

# Kinds of entries

_authors = partial(RegistryEntry, task=("features", "motion"), repo_id="agentic-learning-ai-lab/Midway-Network")
_bundled = partial(
    RegistryEntry,
    bundled=True,
    licence="Apache-2.0",
    licence_url="https://www.apache.org/licenses/LICENSE-2.0",
    citation="midway_hub",
)
_head = partial(_bundled, architecture={}, head_only=True)
_pico = partial(_bundled, architecture=_SYNTHETIC, input_size=(3, 64, 64))

# Checkpoints and heads that have weights of their own

_STORED = (
    _authors(
        name="midway_vits_bdd100k",
        summary="The authors' ViT-S/16, pretrained on BDD100K dash-cam videos.",
        architecture=_VITS,
        filename="midway-bdd-vit-s-ep300.pth",
        datasets=("bdd100k",),
        parameters={"encoder": 21_665_664, "dynamics": 36_600_000},
        torch_hub="midway_vits",
        default_heads={"flow": ALL_PAIRS_HEAD_V3, "segmentation": "midway_vits_seg"},
    ),
    _authors(
        name="midway_vitb_bdd100k",
        summary="The authors' ViT-B/16, pretrained on BDD100K dash-cam videos.",
        architecture=_VITB,
        filename="midway-bdd-vit-b-ep300.pth",
        datasets=("bdd100k",),
        parameters={"encoder": 85_798_656, "dynamics (motion width 192)": 129_722_304},
        torch_hub="midway_vitb",
        default_heads={"flow": ALL_PAIRS_HEAD_V3, "segmentation": "midway_vitb_seg"},
    ),
    _authors(
        name="midway_vits_wtvenice",
        summary="The authors' ViT-S/16, pretrained on the Venice video of Walking Tours.",
        architecture=_VITS,
        filename="midway-wt-venice-vit-s-ep100.pth",
        datasets=("walking-tours-venice",),
        parameters={"encoder": 21_665_664, "dynamics": 36_600_000},
        torch_hub="midway_vits_wt",
        default_heads={"flow": ALL_PAIRS_HEAD_V3, "segmentation": "midway_vits_wt_seg"},
    ),
    _pico(
        name="midway_pico",
        summary="A small network with flow and segmentation heads, trained on synthetic scenes; inside the package.",
        task=("features", "motion", "flow", "segmentation"),
        sha256="5cda3da58a8a616a09184df3ecc167ee843b334e9b1fe741273e31ee735614fa",
        parameters={"encoder": 166_656, "dynamics": 349_248, "flow head": 1_249_096, "segmentation head": 1_097_897},
        torch_hub="midway_pico",
    ),
    _pico(
        name="midway_pico_fast",
        summary="`midway_pico`'s encoder and dynamics with a small, fast flow head; inside the package.",
        task=("features", "motion", "flow"),
        sha256="9e187a98178d04fdc7f26454fe4ee686c8d77b74e2a28735ecea6fab5476cfd5",
        parameters={"encoder": 166_656, "dynamics": 349_248, "flow head": 92_890},
        torch_hub="midway_pico_fast",
    ),
    _pico(
        name="midway_pico_synthetic",
        summary="A tiny network with flow and segmentation heads, trained on synthetic scenes; inside the package. "
        "`midway_pico` is its successor.",
        task=("features", "motion", "flow", "segmentation"),
        sha256="b130b6193767983cbfbf65f30dd12d87e1ac4037f97ef31400f5bfa580c1ad5c",
        parameters={"encoder": 166_656, "dynamics": 349_248, "flow head": 215_667, "segmentation head": 522_633},
        torch_hub="midway_pico_synthetic",
    ),
    _bundled(
        name="midway_pico_untrained",
        summary="UNTRAINED: a small network of seeded random numbers, inside the package, for trying the code out.",
        task=("features", "motion"),
        architecture=_PICO,
        sha256="894ad64de092de5bb1cbd87ae2581bec624b244e1ff218c36cad358082fb4485",
        parameters={"encoder": 2_503_296, "dynamics": 4_106_304},
        torch_hub="midway_pico_untrained",
        trained=False,
    ),
    _bundled(
        name=MOTION_MODEL,
        summary="Warping dynamics for correspondence on real footage; inside the package, but fetches DINOv2-small.",
        task=("features", "motion"),
        architecture=_WARP,
        sha256="122578ca0b7de2e686e92377290eabe443b72103c92ce5eba5ff828ae3e65400",
        parameters={"dynamics": 544_260},
        torch_hub=MOTION_MODEL,
    ),
    _bundled(
        name="midway_dinov2_v2",
        summary="Features, motion latents, flow, and segmentation of real video into 27 groups; fetches DINOv2-small.",
        task=TASKS,
        architecture=_SUBPATCH_WARP,
        sha256="e2b329e3d610d6d3ed72cf53b7ee0f5ae3942944eea44142e857deeef8e48f87",
        parameters={"dynamics": 675_792, "flow head": 703_461, "segmentation head": 224_539},
        torch_hub="midway_dinov2_v2",
    ),
    _bundled(
        name="midway_dinov2_v3",
        summary="Features, motion latents, flow and segmentation of real video into 133 classes; fetches DINOv2-small.",
        task=TASKS,
        architecture=_SUBPATCH_WARP,
        sha256="554b73a1efe67a6f4d64c59af7c8c9aa414d9456d534ba2ca0f5059d4370abde",
        parameters={"dynamics": 675_792, "flow head": 703_461, "segmentation head": 333_189},
        torch_hub="midway_dinov2_v3",
    ),
    _bundled(
        name="midway_dino_s16",
        summary="The paper's dynamics, which learned motion from prediction alone, and both heads; fetches DINO.",
        task=TASKS,
        architecture={
            "encoder": "timm:vit_small_patch16_224.dino",
            "embed_dim": 384,
            "levels": (8, 6, 4),
            "projection_dim": 70,
            "position_dim": 26,
            "num_motion_tokens": 100,
            "motion_dim": 96,
            "mlp_ratio": 1.0,
            "midway_depth": 2,
            "predictor_depth": 3,
            "midway_heads": 1,
            "backward_heads": 1,
            "predictor_heads": 1,
        },
        sha256="ef949c797a9c1b722bd4097d3a78c214c8029fd8b801b95cf30766b0f58bd4a3",
        parameters={"dynamics": 1_303_522, "flow head": 531_428, "segmentation head": 224_539},
        torch_hub="midway_dino_s16",
    ),
    _head(
        name=FLOW_HEAD,
        summary="A flow head for small and large motion that reads pixels only; inside the package.",
        task=("flow",),
        sha256="22ec8dc395ce8a2e2310122aa56afdce62a142c9002482f55efa973bf7f17ec8",
        parameters={"flow head": 331_687},
    ),
    _head(
        name=ALL_PAIRS_HEAD,
        summary="A flow head that keeps small moving subjects, and reads pixels only; inside the package.",
        task=("flow",),
        sha256="581328fa98d13b1258241860e096bb5410fa7d7867b8f729183ebfa30f0fd1d4",
        parameters={"flow head": 531_428},
    ),
    _head(
        name=ALL_PAIRS_HEAD_V3,
        summary="The same flow head, trained longer and on freely licensed images; inside the package.",
        task=("flow",),
        sha256="aee29ec87c35f186eed79a1f05d75fdf358078f1d2aba4c52ccd9207c1b3797a",
        parameters={"flow head": 531_428},
    ),
    _head(
        name=SEGMENTATION_HEAD,
        summary="A segmentation head for COCO-Stuff's 27 groups of classes on DINOv2-small; inside the package.",
        task=("segmentation",),
        sha256="ce106295d4af65e19748dfe79372597ab0c2db180a5c62f2c85f19c8fa6978d0",
        parameters={"segmentation head": 224_539},
    ),
)
ENTRIES.update({entry.name: entry for entry in _STORED})

# Compositions of a checkpoint and further heads. `compose` looks its parts up among the entries above.

_ACCURATE_FLOW = HeadSource(FLOW_HEAD, settings={"updates": 3})

_COMPOSED = (
    compose(
        "midway_pico_flow",
        "Fast optical flow for real footage, beside `midway_pico`'s encoder and dynamics; inside the package.",
        base="midway_pico_fast",
        heads=[FLOW_HEAD],
    ),
    compose(
        "midway_pico_flow_v2",
        "Fast optical flow that keeps small subjects, beside `midway_pico`'s encoder and dynamics; inside the package.",
        base="midway_pico_fast",
        heads=[ALL_PAIRS_HEAD],
    ),
    compose(
        "midway_dinov2",
        "The predecessor of `midway_dinov2_v2`, whose flow reads pixels only; fetches DINOv2-small.",
        base=MOTION_MODEL,
        heads=[_ACCURATE_FLOW, SEGMENTATION_HEAD],
    ),
    compose(
        "midway_vits_flow",
        "The authors' ViT-S/16 (BDD100K) with our pixel-only flow head, which is not the paper's DPT head.",
        base="midway_vits_bdd100k",
        heads=[_ACCURATE_FLOW],
    ),
    compose(
        "midway_vits_flow_v2",
        "The authors' ViT-S/16 (BDD100K) with the pixel-only flow head of `midway_pico_flow_v2`.",
        base="midway_vits_bdd100k",
        heads=[ALL_PAIRS_HEAD],
    ),
    compose(
        "midway_pico_flow_v3",
        "Fast optical flow for real footage, trained on freely licensed images; inside the package.",
        base="midway_pico_fast",
        heads=[ALL_PAIRS_HEAD_V3],
    ),
)
ENTRIES.update({entry.name: entry for entry in _COMPOSED})

BUILT_IN = (*_STORED, *_COMPOSED)


def own_models() -> list[str]:
    """List the checkpoints whose weights this project made: those inside the package, without plugins' compositions."""
    return [entry.name for entry in BUILT_IN if entry.bundled and not entry.head_only]
