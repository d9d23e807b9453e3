"""The steps of docs/releasing.md, in a copy of the repository and against a Hub on loopback."""

import json
import os
import re
import runpy
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import numpy as np
import pytest
import yaml
from authors_checkpoint import build_authors_checkpoint, build_dino_stand_in
from doc_pages import DOCS, blocks_of
from locations import ROOT
from PIL import Image

from midway_hub import __version__
from midway_hub.registry import COMPLETED, get_entry
from midway_hub.training.data.segmentation import coco_panoptic

TAG = f"v{__version__}"
REHEARSED_IMAGES = 16  # of each manifest


def run(*command, cwd, check=True, **environment):
    ran = subprocess.run(command, cwd=cwd, env={**os.environ, **environment}, capture_output=True, text=True)
    assert ran.returncode == 0 or not check, ran.stdout + ran.stderr
    return ran


def machine(home):
    """Return the variables of a machine that has caches of its own."""
    return {"HF_HOME": str(home), "HF_ASSETS_CACHE": str(home / "assets")}


def make(*arguments, clone, **options):
    return run("make", *arguments, f"PYTHON={sys.executable}", cwd=clone, **options)


@pytest.fixture
def clone(tmp_path):
    folder = tmp_path / "clone"
    run("git", "checkout-index", "--all", f"--prefix={folder}/", cwd=ROOT)
    run("git", "init", "-q", cwd=folder)
    run("git", "add", "--intent-to-add", ".", cwd=folder)
    return folder


def files_with(text, clone):
    return run(
        "git", "grep", "-lF", text, "--", ".", ":!tests", ":!docs/releasing.md", cwd=clone, check=False
    ).stdout.split()


@pytest.mark.whole
def test_configure_changes_every_mention(clone):
    make("configure", "REPOSITORY=first/midway", "ORGANISATION=first", clone=clone)
    assert files_with("org/midway", clone) == []
    mentions = files_with("first/midway", clone)
    assert {
        "README.md",
        "hubconf.py",
        "pyproject.toml",
        "spaces/requirements.txt",
        "midway_hub/_utils/plugins.py",
    } <= set(mentions)

    long_name = "a" * 32
    make("configure", f"REPOSITORY={long_name}/{long_name}", f"ORGANISATION={2 * long_name}", clone=clone)
    sources = [name for name in files_with(long_name, clone) if name.endswith(".py")]
    run(sys.executable, "-m", "ruff", "check", *sources, cwd=clone)
    run(sys.executable, "-m", "ruff", "format", "--check", *sources, cwd=clone)

    make("configure", "REPOSITORY=second/mid.way", "ORGANISATION=hub-lab", clone=clone)
    assert (files_with("first/midway", clone), files_with("second/mid.way", clone)) == ([], mentions)
    assert 'ORGANISATION = "hub-lab"' in (clone / "midway_hub/hub/completed.py").read_text()

    assert make("check-release", f"TAG={TAG}", clone=clone, check=False).returncode == 0
    assert "'v9.9'" in make("check-release", "TAG=v9.9", clone=clone, check=False).stderr
    for repository, organisation in (("no-owner", "lab"), ('a/b"', "lab"), ("a/b", "lab/x"), ("a/b", "")):
        ran = make("configure", f"REPOSITORY={repository}", f"ORGANISATION={organisation}", clone=clone, check=False)
        assert ran.returncode != 0
    assert files_with("second/mid.way", clone) == mentions


def test_workflow_runs_the_documented_targets():
    jobs = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]
    commands = [step["run"].split() for job in jobs.values() for step in job["steps"] if "run" in step]
    assert {command[0] for command in commands} == {"make"}
    targets = [command[1] for command in commands]
    assert targets == re.findall(r"^\| `make ([\w-]+)", (DOCS / "releasing.md").read_text(), re.MULTILINE)
    assert set(targets) <= set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))


def test_each_of_the_authors_checkpoints_has_a_job():
    jobs = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]
    groups = runpy.run_path(str(ROOT / ".ci/release.py"))["checkpoint_groups"]()
    assert ["ours", *jobs["authors"]["strategy"]["matrix"]["group"]] == list(groups)
    assert not any("authors" in job.get("needs", "") for job in jobs.values())


@pytest.mark.skipif(shutil.which("actionlint") is None, reason="needs actionlint")
def test_workflows_pass_actionlint():
    run("actionlint", *(ROOT / ".github/workflows").glob("*.yml"), cwd=ROOT)


OWNERS_LINE = """
import json, torch

def refuse(*args, **kwargs):
    raise AssertionError("a pickle was read")


torch.load = refuse
net = torch.hub.load("repository", "midway_vits", source="local")

import midway_hub as mh
with mh.open_video(mh.sample_clip()) as video:
    frames = video.get_frames([150, 152])
source, target = net.image_processor.with_short_side(224)(clips=frames)["pixel_values"].unbind(1)
keys = list(net.state_dict())
with torch.no_grad():
    outputs = [net.encode(source).last, net.infer_motion(source, target).latents[-1]]
    outputs += [net.flow(source, target).flow, net.segment(source).logits, net.segment(source, classes="all").logits]
assert all(output.isfinite().all() for output in outputs) and list(net.state_dict()) == keys
print(json.dumps([mh.__file__, *(output.shape[1:] for output in outputs)]))
"""


