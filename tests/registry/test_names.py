"""A new release needs only the tables, the catalog and its weights."""

import json
import os
import shutil
import subprocess
import sys

import pytest
from locations import ROOT, TESTS
from safetensors.torch import load_file, save_file

from midway_hub import MidwayNetwork
from midway_hub._utils.files.hashes import hash_file
from midway_hub.registry import FLOW_MODEL
from midway_hub.registry.names import CURRENT

ROW = """    "next": Release(
        flow_model=RegisteredName("flow_next"),
        flow_head="head_next",
        full_model=RegisteredName("full_next"),
        point_tracker="weights/tracker_next/model.safetensors",
    ),
}
FIRST_RELEASE"""
CATALOG = """
from dataclasses import replace
for name, (old, sha256) in {!r}.items():
    ENTRIES[name] = replace(ENTRIES[old], name=name, sha256=sha256, torch_hub=None)
ENTRIES["flow_next"] = compose("flow_next", "Invented.", base="midway_pico_fast", heads=["head_next"])
"""


def name_the_next_release(folder):
    config = json.loads((folder / "config.json").read_text())
    config["flow_head"]["auxiliary"] = "next"
    (folder / "config.json").write_text(json.dumps(config))


@pytest.mark.slow
def test_invented_release(tmp_path):
    package = shutil.copytree(ROOT / "midway_hub", tmp_path / "package/midway_hub")
    shutil.copytree((package / CURRENT.point_tracker).parent, package / "weights/tracker_next")
    entries = {}
    for name, old in {"full_next": CURRENT.full_model, "head_next": CURRENT.flow_head}.items():
        file = shutil.copytree(package / "weights" / old, package / "weights" / name) / "model.safetensors"
        name_the_next_release(file.parent)
        weights = {
            key: 0.99 * value if key.endswith("bias") else value.clone() for key, value in load_file(file).items()
        }
        save_file(weights, file, {"format": "pt"})
        entries[name] = (str(old), hash_file(file))

    names = package / "registry/names.py"
    names.write_text(names.read_text().replace("}\nFIRST_RELEASE", ROW))
    with (package / "registry/catalog.py").open("a") as catalog:
        catalog.write(CATALOG.format(entries))

    ran = subprocess.run(
        [sys.executable, TESTS / "support/next_release.py"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(package.parent)},
        capture_output=True,
        text=True,
    )
    assert ran.returncode == 0, ran.stderr[-3000:]


def test_weights_of_a_later_release_ask_for_an_upgrade(tmp_path):
    net = MidwayNetwork.from_pretrained(FLOW_MODEL)
    net.save_pretrained(tmp_path / "whole")
    net.save_head("flow", tmp_path / "head")
    for name, load in {"whole": MidwayNetwork.from_pretrained, "head": net.attach_head}.items():
        name_the_next_release(tmp_path / name)
        with pytest.raises(ValueError, match=r"'next'.*upgrade"):
            load(tmp_path / name)
