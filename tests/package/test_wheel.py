"""The wheel holds all that an installed package needs, and works without the repository."""

import os
import shutil
import subprocess
import sys
import threading
import zipfile
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pytest
from authors_checkpoint import build_authors_checkpoint
from checkouts import copy_tracked_files
from doc_pages import python_blocks
from hub_server import running_hub
from locations import ROOT
from PIL import Image

from midway_hub import open_video, sample_clip
from midway_hub._utils.plugins import REPOSITORY
from midway_hub.registry.catalog import ENTRIES
from midway_hub.training.data.manifests.fingerprints import fingerprint, timeline
from midway_hub.training.recipes import list_recipes

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def wheel(tmp_path_factory) -> Path:
    """Build from what git tracks and nothing else, as from a clean clone."""
    clone = copy_tracked_files(tmp_path_factory.mktemp("clone"))
    out = tmp_path_factory.mktemp("dist")
    command = [sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", out, clone]
    subprocess.run(command, check=True, capture_output=True)
    return next(out.glob("*.whl"))


@pytest.fixture(scope="module")
def installed(wheel, tmp_path_factory) -> Path:
    target = tmp_path_factory.mktemp("site")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(target)
    return target


def run(installed: Path, tmp_path: Path, code: str, *, offline: bool = True) -> str:
    environment = {**os.environ, "PYTHONPATH": str(installed), "HF_ASSETS_CACHE": str(tmp_path / "assets")}
    if offline:
        environment |= {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "hf")}
    ran = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.strip()


def test_the_wheel_holds_every_module_of_the_repository(wheel):
    names = set(zipfile.ZipFile(wheel).namelist())
    tracked = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True).stdout.split()
    links = ("midway_hub/training", "midway_hub/model_cards")
    ours = ("midway_hub/", "training/", "model_cards/")
    modules = [path for path in tracked if path.startswith(ours) and path not in links]
    assert modules
    expected = {f"midway_hub/{p}" if p.startswith(("training/", "model_cards/")) else p for p in modules}
    assert expected <= names


def test_the_wheel_is_small_enough_to_pass_around(wheel):
    assert wheel.stat().st_size < 44e6


def test_weights_cards_recipes_and_clip_load_from_the_wheel(installed, tmp_path):
    code = """
import midway_hub, sys
from midway_hub.models.storage.sharing.cards import card_of
from midway_hub.training.recipes import list_recipes
from midway_hub.media.samples import sample_clip
print(midway_hub.MidwayNetwork.from_pretrained("midway_pico_untrained").load_report.source)
print(card_of("midway_vits_bdd100k").startswith("---"), ",".join(list_recipes()), sample_clip().exists())
print(midway_hub.__file__)
"""
    source, parts, place = run(installed, tmp_path, code).splitlines()
    assert source == "registry name midway_pico_untrained"
    assert parts == f"True {','.join(list_recipes())} True"
    assert place.startswith(str(installed))


def test_importing_the_installed_package_stays_light(installed, tmp_path):
    heavy = ("transformers", "timm", "torchvision", "torch")
    assert run(installed, tmp_path, f"import sys, midway_hub; print([m for m in {heavy} if m in sys.modules])") == "[]"


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_installed_package_runs_the_readme(source, wheel, tmp_path, monkeypatch):
    site = tmp_path / "site"
    requirement = wheel if source == "wheel" else f"git+{ROOT.as_uri()}"
    install = [sys.executable, "-m", "pip", "install", "--no-deps", "--no-build-isolation", "--target", site]
    subprocess.run([*install, requirement], check=True, capture_output=True)

    # torch.hub takes its entry points from a repository, and the package from where it is installed
    (tmp_path / "repository").mkdir()
    shutil.copy(ROOT / "hubconf.py", tmp_path / "repository")
    network, dataset, tasks = python_blocks(ROOT / "README.md")
    network = network.replace(f'"{REPOSITORY}", "midway_dinov2_v3"', '"repository", "midway_dinov2_v3", source="local"')
    command = "['features', str(clip), *'--end 5 --motion --keep cls -o features'.split()]"
    extraction = f"from midway_hub.cli import app; app({command}, standalone_mode=False)"
    code = "\n".join([network, extraction, dataset, tasks, "print(mh.__file__)"])
    assert run(site, tmp_path, code, offline=False).splitlines()[-1].startswith(str(site))

    build_authors_checkpoint(tmp_path / "stand_in.pth")
    entry = ENTRIES["midway_vits_bdd100k"]
    code = network.partition("net.flow")[0].replace("midway_dinov2_v3", "midway_vits")  # which has no heads
    with running_hub() as hub:
        hub.put(entry.repo_id, {entry.filename: (tmp_path / "stand_in.pth").read_bytes()})
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub"))
        printed = run(site, tmp_path, f"{code}\nprint(*net.infer_motion(a, b).latents[-1].shape)", offline=False)
    assert printed == "1 10 192"


