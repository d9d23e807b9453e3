import json

import pytest

from midway_hub import MidwayConfig
from midway_hub.models.encoders.conv import ConvConfig
from midway_hub.models.motion_segmenter import MotionSegmenterConfig


def test_defaults_are_the_vit_s_of_the_paper():
    config = MidwayConfig()
    assert (config.embed_dim, config.depth, config.num_heads, config.motion_dim) == (384, 12, 6, 192)
    assert config.levels == [8, 5, 2]
    assert config.grid_size == 14


def test_a_saved_config_comes_back_equal(tmp_path):
    config = MidwayConfig(embed_dim=768, num_heads=12, motion_dim=384, levels=(9, 3), out_indices=[3, 12])
    config.save_pretrained(tmp_path)
    loaded = MidwayConfig.from_pretrained(tmp_path)
    assert loaded.to_dict() == config.to_dict()
    assert loaded.levels == [9, 3]


@pytest.mark.parametrize("change", [{"depth": 10}, {"levels": (8,)}, {"pair_decoder": {"depth": 2}}])
@pytest.mark.parametrize("kind", [MidwayConfig, type("Subclass", (MidwayConfig,), {})])
def test_other_architectures_are_unequal(kind, change):
    assert kind(**change) == kind(**change)
    assert kind(**change) != kind()


@pytest.mark.parametrize(("kind", "change"), [(ConvConfig, {"output_stride": 8}), (MotionSegmenterConfig, {"dim": 32})])
def test_other_models_compare_their_values(kind, change):
    assert kind(**change) == kind(**change)
    assert kind(**change) != kind()


def test_transformers_names_mean_the_same_numbers():
    config = MidwayConfig(embed_dim=128, num_heads=4, backward_heads=4, predictor_heads=4)
    assert (config.hidden_size, config.num_attention_heads, config.num_hidden_layers) == (128, 4, 12)


def test_a_config_saved_before_the_ablation_switches_describes_the_full_network(tmp_path):
    MidwayConfig().save_pretrained(tmp_path)
    saved = json.loads((tmp_path / "config.json").read_text())
    older = {key: value for key, value in saved.items() if key not in ("backward", "refinement", "gating")}
    assert len(older) == len(saved) - 3
    (tmp_path / "config.json").write_text(json.dumps(older))
    loaded = MidwayConfig.from_pretrained(tmp_path)
    assert (loaded.backward, loaded.refinement, loaded.gating) == (True, True, True)


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"embed_dim": 100}, r"embed_dim 100.*num_heads 6"),
        ({"motion_dim": 64}, r"motion_dim 64.*midway_heads 3"),
        ({"image_size": 225}, r"image_size 225.*patch_size 16"),
        ({"depth": 0}, r"depth.*1 to 1024.*got 0"),
        ({"depth": 12.0}, r"depth.*1 to 1024.*got 12\.0"),
        ({"levels": (2, 5, 8)}, r"coarse \(late\) to fine \(early\).*got \[2, 5, 8\]"),
        ({"levels": (12,)}, "between 0 and 11"),
        ({"levels": ()}, "distinct"),
        ({"target_network": "momentum"}, r"target_network.*ema, shared.*got 'momentum'"),
        ({"gating": "no"}, r"gating.*true or false.*got 'no'"),
        ({"backward": 0}, r"backward.*true or false.*got 0"),
        ({"drop_path_rate": 1.0}, r"drop_path_rate.*at least 0 and below 1"),
    ],
)
def test_numbers_that_cannot_be_are_refused(wrong, message):
    with pytest.raises(ValueError, match=message):
        MidwayConfig(**wrong)


SEGMENTATION = {"classes": ["a", "b"], "palette": [[0, 0, 0], [1, 1, 1]]}


