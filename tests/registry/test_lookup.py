"""The named checkpoints."""

import hashlib
import os
import subprocess
import sys

import pytest
from locations import ROOT

from midway_hub import registry
from midway_hub.models.config import MidwayConfig
from midway_hub.registry import TASKS, UnknownModelError, get_entry, list_models

NAMES = [
    "midway_vits_bdd100k",
    "midway_vitb_bdd100k",
    "midway_vits_wtvenice",
    "midway_pico",
    "midway_pico_fast",
    "midway_pico_synthetic",
    "midway_pico_untrained",
    "midway_dinov2_small",
    "midway_dinov2_v2",
    "midway_dinov2_v3",
    "midway_dino_s16",
    "midway_pico_flow",
    "midway_pico_flow_v2",
    "midway_dinov2",
    "midway_vits_flow",
    "midway_vits_flow_v2",
    "midway_pico_flow_v3",
]


def test_the_released_and_the_bundled_checkpoints_are_listed() -> None:
    assert list_models() == NAMES


def test_a_pattern_selects_names() -> None:
    assert list_models("*vits*") == [
        "midway_vits_bdd100k",
        "midway_vits_wtvenice",
        "midway_vits_flow",
        "midway_vits_flow_v2",
    ]
    assert list_models("nothing*") == []


def test_a_task_selects_names_that_can_do_it() -> None:
    assert list_models(task="motion") == NAMES
    assert list_models(task="segmentation") == [
        "midway_pico",
        "midway_pico_synthetic",
        "midway_dinov2_v2",
        "midway_dinov2_v3",
        "midway_dino_s16",
        "midway_dinov2",
    ]
    assert list_models("*vit*", task="flow") == ["midway_vits_flow", "midway_vits_flow_v2"]


def test_an_unknown_task_names_the_known_ones() -> None:
    with pytest.raises(ValueError, match=r"features, motion, flow, segmentation.*got 'depth'"):
        list_models(task="depth")


def test_a_pattern_that_is_no_text_is_refused() -> None:
    with pytest.raises(TypeError, match=r"pattern.*string.*got int"):
        list_models(3)  # type: ignore[arg-type]


@pytest.mark.parametrize("name", NAMES)
def test_every_architecture_is_one_that_the_configuration_accepts(name: str) -> None:
    config = MidwayConfig(**get_entry(name).architecture)
    assert config.embed_dim == get_entry(name).architecture["embed_dim"]


@pytest.mark.parametrize("name", NAMES)
def test_every_entry_states_what_a_user_must_know(name: str) -> None:
    entry = get_entry(name)
    assert entry.summary
    assert entry.citation
    assert entry.torch_hub.startswith("midway_")
    assert set(entry.task) <= set(TASKS)
    assert entry.licence_url is not None
    if entry.base is None:
        assert entry.bundled == (entry.repo_id is None) == (entry.filename is None)
    else:
        assert (entry.repo_id, entry.filename, entry.sha256) == (None, None, None)


def test_the_untrained_checkpoint_says_so_in_its_name_and_summary() -> None:
    entry = get_entry("midway_pico_untrained")
    assert not entry.trained
    assert entry.summary.startswith("UNTRAINED")


