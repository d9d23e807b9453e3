"""The contract of finetuning: a state of any stage loads into a network at any other stage. Nothing is mocked."""

import copy
import itertools

import pytest
import torch
import transformers
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file
from tiny_networks import make_minimal_net
from torch import nn
from torch.testing import assert_close

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.encoders.published import PublishedWeights
from midway_hub.models.storage.heads.parts import Trunk
from midway_hub.models.storage.identity import network_identity, weights_digest
from midway_hub.models.storage.states import without_published_weights

pytestmark = pytest.mark.filterwarnings("ignore:Training the encoder")

RECOMMENDED = [
    pytest.param("midway_dinov2_v3", marks=pytest.mark.whole),
    pytest.param("midway_dino_s16", marks=pytest.mark.slow),
]
SMALL = ["timm:test_vit@untrained", "transformers"]
LORA = {"r": 2, "target_modules": r"(student|teacher)\..*\.fc1", "init_lora_weights": False}


@pytest.fixture(scope="module", params=[*RECOMMENDED, *SMALL])
def published(request, tmp_path_factory):
    name = request.param
    if name == "transformers":
        folder = tmp_path_factory.mktemp("encoder")
        sizes = {"hidden_size": 32, "num_hidden_layers": 3, "num_attention_heads": 2, "patch_size": 14}
        transformers.Dinov2Model(transformers.Dinov2Config(**sizes, image_size=28)).save_pretrained(folder)
        name = f"transformers:{folder}"
    return MidwayNetwork.from_pretrained(name)


@pytest.fixture(scope="module")
def stages(published):
    """Networks by stage; tests change only copies of them."""
    return {
        "frozen": published,
        "partly unfrozen": copy.deepcopy(published).unfreeze_encoder(1),
        "trained": train(copy.deepcopy(published).unfreeze_encoder()),
        "adapted": get_peft_model(copy.deepcopy(published), LoraConfig(**LORA)),
    }


def images(net):
    return torch.randn(1, 3, net.patch_size, 2 * net.patch_size, generator=torch.Generator().manual_seed(0))


@torch.no_grad()
def features(net):
    return net.encode(images(net)).last


def train(net):
    net.encoder()(images(net))[:, 0].sum().backward()
    torch.optim.SGD(net.parameters(), lr=1e-3).step()
    net.zero_grad()
    return net


def test_state_has_every_parameter(stages):
    names = [name for name, _ in stages["frozen"].named_parameters()]
    assert set(names) <= stages["frozen"].state_dict().keys()
    for stage in ("partly unfrozen", "trained"):
        assert [name for name, _ in stages[stage].named_parameters()] == names
        assert type(stages[stage].student) is type(stages["frozen"].student)
        assert stages[stage].config.to_dict() == stages["frozen"].config.to_dict() | {"encoder_unfrozen": True}


def test_checksums_are_those_of_the_download(published):
    record = published.student.published
    assert record == PublishedWeights.of(record.config, published.student.state_dict(), record.load)


def test_states_load_at_every_stage(stages):
    assert not torch.allclose(features(stages["trained"]), features(stages["frozen"]), atol=1e-3)
    plain = ("trained", "frozen", "partly unfrozen")
    for target in plain:
        net = copy.deepcopy(stages[target])
        for source in plain:
            net.load_state_dict(stages[source].state_dict())
            assert_close(features(net), features(stages[source]))
        assert [p.requires_grad for p in net.parameters()] == [p.requires_grad for p in stages[target].parameters()]

    adapted = copy.deepcopy(stages["adapted"])
    for source in plain:
        keys = adapted.get_base_model().load_state_dict(stages[source].state_dict(), strict=False)
        assert not keys.unexpected_keys
        assert all("lora_" in key for key in keys.missing_keys)
        with adapted.disable_adapter():
            assert_close(features(adapted), features(stages[source]))


def test_adapters_load_at_every_stage(stages, tmp_path):
    adapted = stages["adapted"]
    adapted.save_pretrained(tmp_path, save_embedding_layers=False)  # PEFT would look for the base on the Hub
    assert not torch.allclose(features(adapted), features(stages["frozen"]), atol=1e-3)
    merged = copy.deepcopy(adapted).merge_and_unload().state_dict()
    for target in ("frozen", "partly unfrozen", "trained"):
        net = copy.deepcopy(stages[target])
        net.load_state_dict(merged)
        assert_close(features(net), features(adapted), atol=2e-3, rtol=1e-3)
        net.load_state_dict(stages["frozen"].state_dict())
        assert_close(features(PeftModel.from_pretrained(net, tmp_path)), features(adapted))


def test_state_without_encoder_restores_it(stages):
    net = copy.deepcopy(stages["trained"])
    with pytest.warns(UserWarning, match="restored"):
        net.load_state_dict(without_published_weights(stages["frozen"]))
    assert_close(features(net), features(stages["frozen"]))


@pytest.mark.parametrize("whole_network", [False, True])
def test_loading_a_head_around_the_encoder_keeps_it(stages, whole_network):
    net = copy.deepcopy(stages["trained"])
    model = nn.Sequential(net if whole_network else net.encoder(), nn.Linear(2, 2))
    report = model.load_state_dict(model[1].state_dict(prefix="1."), strict=False)
    assert set(report.missing_keys) >= {name for name, _ in model[0].named_parameters(prefix="0")}
    model[0].load_state_dict({}, strict=False)
    assert_close(features(net), features(stages["trained"]))