REGENERATE = """
import pathlib
import midway_hub
from midway_hub.training.__main__ import app
from midway_hub.training.data import manifests
from midway_hub.training.data.manifests import prepare

manifests.FOLDER = pathlib.Path("served")
manifests.SOURCES = dict.fromkeys(manifests.SOURCES, ["{url}/{{name}}.jpg"]) | {{"github": ["{url}/{{path}}"]}}
prepare.LABEL_MAPS_URL = "{url}/maps.zip"
for name in ("midway_pico_flow_v3", "midway_dinov2_v2", "midway_dinov2_v3", "midway_dino_s16"):
    assert not app(["prepare-data", name], standalone_mode=False)
    assert not app(["reproduce", name, "--scale", "smoke"], standalone_mode=False)
    made, released = (midway_hub.MidwayNetwork.from_pretrained(source) for source in (f"runs/{{name}}/export", name))
    assert {{key: value.shape for key, value in made.state_dict().items()}} == {{
        key: value.shape for key, value in released.state_dict().items()
    }}, name
print(midway_hub.__file__)
"""


def write_sources(folder: Path) -> None:
    """Write manifests of two images and a clip, and their files."""
    (folder / "maps/train2017").mkdir(parents=True)
    with open_video(sample_clip()) as video:
        frames = video.get_frames(range(140, 190))
    labels = np.full(frames.shape[1:3], 156, np.uint8)  # sky
    rows, columns = np.indices(labels.shape)
    labels[np.hypot(rows - 140, columns - 260) < 60] = 0  # a person
    for number in range(2):
        Image.fromarray(frames[number]).save(folder / f"{number}.jpg")
        Image.fromarray(labels).save(folder / f"maps/train2017/{number}.png")
    shutil.make_archive(folder / "maps", "zip", folder / "maps")
    shutil.copy(sample_clip(), folder / "clip.mp4")

    for name in ("coco_stuff", "coco_things", "coco_held_out", "coco133", "coco133_things", "photographs"):
        source = "open_images" if name == "photographs" else "coco"
        rows = [f"{number}\t{source}\tCC-BY-2.0\t{fingerprint(frames[[number]])}\n" for number in range(2)]
        (folder / f"{name}.tsv").write_text("".join(["name\tsource\tlicence\tfingerprint\n", *rows]))
    (folder / "clips.tsv").write_text(
        "name\tsource\tlicence\tpath\tstart\tseconds\twidth\theight\tfingerprint\ttimeline\n"
        f"street\tgithub\tMIT\tclip.mp4\t5.6\t2\t320\t136\t{fingerprint(frames)}\t{timeline(frames)}\n"
    )


def test_recommended_checkpoints_are_regenerated(installed, tmp_path):
    write_sources(tmp_path / "served")
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path / "served")
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        code = REGENERATE.format(url=f"http://127.0.0.1:{server.server_port}")
        output = run(installed, tmp_path, code, offline=False)
        server.shutdown()
    assert output.splitlines()[-1].startswith(str(installed))


def test_a_bare_checkout_imports_its_own_training_code(tmp_path):
    copy_tracked_files(tmp_path)
    code = "import midway_hub.training, midway_hub; print(midway_hub.__file__, midway_hub.training.__file__)"
    assert run(tmp_path, tmp_path, code).count(str(tmp_path)) == 2