@pytest.mark.parametrize(
    ("absurd", "message"),
    [
        ({"depth": 10**6}, r"depth.*1 to 1024.*got 1000000"),
        ({"embed_dim": 10**9}, r"embed_dim.*1 to 16384.*got 1000000000"),
        ({"num_motion_tokens": 10**9}, r"num_motion_tokens.*1 to 16384"),
        ({"patch_size": 10**9}, r"patch_size.*1 to 1024"),
        ({"image_size": 10**400}, r"image_size.*1 to 16384.*got 1000"),
        ({"mlp_ratio": float("inf")}, r"mlp_ratio.*above 0 and at most 64.*got inf"),
        ({"mlp_ratio": float("nan")}, r"mlp_ratio.*above 0 and at most 64.*got nan"),
        ({"mlp_ratio": -4}, r"mlp_ratio.*above 0 and at most 64.*got -4"),
        ({"mlp_ratio": "4e0"}, r"mlp_ratio.*above 0 and at most 64.*got '4e0'"),
        ({"mlp_ratio": 1e-9}, "mlp_ratio 1e-09 with embed_dim 384"),
        ({"initializer_range": float("inf")}, r"initializer_range.*between 0 and 1.*got inf"),
        ({"initializer_range": "2e-2"}, r"initializer_range.*between 0 and 1.*got '2e-2'"),
        ({"drop_path_rate": "0.1"}, r"drop_path_rate.*at least 0 and below 1.*got '0\.1'"),
        ({"levels": 5}, r"levels.*distinct.*0 and 11"),
        ({"levels": [8.0, 5, 2]}, r"levels.*distinct"),
        ({"dtype": "float99"}, r"dtype.*float32, float16, bfloat16, float64.*got 'float99'"),
        ({"dtype": "int32"}, r"dtype.*float32"),
        ({"torch_dtype": 7}, r"torch_dtype.*float32, float16, bfloat16, float64.*got 7"),
        ({"num_labels": 10**9}, r"num_labels.*at most 65536.*got 1000000000"),
        ({"num_labels": -1}, r"num_labels.*at most 65536.*got -1"),
        ({"num_labels": 2.5}, r"num_labels.*at most 65536.*got 2\.5"),
        ({"id2label": 7}, r"id2label.*mapping.*got 7"),
        ({"hidden_size": 10**9}, r"embed_dim.*1 to 16384.*got 1000000000"),
        ({"num_hidden_layers": 10**6}, r"depth.*1 to 1024.*got 1000000"),
        ({"num_attention_heads": 10**9}, r"num_heads.*1 to 1024.*got 1000000000"),
        (
            {"embed_dim": 192, "hidden_size": 384},
            r"embed_dim=192.*hidden_size=384",
        ),
        (
            {"flow_head": {"layer_dims": [10**9] * 4}},
            r"layer_dims.*4.*1 to 8192.*got \(1000000000,",
        ),
        ({"flow_head": {"feature_dim": 10**9}}, r"feature_dim.*1 to 8192"),
        ({"flow_head": {"tile": 5}}, r"tile.*2.*1 to 8192.*got 5"),
        ({"flow_head": {"tile": [32]}}, r"tile.*2.*1 to 8192.*got \(32,\)"),
        ({"flow_head": {"scale_bounds": [1, float("inf")]}}, r"scale_bounds.*two positive numbers"),
        ({"flow_head": {"scale_bounds": ["a", "b"]}}, r"scale_bounds.*two positive numbers"),
        ({"segmentation_head": {**SEGMENTATION, "channels": 10**9}}, r"channels.*1 to 8192"),
        (
            {"segmentation_head": {**SEGMENTATION, "pool_scales": [1] * 1000}},
            r"64 pool_scales.*got 1 and 1000",
        ),
        (
            {"segmentation_head": {**SEGMENTATION, "classes": "ab"}},
            r"classes.*2 to 255 distinct names.*got 'ab'",
        ),
        (
            {"segmentation_head": {**SEGMENTATION, "classes": [1, 2]}},
            r"classes.*2 to 255 distinct names.*got \(1, 2\)",
        ),
        (
            {"segmentation_head": {**SEGMENTATION, "palette": [[0, 0, 0], [1, 1, 999]]}},
            r"palette.*3.*0 to 255",
        ),
        (
            {"segmentation_head": {**SEGMENTATION, "layers": ["a"]}},
            r"layers.*integer",
        ),
        ({"segmentation_head": {**SEGMENTATION, "dropout": float("nan")}}, r"dropout.*at least 0 and below 1"),
        ({"segmentation_head": {**SEGMENTATION, "slide": [64]}}, r"or None.*got \(64,\)"),
    ],
    ids=str,
)
def test_absurd_numbers_are_refused_before_anything_is_made_of_them(absurd, message):
    with pytest.raises(ValueError, match=message):
        MidwayConfig(**absurd)


def test_a_number_too_long_to_be_written_is_refused_all_the_same():
    with pytest.raises(ValueError, match=r"embed_dim.*1 to 16384.*too long"):
        MidwayConfig(embed_dim=10**9000)


def test_transformers_names_set_the_same_numbers():
    config = MidwayConfig(hidden_size=768, num_hidden_layers=10, num_attention_heads=12)
    assert (config.embed_dim, config.depth, config.num_heads) == (768, 10, 12)
    assert config.stage_names[-1] == "stage10"
    assert MidwayConfig(embed_dim=192, hidden_size=192).embed_dim == 192


def test_a_network_that_a_number_too_many_was_set_on_later_is_refused_too():
    config = MidwayConfig()
    config.depth = 10**6
    with pytest.raises(ValueError, match=r"depth.*1 to 1024"):
        config.check_values()


@pytest.mark.parametrize("absent", [{"dynamics": False, "motion_dim": 64}, {"backward": False, "predictor_heads": 4}])
def test_heads_of_absent_parts_need_not_fit(absent):
    assert MidwayConfig(embed_dim=128, num_heads=4, **absent).backward_heads == 6
    with pytest.raises(ValueError, match="backward_heads 6"):
        MidwayConfig(embed_dim=128, num_heads=4)


def test_fractional_levels_follow_an_aliased_depth():
    levels = (0.75, 0.5, 0.25)
    assert MidwayConfig(num_hidden_layers=24, levels=levels).levels == MidwayConfig(depth=24, levels=levels).levels
