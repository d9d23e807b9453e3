"""Which files count wherever folders are searched; lists as people write them; splits by any of their usual names."""

import os
import shutil
from pathlib import Path

import pytest
from PIL import Image, features

from midway_hub.media.finding import files_in, kind_of
from midway_hub.media.lists.paths import read_list
from midway_hub.media.sources import CLIPS, PAIRS, find_clips
from midway_hub.media.splits import find_splits, split_folder
from midway_hub.media.video import open_video
from midway_hub.media.video.images import numbered_pictures
from midway_hub.training.data.flow import build_flow_dataset
from midway_hub.training.data.packs import packing
from midway_hub.training.data.segmentation import build_segmentation_dataset
from midway_hub.training.data.shards.source import find_shards
from midway_hub.training.data.sources.frames import find_frame_folders
from midway_hub.training.data.sources.videos import find_videos
from midway_hub.training.data.walking_tours import videos_in
from midway_hub.training.evaluation.classification import read_dataset


def make(folder: Path, *names: str) -> Path:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(b"x")
    return folder


def pairs(name: str, root: Path) -> list:
    found = build_flow_dataset(name, root)
    return [found.files(index) for index in range(len(found))]


FINDERS = {
    "features": ("a.png day/b.mp4", lambda root: find_clips(root).items),
    "motion": ("a.mp4 day/b.mp4", lambda root: find_clips(root, CLIPS).items),
    "flow": (
        "a.mp4 day/0.png day/1.png",
        lambda root: [(s.name, files_in(s.paths[0]) or s.paths) for s in find_clips(root, PAIRS).items],
    ),
    "propagation": ("0.png 1.png", numbered_pictures),
    "videos": ("a.mp4 day/b.mp4", find_videos),
    "frames": ("a/0.png a/1.png b/0.png b/1.png", find_frame_folders),
    "packs": ("a.mp4 day/b.mp4", lambda root: packing.find_videos(root, root.parent / "pack")),
    "shards": ("a.tar day/b.tar", lambda root: find_shards(str(root))),
    "one's own flow": ("images/a/0.png images/a/1.png flow/a/0.flo", lambda root: pairs("folder", root)),
    "sintel": (
        "training/clean/x/frame_0001.png training/clean/x/frame_0002.png training/flow/x/frame_0001.flo",
        lambda root: pairs("sintel/train/clean", root),
    ),
    "segmentation": ("images/a/0.jpg labels/a/0.png", lambda root: build_segmentation_dataset("folder", root).files),
    "classes": ("cat/0.png cat/1.png dog/0.png dog/1.png", read_dataset),
    "check of videos": ("a.mp4 b.mp4", videos_in),
}
finders = pytest.mark.parametrize(("files", "find"), FINDERS.values(), ids=FINDERS)


@finders
def test_what_systems_and_drives_leave_beside_files_counts_nowhere(tmp_path, files, find):
    root = make(tmp_path / "data", *files.split())
    wanted = find(root)
    shutil.copytree(root, tmp_path / "copy")
    for folder in [root, *(path for path in root.rglob("*") if path.is_dir())]:
        held = [path.name for path in folder.iterdir() if path.is_file()]
        make(folder, "Thumbs.db", ".DS_Store", *(f"._{name}" for name in held))
        make(folder, *(f"@eaDir/{name}/SYNOPHOTO_THUMB_{size}.jpg" for name in held for size in "MS"))
        for name in ("@eaDir", "__MACOSX", ".ipynb_checkpoints", "lost+found", "$RECYCLE.BIN", "#recycle"):
            shutil.copytree(tmp_path / "copy", folder / name, dirs_exist_ok=True)
    assert find(root) == wanted


@finders
@pytest.mark.posix
def test_folders_on_other_disks_are_followed_and_loops_and_dead_links_stop_nothing(tmp_path, files, find):
    root = make(tmp_path / "data", *files.split())
    wanted = find(root)
    for folder in [path for path in root.glob("*") if path.is_dir()]:
        inner = next((path for path in folder.iterdir() if path.is_dir()), folder)
        disk = tmp_path / "disk" / inner.relative_to(root)
        disk.parent.mkdir(parents=True, exist_ok=True)
        inner.symlink_to(inner.rename(disk), target_is_directory=True)
        (disk / "zz_loop").symlink_to(disk, target_is_directory=True)
    (root / "zz_gone.mp4").symlink_to(tmp_path / "annex" / "gone.mp4")
    assert find(root) == wanted


