"""Files that may be shared contain no absolute paths, and still find what they refer to."""

import json
import shutil
import zipfile
from pathlib import Path

import pytest
from commands import run_cli, run_training
from tiny_networks import make_minimal_net
from training_runs import SHALLOW
from video_clips import write_clip

from midway_hub._utils.files.shared_paths import located, shown_name, stored_name, stored_path

PRIVATE = "jane doe"


def test_stored_path(tmp_path, monkeypatch):
    home = tmp_path.resolve() / "jane"
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("USERPROFILE", str(home))
    for folder, stored in ((home, "./a/net"), (home / "out", "../a/net"), (tmp_path / "shared", "~/a/net")):
        assert stored_path(home / "a/net", folder) == stored
        assert located(stored, folder) == str(home / "a/net")
    assert located("owner/name", home) == "owner/name"


def test_stored_name(tmp_path):
    net = tmp_path / PRIVATE / "net"
    for library in ("", "transformers:", "timm:local-dir:"):
        assert stored_name(f"{library}{net}", tmp_path / PRIVATE / "out") == f"{library}../net"


@pytest.mark.parametrize("library", ["", "transformers:", "timm:local-dir:"])
@pytest.mark.parametrize("path", ["/gone/jane doe, sr/a", r"C:\Users\jane doe\a", r"\\host\jane\a", "~/b/a"])
def test_shown_name(library, path):
    assert shown_name(library + path) == f"{library}PATH/a"


@pytest.mark.parametrize("name", ["", "owner/name", "timm:hf-hub:a/b", "https://host/a/b", "./a/b", "in /out/a.mp4"])
def test_other_names_are_unchanged(tmp_path, name):
    assert shown_name(name) == stored_name(name, tmp_path) == name


@pytest.fixture
def project(tmp_path):
    """A folder with the network `net`, and two classes of `clips`."""
    project = tmp_path / PRIVATE
    flow_head = {"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 4}
    make_minimal_net(target_network="shared", flow_head=flow_head).save_pretrained(project / "net")
    for number, name in enumerate(("left/a", "left/b", "right/a", "right/b")):
        (project / "clips" / name).parent.mkdir(parents=True, exist_ok=True)
        write_clip(project / f"clips/{name}.mp4", 4 + number, rate=2)
    (project / "out").mkdir()
    return project


def run(command, project, program=run_cli):
    result = program(*(word.replace("@", f"{project}/") for word in command.split()))
    assert result.exit_code == 0, result.output
    return result.stdout


def assert_private(folder):
    files = [*filter(Path.is_file, folder.rglob("*"))]
    assert files
    for file in files:
        contents = file.read_bytes()
        if file.suffix == ".npz":
            with zipfile.ZipFile(file) as archive:
                contents = b"".join(map(archive.read, archive.namelist())).replace(b"\0", b"")
        assert b"jane" not in contents + bytes(file.relative_to(folder)), file


@pytest.mark.whole
@pytest.mark.parametrize(
    ("command", "later"),
    [
        ("motion @clips -o @out/m", "motion @clips -o @out/m"),
        ("flow @clips/left/a.mp4 -o @out/flow", "flow @clips/left/a.mp4 -o @out/flow"),
        ("index @clips/left -o @out/index", "index @clips -o @out/index"),
        ("index @clips -o @out/index", "search @out/index --like @clips/left/a.mp4 --by appearance -o @found.jpg"),
        (
            "classify @clips --examples @clips --save-classifier @out/c.safetensors -o @out/c.csv",
            "classify @clips/left/a.mp4 --classifier @out/c.safetensors",
        ),
    ],
)
def test_outputs_find_their_model(project, tmp_path, monkeypatch, command, later):
    run(f"{command} -m @net", project)
    assert_private(project / "out")

    # The project moves, and is used from elsewhere.
    moved = Path(shutil.move(project, tmp_path / "moved")).resolve()
    monkeypatch.chdir(tmp_path)
    facts = json.loads(run(f"{later} --json", moved))
    assert facts["model"] == str(moved / "net")
    if later.startswith("index"):
        assert (facts["new"], facts["videos"]) == (2, 4)
    if later.startswith("search"):
        assert facts["moments"]
        assert all(Path(moment["video"]).is_file() for moment in facts["moments"])


@pytest.mark.whole
@pytest.mark.parametrize(
    "command",
    [
        "features @clips -o @out/features",
        "track @clips/left/a.mp4 --points 20,20 --size 64 --tracks @out/tracks.npz",
        "evaluate flow --dataset world --scene-size 64x64 --scenes 1 --out @out/flow",
    ],
)
def test_outputs_have_no_absolute_path(project, command):
    for _ in range(2):
        run(f"{command} -m @net", project, run_training if command.startswith("evaluate") else run_cli)
    assert_private(project / "out")


@pytest.mark.whole
def test_report_and_card_have_no_absolute_path(project):
    scenes = "data.world.size=[32,32] data.world.textures.tiles=4 data.world.textures.tile_size=64"
    settings = f"data.workers=0 data.visits_per_step=1 {scenes} {' '.join(SHALLOW)}"
    run(f"pretrain smoke {settings} steps=1 -o @first", project, run_training)
    run(f"pretrain smoke {settings} steps=1 -o @run start.weights=@first/export", project, run_training)
    shutil.copy(project / "run/report.html", project / "run/export")
    assert "PATH/export" in (project / "run/export/README.md").read_text(encoding="utf-8")
    assert_private(project / "run/export")
