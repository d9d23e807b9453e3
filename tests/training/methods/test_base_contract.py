"""Checks for every registered method: it resumes exactly, exports its trained weights and uses all its settings."""

from collections import defaultdict
from dataclasses import dataclass
from typing import ClassVar

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from small_methods import frozen_for_three_steps, tiny_overrides
from torch import nn

from midway_hub import load_encoder
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.needs import Crops, Frames, Needs, Views
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods import HubMethod, all_methods, register
from midway_hub.training.methods.base import hub_network
from midway_hub.training.methods.optimization import AdamWSettings
from midway_hub.training.recipes import list_recipes
from midway_hub.training.runs.pretraining import build_parts, pretrain
from midway_hub.training.runs.pretraining_config import RunConfig, load_config, parse_config
from midway_hub.training.runs.tracing import trace_run

NAMES = sorted(all_methods())
RUNS = [pytest.param(name, marks=[] if name in ("midway", "cmp") else pytest.mark.whole) for name in NAMES]
"""All methods; `make test` takes steps of one that trains on pairs and of one that trains on feature maps."""
CPU = torch.device("cpu")


def tiny(name, *overrides) -> RunConfig:
    return load_config(f"small/{name}", [*tiny_overrides(name), "steps=4", *overrides])


def steps(config, count, **options):
    """Take steps by hand; returns the method and the network's state before and after."""
    parts = build_parts(config, **options)
    method = parts.method
    optimizer = method.make_optimizer()
    before = {name: value.clone() for name, value in method.network.state_dict().items()}
    torch.manual_seed(5)
    method.network.train()
    accumulate = config.engine.accumulate
    batches = parts.batches.iterate(0, count * accumulate)
    for step in range(count):
        method.schedule(optimizer, step)
        for _ in range(accumulate):
            output = method.network(parts.batches.finish(next(batches), CPU))
            (sum(output.losses.values()) / accumulate).backward()
        method.before_update(step)
        optimizer.step()
        method.after_update(step)
        optimizer.zero_grad()
    return method, before, method.network.state_dict()


def test_every_method_has_small_recipe():
    small = {name.removeprefix("small/") for name in list_recipes("pretrain") if name.startswith("small/")}
    assert set(NAMES) <= small


@pytest.fixture(scope="module", params=NAMES)
def finished(request, tmp_path_factory):
    """The configuration and the folder of a run of four steps, for each method.

    A last layer that starts frozen is so for three steps. The checkpoint of step 2 is thus inside that phase.
    """
    checkpoints = ("engine.checkpoint_every_steps=2", "engine.keep_last=4")
    config = tiny(request.param, "method.warmup_epochs=0", *frozen_for_three_steps(request.param), *checkpoints)
    folder = tmp_path_factory.mktemp(request.param) / "run"
    pretrain(config, folder)
    return config, folder


def last_weights(folder):
    return load_file(folder / "checkpoints" / "step_4" / "network.safetensors")


@pytest.mark.whole
def test_last_layer_starts_frozen(finished):
    config, folder = finished
    if frozen_for_three_steps(config.method.name):
        stopped = load_file(folder / "checkpoints" / "step_2" / "network.safetensors")
        initial = build_parts(config).method.network.state_dict()
        frozen = [key for key in initial if key.startswith("student_head.last_layer.")]
        assert frozen
        assert all(torch.equal(stopped[key], initial[key]) for key in frozen)


@pytest.mark.whole
def test_export_matches_trained_weights(finished):
    config, folder = finished
    loaded = load_encoder(folder / "export")
    method = build_parts(config).method
    fresh = method.export()
    method.network.load_state_dict(last_weights(folder))
    images = torch.randn(2, 3, 64, 64)
    with torch.no_grad():
        features, trained, untrained = (says(net, images) for net in (loaded, method.export(), fresh))
    torch.testing.assert_close(features, trained, rtol=1e-4, atol=1e-5)
    assert (features - untrained).abs().max() > 1e-4, "an untrained network was exported"


def says(net, images):
    """Features of an encoder that was trained; of one that was not, what the dynamics on it predict."""
    if getattr(net.config, "encoder", None) is None:
        return net.encode(images).last
    return net.infer_motion(images[:1], images[1:]).predicted[-1]


@pytest.mark.whole
def test_parameters_and_ema_modules_are_updated(finished):
    config, folder = finished
    method = build_parts(config).method
    before = {key: value.clone() for key, value in method.network.state_dict().items()}
    method.network.load_state_dict(last_weights(folder))
    after = method.network.state_dict()
    still = [
        key for key, p in method.network.named_parameters() if p.requires_grad and torch.equal(before[key], after[key])
    ]
    assert not [key for key in still if not key.endswith(_MAY_REST)], still
    averages = {id(p) for p in method.teacher.averages}
    names = {id(p): key for key, p in method.network.named_parameters()}
    assert all(not torch.equal(before[names[each]], after[names[each]]) for each in averages)


_MAY_REST = (
    "reg_token",  # at 1e-6 their keys are those of any other
    "last_layer.parametrizations.weight.original0",
)