def write_coco(real, clone, folder):
    """Lay out some of the real images as COCO publishes them, and cut the clone's manifests and training to these."""
    values = np.full(256, 255, np.uint8)
    values[:133] = [merged[0] for _, merged in coco_panoptic.CLASSES.values()]
    for kind in ("images", "annotations"):
        (folder / kind / "val2017").mkdir(parents=True)
    sources = {"coco133": "coco133/train", "coco133_things": "coco133/things", "coco133_held_out": "coco/val"}
    for name, source in sources.items():
        manifest = clone / f"training/data/manifests/{name}.tsv"
        lines = manifest.read_text().splitlines(keepends=True)[: 1 + REHEARSED_IMAGES]
        manifest.write_text("".join(lines))
        for stem in (line.split("\t")[0] for line in lines[1:]):
            shutil.copy(real / source / f"images/{stem}.jpg", folder / "images/val2017")
            labels = np.array(Image.open(real / source / f"labels/{stem}.png"))
            labels = labels if source == "coco/val" else values[labels]
            Image.fromarray(labels).save(folder / f"annotations/val2017/{stem}.png")

    recipe = clone / "training/recipes/segmentation_frozen_133.yaml"
    recipe.write_text(re.sub(r"every_steps: \d+", "every_steps: 50", recipe.read_text()) + "steps: 50\n")


@pytest.mark.slow
def test_rehearsal(clone, hub, real_data, tmp_path):
    files = {}
    for name in COMPLETED.values():
        path = tmp_path / get_entry(name).filename
        if name == "midway_vits_bdd100k":
            build_dino_stand_in(path)
        else:
            build_authors_checkpoint(path, embed_dim=48, motion_dim=24, dynamics_depth=2)
        files[path.name] = path.read_bytes()
    authors = get_entry("midway_vits").repo_id
    hub.put(authors, files)
    hub.token = "hf_owner"
    write_coco(real_data("real"), clone, tmp_path / "coco")

    # The owner follows the page. The environments that make would install are this one.
    configure = next(block.code for block in blocks_of(DOCS / "releasing.md")).splitlines()[0]
    make(*configure.split()[1:], clone=clone)
    make("check-release", f"TAG={TAG}", clone=clone)
    run(sys.executable, "-m", "build", "--no-isolation", cwd=clone)
    owner = {
        "HF_ENDPOINT": hub.url,
        **machine(tmp_path / "owner"),
        "HF_TOKEN": hub.token,
        "PYTHONPATH": str(clone),
    }
    owner["MIDWAY_HUB_ORGANISATION"] = "my-lab"  # the tests' own value would hide the configured one
    publish = ("publish-checkpoints", f"COCO={tmp_path / 'coco'}", "READY=", f"BIN={Path(sys.executable).parent}")
    with tarfile.open(next(clone.glob("dist/*.tar.gz"))) as sdist:
        assert not [name for name in sdist.getnames() if "/tests/" in name]

    # A token that cannot write fails first, also where the repositories exist
    for name in ("midway_vits_bdd100k", "midway_vits_seg"):
        hub.put(f"my-lab/{name}", {".gitattributes": b""})
    reader = owner | {"HF_TOKEN": "hf_reader"}
    assert make(*publish, "GROUP=midway_vits_bdd100k", clone=clone, check=False, **reader).returncode != 0
    make(*publish, "GROUP=ours", clone=clone, **owner)
    assert not [path for _, path, _ in hub.log if authors in path]

    # The second file fails. The rerun is on a new machine, and trains only the two missing heads.
    hub.put(authors, dict([*files.items()][:1]))
    assert make(*publish, clone=clone, check=False, **owner | machine(tmp_path / "failed")).returncode != 0
    shutil.rmtree(clone / "runs")
    hub.put(authors, files)
    make(*publish, clone=clone, **owner)
    assert {path.name for path in clone.glob("runs/*")} == {f"{name}-complete" for name in [*COMPLETED.values()][1:]}
    assert {f"my-lab/{name}" for name in (*COMPLETED, *COMPLETED.values())} <= hub.repos.keys()
    assert "my-lab/midway_pico" not in hub.repos

    # A later release, on a new machine, trains nothing and changes nothing
    commits = {name: len(repo.commits) for name, repo in hub.repos.items()}
    assert "segmentation:" not in make(*publish, clone=clone, **owner | machine(tmp_path / "later")).stdout
    assert {name: len(repo.commits) for name, repo in hub.repos.items()} == commits

    # A stranger has only the wheel and hubconf.py, and the authors' repository refuses
    hub.faults.status[authors] = (403, {})
    hub.log.clear()
    with zipfile.ZipFile(next(clone.glob("dist/*.whl"))) as wheel:
        wheel.extractall(tmp_path / "site")
    (tmp_path / "repository").mkdir()
    shutil.copy(clone / "hubconf.py", tmp_path / "repository")
    stranger = {"HF_ENDPOINT": hub.url, **machine(tmp_path / "stranger"), "PYTHONPATH": str(tmp_path / "site")}
    command = ("env", "-u", "MIDWAY_HUB_ORGANISATION", sys.executable, "-c", OWNERS_LINE)
    file, *shapes = json.loads(run(*command, cwd=tmp_path, **stranger).stdout)
    assert file.startswith(str(tmp_path / "site"))
    assert shapes == [[384, 14, 33], [10, 192], [2, 224, 528], [27, 224, 528], [133, 224, 528]]
    assert not [path for _, path, _ in hub.log if authors in path or path.endswith(".pth")]
    assert not [path for _, path, _ in hub.log if re.search(r"_seg/resolve/\w+/model", path)]  # only the head
