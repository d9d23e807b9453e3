"""The manifests, and preparing their data from a server on loopback or a local copy of COCO."""

import functools
import shlex
import shutil
import threading
import time
from collections import Counter
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from huggingface_hub import constants
from PIL import Image
from training_runs import command
from video_clips import numbers_of, write_clip

from midway_hub import open_video, sample_clip
from midway_hub._utils import retries
from midway_hub.media.download import FetchError, UnreachableError
from midway_hub.media.video.writer import write_video
from midway_hub.models.storage.sharing.cards import card_of
from midway_hub.training.data import manifests
from midway_hub.training.data.manifests import list_manifests, prepare, read_manifest, urls_of
from midway_hub.training.data.manifests.fingerprints import check_fingerprint, timeline
from midway_hub.training.data.manifests.fingerprints import fingerprint as fingerprint_of
from midway_hub.training.data.manifests.prepare import prepare_manifest
from midway_hub.training.runs.chain import configure
from midway_hub.training.runs.chain_config import read_chain

LABELS = np.repeat([[0, 90, 91, 156]], 4, axis=0).astype(np.uint8)
MANIFESTS = {
    "coco_stuff": "name\tsource\tlicence\n1\tcoco\tCC-BY-2.0\n2\tcoco\tCC-BY-NC-2.0\n",
    "coco_things": "name\tsource\tlicence\n2\tcoco\tCC-BY-NC-2.0\n",
    **dict.fromkeys(("coco133", "coco133_things"), "name\tsource\tlicence\n1\tcoco\tCC-BY-2.0\n"),
    "photographs": "name\tsource\tlicence\n1\topen_images\tCC-BY-2.0\n2\topen_images\tCC-BY-2.0\n",
    "clips": "name\tsource\tlicence\tpath\tstart\tseconds\twidth\theight\n"
    "walk\tgithub\tCC0-1.0\tclip.mp4\t0.5\t0.2\t128\t96\nsmall\tgithub\tMIT\tclip.mp4\t0\t0.2\t64\t48\n",
}