@pytest.mark.whole
@pytest.mark.parametrize("name", RUNS)
def test_every_setting_is_read_and_traced_losses_have_formulas(name, monkeypatch):
    read = defaultdict(set)
    original = Settings.__getattribute__

    def recording(self, field):
        read[type(self)].add(field)
        return original(self, field)

    config = tiny(name)
    monkeypatch.setattr(Settings, "__getattribute__", recording)
    steps(config, 1)
    trace = trace_run(config)
    if "milestones" in all_methods()[name].settings.model_fields:
        steps(tiny(name, "method.milestones=[]"), 1)
    if name == "midway":  # only projected dynamics are augmented
        steps(tiny(name, "model.projection_dim=10", "model.position_dim=6", "model.midway_depth=2"), 1)
    monkeypatch.undo()
    method = all_methods()[name]
    for section in (method.settings, method.views, method.oddities):
        seen = set().union(*(fields for kind, fields in read.items() if issubclass(kind, section) or kind is section))
        loop = {"lr_counts_repeats", "epochs_advance_by_repeats", "same_seed_on_every_rank", "authors_ranks"}
        loop.add("epochs_of_full_batches")
        assert set(section.model_fields) - seen - loop - {"name"} == set(), section.__name__

    assert "Losses (their sum is minimised)" in trace
    losses = trace.split("Losses")[1].split("Diagnostics")[0]
    assert " -\n" not in losses.replace("  ", " "), "every loss says where its formula is"


@pytest.mark.whole
@pytest.mark.matrix(keep=4)
@pytest.mark.parametrize("name", RUNS)
def test_autocast_losses_are_finite_float32(name):
    parts = build_parts(tiny(name))
    batch = parts.batches.finish(next(iter(parts.batches.iterate(0, 1))), CPU)
    parts.method.network.train()
    with torch.autocast("cpu", torch.bfloat16):
        output = parts.method.network(batch)
    assert {loss.dtype for loss in output.losses.values()} == {torch.float32}
    assert all(torch.isfinite(value).all() for value in {**output.losses, **output.diagnostics}.values())
    sum(output.losses.values()).backward()


STATELESS = ("dino", "croco", "dynamo", "midway", "tdv", "densecl")
"""Methods whose samples do not meet within a micro-batch, so that two micro-batches make one batch."""


@pytest.mark.matrix(keep=1)
@pytest.mark.parametrize("name", STATELESS)
def test_accumulation_preserves_centres_and_queues(name):
    overrides = ["method.warmup_epochs=0", *(["method.mask_ratio=0.5"] if name == "croco" else [])]
    _, _, one = steps(tiny(name, *overrides), 2)
    _, _, two = steps(tiny(name, *overrides, "engine.accumulate=2"), 2)
    states = [key for key in one if any(word in key for word in ("centre", "queue"))]
    assert name == "croco" or states
    for key in states:
        torch.testing.assert_close(one[key].float(), two[key].float(), rtol=2e-2, atol=2e-3)


# A method from outside of the package


class MiddleViews(Views):
    """The middle frame of three, and what is around it."""

    size: int = 32
    """Side of a view."""

    def needs(self) -> Needs:
        square = Crops((self.size, self.size), area=(0.5, 1.0), same_box=True, geometry=True)
        return Needs(Frames("window", 3), {"frames": square})


class MiddleSettings(AdamWSettings):
    """Numbers of the toy."""

    name: str = "middle"


class MiddleNetwork(nn.Module):
    def __init__(self, config):
        super().__init__()
        from midway_hub import MidwayNetwork

        self.model = MidwayNetwork(config)
        self.guess = nn.Linear(2 * config.embed_dim, config.embed_dim)

    def forward(self, batch):
        assert batch["frames/to_frame"].shape[1:] == (3, 2, 3)
        (tokens,) = self.model.student.tokens(batch["frames"].flatten(0, 1), (self.model.config.depth - 1,))
        first, middle, last = tokens[:, 0].unflatten(0, (-1, 3)).unbind(1)
        return StepOutput({"middle": middle_loss(self.guess(torch.cat([first, last], dim=1)), middle.detach())})


def middle_loss(guess, middle):
    """The frame in between is the mean of its neighbours, or not."""
    return F.mse_loss(guess, middle)


@dataclass
class _Registered:
    method: type


@pytest.fixture
def middle():
    @register
    class Middle(HubMethod):
        name = "middle"
        settings = MiddleSettings
        views = MiddleViews
        unit = "clips"
        formulas: ClassVar = {"middle": middle_loss}

        def make_network(self, model):
            return MiddleNetwork(hub_network(model, self.name, target_network="shared"))

    yield _Registered(Middle)
    del all_methods()["middle"]


@pytest.mark.whole
def test_custom_method_needs_only_registration(middle, tmp_path):
    values = load_config("small/croco", [*tiny_overrides("croco"), "steps=3"]).to_dict()
    values |= {"method": {"name": "middle", "base_lr": 0.05, "warmup_epochs": 0}, "views": {"size": 32}, "compat": {}}
    config = parse_config(values)
    outcome = pretrain(config, tmp_path / "run")
    assert outcome.state == "finished"
    assert load_encoder(tmp_path / "run" / "export").encode(torch.randn(1, 3, 32, 32)).last.shape == (1, 48, 4, 4)
    assert "clips per step" in (tmp_path / "run" / "derived.json").read_text()
    assert "middle_loss" in trace_run(config)
    assert len(list((tmp_path / "run" / "samples").iterdir())) == 3


def test_duplicate_method_name_raises(middle):
    class Other(middle.method):
        pass

    with pytest.raises(ValueError, match="'middle' is already registered"):
        register(Other)


def test_methods_is_a_dict():
    assert type(all_methods()) is dict
    assert {"midway", "croco"} < all_methods().copy().keys()