@pytest.mark.posix
def test_a_folder_that_is_reached_twice_counts_once_and_keeps_the_name_that_it_had(tmp_path):
    make(tmp_path, "run_1/a.mp4")
    (tmp_path / "latest").symlink_to("run_1")
    assert [source.name for source in find_clips(tmp_path).items] == ["latest/a.mp4"]
    make(tmp_path, "b.mp4")
    assert [source.name for source in find_clips(tmp_path, PAIRS).items] == ["b.mp4", "run_1/a.mp4"]


@pytest.mark.posix
def test_what_cannot_be_read_is_named_and_the_rest_goes_on(tmp_path, monkeypatch, caplog):
    make(tmp_path, "a.mp4", "locked/b.mp4")
    (tmp_path / "c.mp4").symlink_to("annex/c.mp4")
    (tmp_path / "d").symlink_to("d")
    access = os.access  # the tests may run as root, whom no permissions stop
    monkeypatch.setattr(os, "access", lambda path, mode: Path(path).name != "locked" and access(path, mode))
    assert [source.name for source in find_clips(tmp_path).items] == ["a.mp4"]
    assert caplog.messages == [
        f"{tmp_path}: skipped 2 broken links: c.mp4, d",
        f"skipped folder {tmp_path / 'locked'}: Permission denied",
    ]


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        *((name, "video") for name in ("a.gif", "A.MP4", "a.M2TS", "a.3g2", "a.vob", "a.f4v", "a.mxf", "a.apng")),
        *((name, "image") for name in ("a.jfif", "A.JPE", "a.Jp2", "a.tga", "a.pnm", "a.mpo", "a.png")),
        *((name, None) for name in ("a.txt", "a.flo", "a.pfm", "a.mp3", "a.ogg", "a.pdf", "a.mp4.part", "mp4")),
    ],
)
def test_pictures_and_videos_are_told_by_what_the_readers_open(name, kind):
    assert kind_of(name) == kind


def test_what_windows_and_browsers_save_is_read(tmp_path):
    frames = [Image.new("RGB", (32, 24), (60 * n, 0, 0)) for n in range(3)]
    frames[0].save(tmp_path / "clip.gif", save_all=True, append_images=frames[1:])
    frames[0].save(tmp_path / "photo.jfif", "JPEG")
    if features.check("avif"):
        frames[0].save(tmp_path / "photo.avif")
    for source in find_clips(tmp_path).items:
        with open_video(source.paths[0]) as video:
            assert (len(video), source.kind) == ((3, "video") if source.name == "clip.gif" else (1, "image"))
        assert find_clips(source.paths[0]).items[0].kind == source.kind


def test_a_picture_that_needs_another_package_says_so(tmp_path):
    make(tmp_path, "photo.heic")
    if kind_of("photo.heic") is None:
        with pytest.raises(ValueError, match=r"extension '\.heic'.*pip install pillow-heif"):
            find_clips(tmp_path / "photo.heic")


# -- lists -------------------------------------------------------------------------------------------------------------

ONE = [
    ("clips\\a b.mp4", "clips/a b.mp4"),
    ('"clips/a b.mp4"', "clips/a b.mp4"),
    ('"clips\\a b.mp4"  # at night', "clips/a b.mp4"),
    ("  'clips/a b.mp4'\t", "clips/a b.mp4"),
    ("“clips/a b.mp4”", "clips/a b.mp4"),
    ("clips/a\\ b.mp4", "clips/a b.mp4"),
    ("~\\home.mp4", "HOME/home.mp4"),
    ("cafe\u0301.mp4", "caf\u00e9.mp4"),
    ('#1 "x"\\y.mp4', '#1 "x"\\y.mp4'),
    ("~.mp4", "~.mp4"),
]


@pytest.mark.skipif(os.name == "nt", reason="names that its file systems refuse")
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_lists_are_read_as_people_and_systems_write_them(tmp_path, monkeypatch, encoding, end):
    monkeypatch.setenv("HOME", str(tmp_path / "HOME"))
    make(tmp_path, *(path for _, path in ONE))
    text = end.join(["# all", "", *(line for line, _ in ONE), "   ", "#none.mp4", ""])
    (tmp_path / "list.txt").write_bytes(text.encode(encoding))
    lines, comments = read_list(tmp_path / "list.txt")
    assert [(number, tmp_path / path) for number, (path,) in lines] == [
        (number, tmp_path / path) for number, (_, path) in enumerate(ONE, start=3)
    ]
    assert comments == 2


