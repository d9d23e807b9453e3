"""Which checkpoint `flow` takes where none is named."""

import json

import pytest
from typer.testing import CliRunner

from midway_hub.cli import app
from midway_hub.registry import FLOW_MODEL, offline_flow_models
from midway_hub.samples import sample_clip

OTHERS = [name for name in offline_flow_models() if name != FLOW_MODEL]


@pytest.mark.parametrize("other", OTHERS)
def test_a_folder_goes_on_with_the_checkpoint_that_began_it(tmp_path, other):
    def flow(*options):
        arguments = ["flow", str(sample_clip()), "-o", str(tmp_path), "--every", "125", "--size", "64", "--json"]
        ran = CliRunner().invoke(app, [*arguments, *options])
        return "refused" if ran.exit_code else json.loads(ran.stdout)["pairs"]

    assert flow("-m", other) == 1
    assert flow() == 0
    assert flow("-m", FLOW_MODEL) == "refused"
    assert flow("--overwrite") == 1
    assert flow("-m", FLOW_MODEL) == 0
