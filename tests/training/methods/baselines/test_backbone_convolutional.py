"""Methods that train a convolutional encoder."""

import pytest
import torch
from torch import nn

from midway_hub import MidwayNetwork
from midway_hub.training.evaluation.propagation import load_encoder as load_measured
from midway_hub.training.methods.baselines.backbone import make_backbone
from midway_hub.training.runs.pretraining_config import load_config


@pytest.mark.whole
@pytest.mark.parametrize("name", ["cmp", "densecl", "flowe", "poodle"])
@pytest.mark.matrix(keep=1)
def test_conv_encoder_trains_and_exports(name, tmp_path):
    from midway_hub import load_encoder
    from midway_hub.training.runs.pretraining import pretrain

    small = ["steps=2", "data.workers=0", "data.visits_per_step=2", "data.pairs_per_visit=2", "engine.progress=false"]
    small += ["data.world.textures.tiles=4"]
    skip = {"cmp": ["method.decoder=demo"], "densecl": ["method.queue=64"]}.get(name, [])
    recipe = tmp_path / "mine.yaml"
    values = load_config(f"small/{name}", [*small, *skip]).to_dict() | {"model": {"timm": "resnet10t"}}
    import yaml

    recipe.write_text(yaml.safe_dump(values))
    pretrain(load_config(recipe), tmp_path / "run")
    loaded = load_encoder(tmp_path / "run" / "export")
    assert loaded.encode(torch.randn(1, 3, 64, 64)).last.shape == (1, 512, 2, 2)
    assert "timm" in (tmp_path / "run" / "export" / "README.md").read_text()
    measured = load_measured(str(tmp_path / "run" / "export"), layer=-2)
    assert measured.encode(torch.randn(1, 3, 64, 96)).shape == (1, 256, 4, 6)
    with pytest.raises(ValueError, match="layer 9 "):
        load_measured(str(tmp_path / "run" / "export"), layer=9)
    with pytest.raises(ValueError, match=r"load_encoder"):
        MidwayNetwork.from_pretrained(tmp_path / "run" / "export")


def test_invalid_timm_encoder_raises():
    with pytest.raises(ValueError, match="remove timm='resnet10t'"):
        load_config("small/croco", ["model.timm=resnet10t"])
    with pytest.raises(ValueError, match=r"timm.*no model 'resnet5o'"):
        load_config("small/flowe", ["~model", "model.timm=resnet5o"])


def test_batch_norm_scales_start_at_one():
    backbone = make_backbone({"timm": "resnet10t"}, "densecl")
    scales = [module.weight for module in backbone.modules() if isinstance(module, nn.BatchNorm2d)]
    assert len(scales) > 10
    assert all((scale == 1).all() for scale in scales)