def test_bundled_weights_and_their_golden_outputs_never_change_under_a_name() -> None:
    """New weights get a new name, and a line here; what is here stays as it is."""
    released = {
        "affine_flow_head/model.safetensors": "22ec8dc395ce8a2e2310122aa56afdce62a142c9002482f55efa973bf7f17ec8",
        "all_pairs_flow_head/model.safetensors": "581328fa98d13b1258241860e096bb5410fa7d7867b8f729183ebfa30f0fd1d4",
        "all_pairs_flow_head_v3/model.safetensors": "aee29ec87c35f186eed79a1f05d75fdf358078f1d2aba4c52ccd9207c1b3797a",
        "coco_segmentation_head/model.safetensors": "ce106295d4af65e19748dfe79372597ab0c2db180a5c62f2c85f19c8fa6978d0",
        "mask_refiner/model.safetensors": "1e5233cc6b51ec50fb74187d5af25b55afb6b3c0f763b93d2fdaa4634aa87f77",
        "midway_dino_s16/golden.safetensors": "e94356f7314684c9f764111147a5b9eb5f6d0cd7a75806075ab004726a7cceec",
        "midway_dino_s16/model.safetensors": "ef949c797a9c1b722bd4097d3a78c214c8029fd8b801b95cf30766b0f58bd4a3",
        "midway_dinov2/golden.safetensors": "0705929ea2cce9fe3a3abea72b13f8de5d88a9d791458b50dc31c9ba5335d7f1",
        "midway_dinov2_small/golden.safetensors": "9882968e0615a19f27140f20974a9f4bd2e3903c674c2020643589b785576f55",
        "midway_dinov2_small/model.safetensors": "122578ca0b7de2e686e92377290eabe443b72103c92ce5eba5ff828ae3e65400",
        "midway_dinov2_v2/golden.safetensors": "363a630d7ab9541d43e21680dbce3c4b3e22aafbfb9577b3ad0abc81ffee8b98",
        "midway_dinov2_v2/model.safetensors": "e2b329e3d610d6d3ed72cf53b7ee0f5ae3942944eea44142e857deeef8e48f87",
        "midway_dinov2_v3/golden.safetensors": "dd9fd652f807fd2f214eb933c678ced2afd2c2cf34fc5aed5b2e822dcf0bf3e3",
        "midway_dinov2_v3/model.safetensors": "554b73a1efe67a6f4d64c59af7c8c9aa414d9456d534ba2ca0f5059d4370abde",
        "midway_pico/golden.safetensors": "9d9d0bc2a303d030236a0e6052aefe89f3713046d8054e72a8698b7a90652345",
        "midway_pico/model.safetensors": "5cda3da58a8a616a09184df3ecc167ee843b334e9b1fe741273e31ee735614fa",
        "midway_pico_fast/golden.safetensors": "874fe331a0af7ac9737d311aa55c54ec42f9c6886b0e17f9a3a18c08203a4a5a",
        "midway_pico_fast/model.safetensors": "9e187a98178d04fdc7f26454fe4ee686c8d77b74e2a28735ecea6fab5476cfd5",
        "midway_pico_flow/golden.safetensors": "b727b8cf3a70bc77182b8e2e763db4bc90e526756733390f0a7191c2ee262233",
        "midway_pico_flow_v2/golden.safetensors": "c6da08bf179b15a8f9eea701a88ca2f275f9bbcd76a07f1b9bf56d7ed575db78",
        "midway_pico_flow_v3/golden.safetensors": "8b5bbdeeb966877d234eac817df595b146d4882242f722d71f49f9f1b6e72170",
        "midway_pico_synthetic/golden.safetensors": "ad7c22aceec07af893131224be582718a7a3033185b1268cdeba361e8a9f0be4",
        "midway_pico_synthetic/model.safetensors": "b130b6193767983cbfbf65f30dd12d87e1ac4037f97ef31400f5bfa580c1ad5c",
        "midway_pico_untrained/golden.safetensors": "09b2b9b41ae31eb255a467c1871860622a3d49fec6ee44886db26424925aed72",
        "midway_pico_untrained/model.safetensors": "894ad64de092de5bb1cbd87ae2581bec624b244e1ff218c36cad358082fb4485",
        "motion_segmenter_pico/model.safetensors": "c311f26c57343a3a730c0ef76b0d7bf9cc0492ef605f2dcaa1a1c8ff5757df98",
        "point_tracker/model.safetensors": "85ba103d1509e1b33dbf7116929facc5603d3ee3db84df229a08b13c8c6dc9bc",
        "point_tracker_v3/model.safetensors": "3c9a909092a2aab114515b97ae9ca7ea538aacaf1a0a9149522da40f4dc1c30e",
    }
    weights = ROOT / "midway_hub" / "weights"
    found = {path.relative_to(weights).as_posix(): path for path in weights.glob("*/*.safetensors")}
    assert {name: hashlib.sha256(path.read_bytes()).hexdigest() for name, path in found.items()} == released


def test_a_misspelt_name_lists_close_ones() -> None:
    with pytest.raises(UnknownModelError, match="Did you mean 'midway_vits_bdd100k'"):
        get_entry("midway_vits_bd100")


def test_a_name_in_another_spelling_is_corrected() -> None:
    with pytest.raises(UnknownModelError, match=r"Did you mean 'midway_vitb_bdd100k'\?$"):
        get_entry("Midway-ViTB-BDD100K")


def test_a_name_that_is_only_begun_lists_its_endings() -> None:
    with pytest.raises(UnknownModelError) as caught:
        get_entry("midway_vit")
    assert "'midway_vits_bdd100k'" in str(caught.value)
    assert "'midway_vits_wtvenice'" in str(caught.value)


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("raft", "Did you mean .*'raft_small'"),
        ("RAFT-small", r"Did you mean 'raft_small'\?$"),
        ("raft_small", "flow baseline.*midway-hub flow"),
        ("ptlflow:pwcnet", "flow baseline"),
        ("dinov2", "Did you mean .*'dinov2_small'"),
        ("dinov2-small", r"Did you mean 'dinov2_small'\?$"),
        ("siglip-base-patch16-224", r"Did you mean 'siglip_base'\?$"),
        ("vit_small_patch14_dinov2", "'timm:vit_small_patch14_dinov2'"),
        ("motion_segmenter_pico", "segment-motion"),
    ],
)
def test_a_name_of_another_kind_of_model_says_what_to_type(name: str, advice: str) -> None:
    with pytest.raises(UnknownModelError, match=advice):
        get_entry(name)


def test_a_name_like_none_lists_all() -> None:
    with pytest.raises(UnknownModelError) as caught:
        get_entry("resnet50")
    assert all(name in str(caught.value) for name in NAMES)
    assert "Did you mean" not in str(caught.value)


def test_the_registry_is_read_without_torch_transformers_or_the_hub_client() -> None:
    code = """
import sys
from midway_hub.registry import list_models
list_models()
heavy = {"torch", "transformers", "timm", "numpy", "huggingface_hub"} & set(sys.modules)
sys.exit(", ".join(heavy) or 0)
"""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True)
    assert done.stderr == ""


def test_best_first_puts_toys_last():
    names = registry.best_first(registry.list_models())
    assert tuple(names[:3]) == registry.RECOMMENDED
    assert set(names[-len(registry.TOYS) :]) == set(registry.TOYS)


@pytest.mark.parametrize("task", registry.TASKS)
def test_recommendations_do_the_task_on_real_video(task):
    names = registry.recommended_for(task)
    assert names[0] == registry.DEFAULT_CHECKPOINT
    assert (registry.FLOW_MODEL in names) == (task == "flow")
