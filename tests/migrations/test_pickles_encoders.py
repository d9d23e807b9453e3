"""States, adapters, pickles and optimizer states that earlier releases wrote; their code comes from git's history."""

import copy
import io
import subprocess
import tarfile

import earlier_release
import pytest
import torch
import transformers
from earlier_release import features, step
from locations import ROOT
from processes import run_python
from torch import nn
from torch.testing import assert_close

from midway_hub import MidwayNetwork, migrate_optimizer_state
from midway_hub.checkpoints.pickles import convert_pickle

pytestmark = pytest.mark.filterwarnings("ignore:(All weights|The state dict has no)")

CLOSE = {"atol": 2e-3, "rtol": 1e-3}
IN_RELEASE = """
import os, runpy, sys
sys.path.insert(0, os.path.abspath("code"))
import midway_hub
assert midway_hub.__file__.startswith(sys.path[0])
runpy.run_path(sys.argv[3], run_name="__main__")
"""
RELEASES = [
    pytest.param((commit, name), marks=pytest.mark.whole if in_ci else pytest.mark.slow, id=f"{commit}-{name}")
    for commit in ("0e031f6", "fa807db2")
    for name in ("midway_dinov2_v2", "midway_dino_s16", "timm:test_vit@untrained", "transformers")
    for in_ci in [(commit, name) == ("fa807db2", "timm:test_vit@untrained")]
]


@pytest.fixture(scope="module", params=RELEASES)
def stored(request, tmp_path_factory):
    """The folder that a release has written, and today's network of the same name."""
    commit, name = request.param
    folder = tmp_path_factory.mktemp("release")
    archive = subprocess.run(
        ["git", "archive", commit, "midway_hub", "training", "model_cards"], cwd=ROOT, capture_output=True
    )
    if archive.returncode:
        pytest.skip("needs the history of the repository")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(folder / "code")

    if name == "transformers":
        sizes = {"hidden_size": 32, "num_hidden_layers": 3, "num_attention_heads": 2, "patch_size": 14}
        transformers.Dinov2Model(transformers.Dinov2Config(**sizes, image_size=28)).save_pretrained(folder / "encoder")
        name = f"transformers:{folder / 'encoder'}"
    ran = run_python("-c", IN_RELEASE, folder, name, earlier_release.__file__, cwd=folder, bare=True)
    assert ran.returncode == 0, ran.stderr
    return folder, MidwayNetwork.from_pretrained(name)


def read(path):
    return torch.load(path, weights_only=True)


def converted(path):
    out = path.with_suffix("")
    convert_pickle(path, out, overwrite=True)
    return MidwayNetwork.from_pretrained(out)


@pytest.mark.parametrize("stage", ["frozen", "trained"])
def test_pickle_is_converted_with_its_weights(stored, stage):
    folder, today = stored
    net = converted(folder / f"{stage}_network.pt")
    assert type(net.student) is type(today.student)
    assert [name for name, _ in net.named_parameters()] == [name for name, _ in today.named_parameters()]
    assert net.student.has_published_weights() == (stage == "frozen")
    assert_close(features(net), read(folder / f"{stage}.pt")["features"], **CLOSE)


def test_states_load(stored):
    folder, today = stored
    net = copy.deepcopy(today)
    trained = read(folder / "trained.pt")
    if (folder / "saved").exists():  # before, the encoder was in no state dict
        net.load_state_dict(trained["state"])
        assert_close(features(net), trained["features"], **CLOSE)
        assert_close(features(MidwayNetwork.from_pretrained(folder / "saved")), trained["features"], **CLOSE)

    net.load_state_dict(converted(folder / "trained_network.pt").state_dict())
    frozen = read(folder / "frozen.pt")
    net.load_state_dict(frozen["state"])
    assert_close(features(net), frozen["features"], **CLOSE)


def test_adapter_loads(stored):
    from peft import PeftModel

    folder, today = stored
    if not (folder / "adapter").exists():
        pytest.skip("this release could not adapt its encoder")
    adapted = PeftModel.from_pretrained(copy.deepcopy(today), folder / "adapter")
    assert_close(features(adapted), read(folder / "adapter.pt"), **CLOSE)


def test_optimizer_of_the_network_resumes(stored):
    folder, today = stored
    old = read(folder / "trained.pt")
    net = copy.deepcopy(today)
    net.load_state_dict(converted(folder / "trained_network.pt").state_dict())
    for parameter in net.parameters():
        parameter.requires_grad = True
    optimizer = torch.optim.SGD(net.parameters(), lr=1)
    optimizer.load_state_dict(migrate_optimizer_state(old["optimizer"], optimizer, net))
    step(net, optimizer)
    expected = read(folder / "resumed.pt")
    assert (features(net) - expected).norm() < 0.02 * (old["features"] - expected).norm()


def test_optimizer_of_a_probe_resumes(stored):
    folder, today = stored
    old = read(folder / "probe.pt")
    probe = nn.Sequential(copy.deepcopy(today), nn.Linear(2, 2))
    probe.load_state_dict(old["state"])
    optimizer = torch.optim.Adam(probe.parameters())
    optimizer.load_state_dict(migrate_optimizer_state(old["optimizer"], optimizer, probe))
    assert set(optimizer.state) == set(probe[1].parameters())
    assert optimizer.state[probe[1].bias]["exp_avg"].tolist() == pytest.approx([0.1, 0.1])


def test_optimizer_of_other_parameters_is_refused():
    net = MidwayNetwork.from_pretrained("timm:test_vit@untrained")
    state = torch.optim.SGD(nn.Linear(2, 2).parameters()).state_dict()
    with pytest.raises(ValueError, match="group of 2 parameters"):
        migrate_optimizer_state(state, torch.optim.SGD(net.parameters()), net)