class Handler(SimpleHTTPRequestHandler):
    def setup(self):
        super().setup()
        self.protocol_version = self.server.protocol
        self.server.connections += 1

    def do_GET(self):
        if self.server.stalls:
            self.server.stalls -= 1
            return None
        if self.server.errors:
            return self.send_error(self.server.errors.pop(0))
        if self.server.waits:
            self.send_response(429)
            if wait := self.server.waits.pop(0):
                self.send_header("Retry-After", str(wait))
            return self.end_headers()
        if not (self.server.serves_ranges and self.headers["Range"]):
            return super().do_GET()
        content = Path(self.translate_path(self.path)).read_bytes()
        start = int(self.headers["Range"].removeprefix("bytes=").removesuffix("-"))
        self.send_response(206)
        self.send_header("Content-Range", f"bytes {start}-{len(content) - 1}/{len(content)}")
        self.end_headers()
        self.server.requests.append(start)
        return self.wfile.write(content[start:])

    def copyfile(self, source, outputfile):
        outputfile.write(source.read(self.server.cuts.pop(self.path, -1)))

    def log_message(self, *arguments):
        self.server.requests.append(self.path)


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A server in place of every source, with small manifests of what it serves from its `folder`."""
    folder = tmp_path / "served"
    for name, split in (("1", "train2017"), ("2", "val2017")):
        (folder / split).mkdir(parents=True)
        (folder / "annotations" / split).mkdir(parents=True)
        Image.new("RGB", (4, 4), "red").save(folder / split / f"{name}.jpg")
        Image.fromarray(LABELS).save(folder / "annotations" / split / f"{name}.png")
    shutil.make_archive(folder / "maps", "zip", folder / "annotations")
    write_clip(folder / "clip.mp4", 30)
    for name, text in MANIFESTS.items():
        (folder / f"{name}.tsv").write_text(text)

    with ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Handler, directory=folder)) as server:
        server.folder, server.requests = folder, []
        server.serves_ranges = True
        server.protocol = "HTTP/1.0"  # which closes every connection
        server.connections = 0
        server.stalls = 0  # number of the next requests that get no response
        server.errors = []  # statuses of the next responses
        server.waits = []  # seconds that the next responses ask for; 0: they do not say
        server.cuts = {}  # bytes after which the next response ends, by path
        url = f"http://127.0.0.1:{server.server_port}"
        images = (f"{url}/train2017/{{name}}.jpg", f"{url}/val2017/{{name}}.jpg")
        monkeypatch.setattr(
            manifests, "SOURCES", {"coco": images, "open_images": images, "github": (f"{url}/{{path}}",)}
        )
        monkeypatch.setattr(manifests, "FOLDER", folder)
        monkeypatch.setattr(prepare, "LABEL_MAPS_URL", f"{url}/maps.zip")
        monkeypatch.setattr(constants, "HF_ASSETS_CACHE", tmp_path / "cache")
        monkeypatch.chdir(tmp_path)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def test_prepared_data_suit_the_printed_command(server):
    code, out, err = command("prepare-data", "midway_dinov2")
    assert code == 0, err
    assert "1 CC-BY-2.0, 1 CC-BY-NC-2.0" in out

    chain = read_chain("midway_dinov2")
    arguments = [word for word in shlex.split(out.partition("reproduce")[2]) if "=" in word]
    _, folders, inputs = configure(chain, Path("out"), "cpu", arguments)
    assert set(inputs) == set(chain.inputs)
    assert configure(chain, Path("out"), "cpu", ())[2] == inputs  # found without being named
    fingerprint = folders["segmentation"].training.inspect_data()
    assert (fingerprint["pictures"], fingerprint["partial"]["pictures"]) == (2, 1)
    assert len(folders["coarse"].training.inspect_data()["photographs"]) == 2


def test_labels_of_things_have_no_stuff(server):
    assert prepare_manifest("coco_stuff", Path("data")) == prepare_manifest("coco_things", Path("data")) == {}
    assert np.array_equal(Image.open("data/coco_stuff/labels/2.png"), LABELS)
    assert np.asarray(Image.open("data/coco_things/labels/2.png"))[0].tolist() == [0, 90, 255, 255]
    assert server.requests.count("/maps.zip") == 1


@pytest.mark.parametrize(("name", "labels"), [("coco133", [0, 255, 80, 118]), ("coco133_things", [0, 255, 255, 255])])
def test_labels_are_merged_into_the_panoptic_classes(server, name, labels):
    assert prepare_manifest(name, Path("data")) == {}
    assert np.asarray(Image.open(f"data/{name}/labels/1.png"))[0].tolist() == labels


def test_long_flow_training_uses_only_free_images():
    inputs = read_chain("midway_pico_flow_v3").inputs.values()
    rows = [row for each in inputs for row in read_manifest(each.prepared.parts[0])]
    assert {row["licence"] for row in rows} == {"CC-BY-2.0", "CC-BY-SA-2.0", "no known restrictions"}
    assert len({row["name"] for row in rows}) == len(rows)  # so the held-out images are not trained on


def test_clips_are_cut_and_scaled(server):
    assert prepare_manifest("clips", Path("data")) == {}
    with open_video("data/clips/walk.mp4") as video:
        assert numbers_of(video.get_frames(range(len(video)))) == list(range(15, 21))
    with open_video("data/clips/small.mp4") as video:
        assert video.get_frames([0]).shape == (1, 48, 64, 3)


@pytest.mark.parametrize("removed", ["maps.zip", "annotations"])
def test_local_coco_needs_no_download(server, removed):
    (server.folder / removed).rename("removed")
    assert prepare_manifest("coco_stuff", Path("data"), coco=server.folder) == {}
    assert Path("data/coco_stuff/images/2.jpg").read_bytes() == (server.folder / "val2017/2.jpg").read_bytes()
    assert server.requests == []


def test_wrong_coco_folder_is_refused(server):
    with pytest.raises(FileNotFoundError, match="nowhere"):
        prepare_manifest("coco_stuff", Path("data"), coco=Path("nowhere"))


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_bytes(b"\xff\xd8\xff\xe0 cut off")])
def test_only_failed_files_are_retried(server, damage):
    image = server.folder / "train2017/1.jpg"
    content = image.read_bytes()
    damage(image)
    code, _, err = command("prepare-data", "midway_pico_flow")
    assert code == 1
    assert "photographs/1" in err
    assert [path.name for path in Path("data/photographs").iterdir()] == ["2.jpg"]

    image.write_bytes(content)
    server.requests.clear()
    assert command("prepare-data", "midway_pico_flow")[0] == 0
    assert server.requests == ["/train2017/1.jpg"]


def test_unreachable_source_stops_at_once(server):
    server.shutdown()
    server.server_close()
    with pytest.raises(UnreachableError, match=str(server.server_port)):
        prepare_manifest("photographs", Path("data"))


def test_stalled_request_is_repeated(server):
    server.stalls = 2
    assert prepare_manifest("photographs", Path("data")) == {}


def test_manifests_match_the_cards():
    rows = {name: read_manifest(name) for name in list_manifests()}
    counts = {name: len({row["name"] for row in each}) for name, each in rows.items()}
    assert counts == {
        "streets": 39,
        "camvid": 224,
        "clips": 33,
        "coco_stuff": 154,
        "coco_things": 300,
        "coco_held_out": 45,
        "photographs": 700,
        "coco133": 620,
        "coco133_things": 75,
        "coco133_held_out": 45,
    }
    assert all(urls_of(row) and row["fingerprint"] for each in rows.values() for row in each)
    assert all(row["timeline"] and "/HEAD/" not in row["path"] for row in rows["clips"])

    licences = Counter(row["licence"] for row in rows["coco_stuff"] + rows["coco_things"])
    order = ("BY", "BY-SA", "BY-ND", "BY-NC", "BY-NC-SA", "BY-NC-ND")
    assert " | ".join(str(licences[f"CC-{name}-2.0"]) for name in order) in card_of("midway_dinov2")


def test_every_manifest_has_a_writer(tmp_path, monkeypatch):
    monkeypatch.setattr(prepare, "read_manifest", lambda name: [])
    assert [prepare_manifest(name, tmp_path) for name in list_manifests()] == [{}] * 10


def test_unknown_manifest_is_refused():
    with pytest.raises(ValueError, match="imagenet"):
        read_manifest("imagenet")


@pytest.mark.parametrize("serves_ranges", [True, False])
def test_interrupted_download_resumes(server, serves_ranges):
    server.serves_ranges = serves_ranges
    server.cuts["/maps.zip"] = 300
    with pytest.raises(FetchError, match=r"maps\.zip"):
        prepare_manifest("coco_stuff", Path("data"))
    assert prepare_manifest("coco_stuff", Path("data")) == {}
    assert Path("data/maps.zip").read_bytes() == (server.folder / "maps.zip").read_bytes()
    assert (299 in server.requests) == serves_ranges


@pytest.mark.parametrize("name", ["clips", "coco_stuff", "photographs"])
def test_replaced_files_are_refused(server, name):
    header, row, _ = MANIFESTS[name].splitlines()
    (server.folder / f"{name}.tsv").write_text(f"{header}\tfingerprint\n{row}\t{'ff' * 16}\n")
    (reason,) = prepare_manifest(name, Path("data")).values()
    assert "ff" * 16 in reason
    assert not list(Path("data", name).rglob("*.*"))


def test_fingerprint_survives_rescaling(tmp_path):
    with open_video(sample_clip()) as video:
        frame, other = video.get_frames([150, 200])
    Image.fromarray(frame).resize((301, 128)).save(tmp_path / "small.jpg", quality=60)
    expected = fingerprint_of([np.array(Image.open(tmp_path / "small.jpg"))])
    check_fingerprint([frame], expected)
    with pytest.raises(ValueError, match=expected):
        check_fingerprint([other], expected)


@pytest.mark.parametrize(("start", "is_accepted"), [(3, True), (3.1, True), (1, False), (5, False), (9, False)])
def test_clip_cut_at_another_time(server, start, is_accepted):
    """A fixed camera, past which a small square moves."""
    frames = np.full((120, 48, 160, 3), 100, np.uint8)
    for number, frame in enumerate(frames):
        frame[16:32, number : number + 16] = 220
    write_video(server.folder / "clip.mp4", frames, fps=10)
    header = MANIFESTS["clips"].splitlines()[0]
    row = f"walk\tgithub\tMIT\tclip.mp4\t{start}\t6\t80\t24\t{fingerprint_of(frames[30:90])}\t{timeline(frames[30:90])}"
    (server.folder / "clips.tsv").write_text(f"{header}\tfingerprint\ttimeline\n{row}\n")

    assert list(prepare_manifest("clips", Path("data"))) == ([] if is_accepted else ["walk"])
    assert Path("data/clips/walk.mp4").exists() == is_accepted


def test_clip_of_an_earlier_release_is_checked(server, real_data):
    """The excerpts that were trained on pass; another moment of the same camera is reported, and kept."""
    real = Path(manifests.__file__).with_name("clips.tsv").read_text().splitlines()
    (server.folder / "clips.tsv").write_text("\n".join(real[:1] + [row for row in real if row.startswith("umi_cup")]))
    Path("data/clips").mkdir(parents=True)
    for name in ("umi_cup_1", "umi_cup_2"):
        shutil.copy(real_data("clips/umi_cup_1.mp4"), f"data/clips/{name}.mp4")
    assert list(prepare_manifest("clips", Path("data"))) == ["umi_cup_2"]
    assert len(list(Path("data/clips").iterdir())) == 2


@pytest.fixture
def nano_server(server):
    """The server with a clip of images, a slice of a video and a labelled frame."""
    (server.folder / "streets.tsv").write_text(
        "name\tsource\tlicence\tpath\twidth\theight\tfps\tfingerprint\tframes\n"
        "stills\tgithub\tMIT\ttrain2017/\t32\t16\t5\t\t1.jpg 2.pgm\n"
        "slice\tgithub\tMIT\tclip.mp4\t128\t96\t5\t\t3:16:6\n"
    )
    (server.folder / "camvid.tsv").write_text(
        "name\tsource\tlicence\tpath\tlabels\twidth\theight\tfingerprint\n"
        "val/a\tgithub\tCC-BY-NC\tval2017/2.jpg\tlabels.png\t2\t2\t\n"
    )
    Image.new("L", (4, 4)).save(server.folder / "train2017/2.pgm")
    Image.fromarray(np.uint8([[3, 3, 11, 11]] * 4)).save(server.folder / "labels.png")
    return server


def test_nano_data_resume(nano_server):
    frame = nano_server.folder / "train2017/2.pgm"
    absent = frame.rename("absent")
    code, _, err = command("prepare-data", "nano")
    assert (code, "stills" in err) == (1, True)

    absent.rename(frame)
    nano_server.requests.clear()
    code, out, _ = command("prepare-data", "nano")
    assert (code, nano_server.requests) == (0, ["/train2017/2.pgm"])
    assert all(licence in out for licence in ("2 MIT", "1 CC-BY-NC"))
    assert sorted(path.name for path in Path("data/streets").iterdir()) == ["slice.mp4", "stills.mp4"]
    with open_video("data/streets/slice.mp4") as video:
        assert (numbers_of(video.get_frames(range(len(video)))), video.fps) == ([3, 9, 15], 5)
    assert np.asarray(Image.open("data/camvid/val/labels/a.png")).tolist() == [[3, 11]] * 2
    assert Path("data/camvid/classes.txt").read_text().split()[3] == "road"


@pytest.fixture
def waited(monkeypatch):
    """The seconds of each wait before a retry, which takes no time."""
    waits = []
    monkeypatch.setattr(retries, "time", SimpleNamespace(sleep=waits.append, monotonic=time.monotonic))
    return waits


def test_hourly_rate_limit_is_waited_out(server, waited):
    server.waits = [0] * 12
    assert prepare_manifest("clips", Path("data")) == {}
    assert sum(waited) > 3600


def test_rate_limit_is_waited_out(nano_server, waited):
    nano_server.waits = [0, 0, 600]
    assert prepare_manifest("streets", Path("data")) == {}
    assert waited == [15, 30, 600]

    nano_server.waits = [86400]
    with pytest.raises(FetchError, match="86400"):
        prepare_manifest("camvid", Path("data"))


def test_nano_data_share_one_connection(nano_server):
    nano_server.protocol = "HTTP/1.1"
    assert command("prepare-data", "nano")[0] == 0
    assert (len(nano_server.requests), nano_server.connections) == (5, 1)


def test_server_errors_are_retried(nano_server, waited):
    nano_server.errors = [503, 500, 502]
    nano_server.cuts["/clip.mp4"] = 600
    assert prepare_manifest("streets", Path("data")) == {}
    assert waited == [1, 2, 4, 1]

    nano_server.errors = [503] * 5
    assert "503" in prepare_manifest("camvid", Path("data"))["val/a"]


def test_outage_stops_the_preparation(nano_server, waited, monkeypatch):
    rows = 20 * [*manifests.read_manifest("camvid")]
    monkeypatch.setattr("midway_hub.training.data.manifests.prepare.read_manifest", lambda name: rows)
    nano_server.errors = [503] * 100
    with pytest.raises(FetchError, match="503"):
        prepare_manifest("camvid", Path("data"))
    assert len(nano_server.errors) == 85


def test_file_in_git_lfs_comes_from_the_next_url(nano_server, monkeypatch):
    (url,) = manifests.SOURCES["github"]
    monkeypatch.setitem(manifests.SOURCES, "github", (url.replace("{path}", "pointers/{path}"), url))
    (nano_server.folder / "pointers").mkdir()
    (nano_server.folder / "pointers/clip.mp4").write_text("version https://git-lfs.github.com/spec/v1\nsize 9\n")
    assert prepare_manifest("streets", Path("data")) == {}


def test_nano_manifests():
    rows = read_manifest("streets")
    assert Counter(row["licence"] for row in rows) == {"MIT": 14, "unknown": 25}
    for row in rows + read_manifest("camvid"):
        owner, repository, _, file = row["path"].split("/", 3)
        assert urls_of(row)[0] == f"https://raw.githubusercontent.com/{owner}/{repository}/{file}"