def test_loading_the_only_head_keeps_the_encoder():
    net = train(MidwayNetwork.from_pretrained(SMALL[0]).unfreeze_encoder())
    net.attach_head("all_pairs_flow_head")
    expected = features(net)
    net.load_state_dict(net.flow_head.state_dict(prefix="flow_head."), strict=False)
    assert_close(features(net), expected)


def test_unfrozen_network_stays_trainable(stages, tmp_path):
    net = stages["partly unfrozen"]
    net.save_pretrained(tmp_path)
    built = MidwayNetwork(MidwayConfig.from_dict(net.config.to_dict()))
    assert all(parameter.requires_grad for parameter in built.encoder().parameters())
    flags = [
        [each.requires_grad for each in one.parameters()] for one in (net, MidwayNetwork.from_pretrained(tmp_path))
    ]
    assert flags[0] == flags[1]
    assert network_identity(net) == network_identity(stages["frozen"])


def test_encoder_takes_images_by_keyword(published):
    encoder = published.encoder()
    assert_close(encoder(images=images(published)), encoder(images(published)))
    assert_close(encoder.forward_features(images=images(published))[:, 0], encoder(images(published)))


def test_saving(stages, tmp_path):
    for stage, expected in itertools.islice(stages.items(), 1, 3):
        expected.save_pretrained(tmp_path / stage)
        has_encoder = any(key.startswith("student.") for key in load_file(tmp_path / stage / "model.safetensors"))
        assert has_encoder == (stage == "trained")

        loaded = MidwayNetwork.from_pretrained(tmp_path / stage)
        assert_close(features(loaded), features(expected))
        assert loaded.state_dict().keys() == expected.state_dict().keys()
        assert weights_digest(loaded) == weights_digest(expected)
        assert len({str(Trunk.of_network(net).signature("flow", ["encoder"])) for net in (loaded, expected)}) == 1

    with pytest.warns(UserWarning, match="restored"):
        loaded.load_state_dict(without_published_weights(stages["frozen"]))
    assert_close(features(loaded), features(stages["frozen"]))


@pytest.mark.parametrize("switch", ["gradient_checkpointing_enable", "set_grad_checkpointing"])
def test_gradient_checkpointing_saves_memory(published, switch):
    def saved_values(call):
        sizes = []
        with torch.autograd.graph.saved_tensors_hooks(lambda tensor: sizes.append(tensor.numel()), lambda _: None):
            call(images(net))
        return sum(sizes)

    net = copy.deepcopy(published).unfreeze_encoder().train()
    before = saved_values(net.encode)
    getattr(net if hasattr(net, switch) else net.encoder(), switch)()
    assert max(saved_values(net.encode), saved_values(net.encoder())) < 0.6 * before


@pytest.mark.whole
@pytest.mark.parametrize("published", RECOMMENDED[1:], indirect=True)
class TestWithDynamics:
    @pytest.mark.parametrize("part", ["flow_head", "dynamics"])
    def test_loading_one_part_keeps_the_encoder(self, stages, part):
        net = copy.deepcopy(stages["trained"])
        net.load_state_dict(getattr(net, part).state_dict(prefix=f"{part}."), strict=False)
        assert_close(features(net), features(stages["trained"]))

    def test_clips_train_the_encoder(self, stages):
        net = copy.deepcopy(stages["partly unfrozen"])
        net(torch.randn(1, 2, 3, 32, 32)).motion.latents[0].square().sum().backward()
        assert net.student.norm.weight.grad.any()

    @pytest.mark.parametrize("has_encoder", [False, True])
    def test_untrained_network_becomes_the_published_one(self, published, has_encoder):
        import hubconf

        net = hubconf.midway_dino_s16(pretrained=False)
        net.load_state_dict(published.state_dict() if has_encoder else without_published_weights(published))
        assert_close(features(net.eval()), features(published))
        assert not any(parameter.requires_grad for parameter in net.encoder().parameters())

    def test_inside_a_model_of_transformers(self, published, tmp_path):
        class Probe(transformers.PreTrainedModel):
            config_class = MidwayConfig
            _supports_sdpa = True

            def __init__(self, config):
                super().__init__(config)
                self.net = MidwayNetwork(config)
                self.head = nn.Linear(2, 2)
                self.post_init()

        probe = Probe(published.config)
        assert probe.net.student.has_published_weights()
        probe.save_pretrained(tmp_path, state_dict=without_published_weights(probe))
        assert Probe.from_pretrained(tmp_path).net.student.has_published_weights()


def test_student_and_teacher_load_before_and_after_unfreezing(tmp_path):
    fresh = make_minimal_net()
    assert not fresh.config.has_one_encoder
    tuned = train(copy.deepcopy(fresh).unfreeze_encoder())

    net = copy.deepcopy(fresh)
    net.load_state_dict(tuned.state_dict())
    assert_close(features(net), features(tuned))

    tuned.load_state_dict(fresh.state_dict())
    assert_close(features(tuned), features(fresh))

    adapted = get_peft_model(tuned, LoraConfig(**LORA))
    adapted.save_pretrained(tmp_path, save_embedding_layers=False)  # PEFT would look for the base on the Hub
    assert_close(features(PeftModel.from_pretrained(fresh, tmp_path)), features(adapted))