@pytest.mark.parametrize(
    "line",
    [
        '"my frames/1.png" "my frames/#2.png"',
        '"my frames\\1.png"\t"my frames\\#2.png"',
        "my frames/1.png\tmy frames/#2.png",
        "my frames/1.png my frames/#2.png",
        "my\\ frames/1.png 'my frames/#2.png'  # the second",
    ],
)
def test_pairs_are_parted_by_tabs_or_blanks_and_names_may_hold_blanks(tmp_path, line):
    make(tmp_path, "my frames/1.png", "my frames/#2.png")
    (tmp_path / "pairs.txt").write_text(f"#my pairs\n{line}\n")
    (source,) = find_clips(tmp_path / "pairs.txt", PAIRS).items
    assert source.paths == (tmp_path / "my frames/1.png", tmp_path / "my frames/#2.png")


# -- splits ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("names", "splits"),
    [
        ("train val", ["train", "val"]),
        ("Train VALID test", ["train", "val", "test"]),
        ("training validation", ["train", "val"]),
        ("train dev", ["train", "val"]),
        ("cat dog", []),
    ],
)
def test_splits_go_by_any_of_their_usual_names(tmp_path, names, splits):
    assert [*find_splits(names.split())] == splits
    for name in names.split():
        (tmp_path / name).mkdir()
    for split, name in zip(splits, names.split(), strict=False):
        assert split_folder(tmp_path / split).samefile(tmp_path / name)  # which may ignore case


def test_a_segmentation_set_is_found_under_other_names_of_its_splits(tmp_path):
    make(tmp_path, "images/10k/valid/a.jpg", "labels/sem_seg/masks/Val/a.png")
    assert build_segmentation_dataset("bdd100k/val", tmp_path).missing() == []


def test_splits_that_are_taken_together_are_named(tmp_path, caplog):
    make(tmp_path, *(f"{kind}/{split}/0.png" for kind in ("images", "labels") for split in ("train", "valid")))
    assert len(build_segmentation_dataset("folder", tmp_path)) == 2
    assert "train and valid, and all will be used; to select one, set the options images=images/SPLIT" in caplog.text
    assert len(build_segmentation_dataset("folder", tmp_path, images="images/val", labels="labels/val")) == 1


@pytest.mark.parametrize(
    ("files", "split"),
    [
        ("Training/cat/0 Training/dog/0 dev/cat/1 dev/dog/1", "Training/ and dev/"),
        ("cat/train/0 cat/valid/1 dog/train/0 dog/valid/1", "train/ and valid/ of every class"),
        ("train/cat/0 train/cat/1 train/dog/0 train/dog/1", "0.2 of every class by the files' names"),
        ("train/0 train/1 bus/0 bus/1", "0.2 of every class by the files' names"),
    ],
)
def test_splits_are_no_classes_wherever_they_lie(tmp_path, files, split):
    found = read_dataset(make(tmp_path, *(f"{name}.png" for name in files.split())))
    assert (found.classes, found.split) == (("bus", "train") if "bus" in files else ("cat", "dog"), split)
    assert (len(found.train), len(found.test)) == (2, 2)


def test_splits_without_one_to_train_on_are_named(tmp_path):
    make(tmp_path, "test/cat/0.png", "valid/cat/0.png")
    with pytest.raises(ValueError, match="test and valid"):
        read_dataset(tmp_path)


def test_reading_a_list_can_stop_at_the_first_missing_file(tmp_path):
    (tmp_path / "a.png").touch()
    (tmp_path / "list.txt").write_text("a.png\n# comment\nb.png\nc.png\n")
    assert read_list(tmp_path / "list.txt", until_missing=True) == ([(1, ["a.png"]), (3, ["b.png"])], 1)


def test_written_flow_is_no_clip(tmp_path):
    for name in ("a.mp4", "flow/flow.json", "flow/a.mp4/00000.png", "flow/a.mp4/00001.png"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "flow/flow.json").write_text('{"request": {}}')
    assert [source.paths for source in find_clips(tmp_path, PAIRS).items] == [(tmp_path / "a.mp4",)]


def test_videos_beside_a_flow_record_are_found(tmp_path):
    (tmp_path / "day").mkdir()
    for name in ("a.mp4", "day/flow.json", "day/b.mp4"):
        (tmp_path / name).touch()
    assert [source.name for source in find_clips(tmp_path, CLIPS).items] == ["a.mp4", "day/b.mp4"]
