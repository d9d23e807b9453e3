"""Tests of the flow datasets: layouts, splits, and errors for missing or corrupt files."""

import itertools
import logging
import os
import pickle
import re
from pathlib import Path

import numpy as np
import pytest
from flow_trees import SIZE, make_tree
from PIL import Image
from torchvision import datasets as torchvision_datasets

from midway_hub.media.flow import write_flow
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.flow import (
    FLOW_DATASETS,
    FileForm,
    PairFiles,
    PairList,
    PhotographedFlow,
    WorldFlow,
    build_flow_dataset,
    check_flow_datasets,
)
from midway_hub.training.data.flow import published as things
from midway_hub.training.data.flow.files import read_mask
from midway_hub.training.data.synthetic import TextureSettings, WorldSettings, held_out_seeds, render_pairs

FEW = TextureSettings(tiles=4, tile_size=32)


@pytest.fixture(scope="module")
def trees(tmp_path_factory):
    """Roots of tiny copies of all data sets by family, made when first asked for."""
    made = {}

    def tree(family):
        if family not in made:
            folder = {
                "chairs": "FlyingChairs",
                "things": "FlyingThings3D",
                "sintel": "Sintel",
                "kitti2015": "KittiFlow",
            }
            made[family] = make_tree(family, tmp_path_factory.mktemp(family) / folder.get(family, family))
        return made[family]

    return tree


@pytest.fixture
def pair(tmp_path):
    """A single good pair, whose files a test then spoils."""
    rng = np.random.default_rng(0)
    for name in ("a.png", "b.png"):
        Image.fromarray(rng.integers(0, 256, (*SIZE, 3), dtype=np.uint8)).save(tmp_path / name)
    write_flow(tmp_path / "f.flo", rng.normal(size=(*SIZE, 2)).astype(np.float32))
    return PairList("one", tmp_path, [PairFiles("a.png", "b.png", "f.flo", name="one")])


def names(dataset):
    return [dataset.files(index).name for index in range(len(dataset))]


@pytest.mark.parametrize("name", FLOW_DATASETS)
def test_sample_shapes_and_dtypes(name, trees):
    dataset = build_flow_dataset(name, trees(name.split("/")[0]).root)
    assert dataset.name == name
    assert len(dataset) > 0
    assert dataset.missing() == []
    for index in range(len(dataset)):
        sample, scale = dataset[index], dataset.form.flow_scale
        assert sample.first.dtype == sample.second.dtype == np.uint8
        assert sample.first.shape == sample.second.shape == (*SIZE, 3)
        assert sample.flow.dtype == np.float32
        assert sample.flow.shape == (scale * SIZE[0], scale * SIZE[1], 2)
        assert sample.valid.dtype == bool
        assert sample.valid.shape == sample.flow.shape[:2]
        assert sample.valid.any()
        assert np.isfinite(sample.flow).all()
        assert not sample.flow[~sample.valid].any()
        assert sample.occluded is None or (sample.occluded.shape == SIZE and sample.occluded.dtype == bool)
        assert sample.flow_scale == scale
        assert sample.sparse == dataset.sparse == (name.startswith(("kitti", "hd1k")) or name == "folder/sparse")
    assert len(set(names(dataset))) == len(dataset)


@pytest.mark.parametrize("name", FLOW_DATASETS)
def test_flow_is_read_bit_for_bit(name, trees):
    tree = trees(name.split("/")[0])
    dataset = build_flow_dataset(name, tree.root)
    for index in range(len(dataset)):
        np.testing.assert_array_equal(dataset[index].flow, tree.flows[dataset.files(index).flow])


def same_as_torchvision(ours, theirs):
    """Compare all pairs in order: frames, flow, and where it is known."""
    assert len(ours) == len(theirs) > 0
    for sample, (first, second, flow, *valid) in zip(ours, theirs, strict=True):
        np.testing.assert_array_equal(sample.first, first)
        np.testing.assert_array_equal(sample.second, second)
        known = valid[0] if valid else np.ones(flow.shape[1:], dtype=bool)
        np.testing.assert_array_equal(sample.valid, known)
        np.testing.assert_array_equal(sample.flow[known], flow.transpose(1, 2, 0)[known])


LOOKS = ("clean", "final")


@pytest.mark.parametrize(
    ("name", "options", "theirs", "arguments"),
    [
        *((f"chairs/{split}", {}, "FlyingChairs", {"split": split}) for split in ("train", "val")),
        *(
            (
                f"things/{split}/{look}",
                {"cameras": camera},
                "FlyingThings3D",
                {"split": split, "pass_name": look, "camera": camera},
            )
            for split, look, camera in itertools.product(("train", "test"), LOOKS, ("left", "right"))
        ),
        *((f"sintel/train/{look}", {}, "Sintel", {"pass_name": look}) for look in LOOKS),
        ("kitti2015/train", {}, "KittiFlow", {}),
        ("hd1k/train", {}, "HD1K", {}),
    ],
)
def test_pairs_match_torchvision(name, options, theirs, arguments, trees, monkeypatch):
    listdir = os.listdir
    monkeypatch.setattr(os, "listdir", lambda folder: sorted(listdir(folder)))  # torchvision does not sort Sintel's
    root = trees(name.split("/")[0]).root
    reference = getattr(torchvision_datasets, theirs)(root.parent, **arguments)
    same_as_torchvision(build_flow_dataset(name, root, **options), reference)


def test_real_chairs_match_torchvision(real_data, tmp_path):
    root = tmp_path / "FlyingChairs"
    (root / "data").mkdir(parents=True)
    for folder in ("chairs_0", "chairs_1"):
        for file in (real_data("flow") / folder).glob("0000*"):
            (root / "data" / file.name).symlink_to(file)
    (root / "FlyingChairs_train_val.txt").write_text("1\n1\n")
    ours = build_flow_dataset("chairs/train", root)
    assert [sample.first.shape for sample in ours] == [(384, 512, 3)] * 2
    same_as_torchvision(ours, torchvision_datasets.FlyingChairs(tmp_path))


def test_real_sparse_flow_matches_dense(real_data, tmp_path):
    folder = real_data("flow") / "chairs_0"
    files = PairFiles("00001_img1.ppm", "00001_img2.ppm", "derived_kitti_sparse.png", name="sparse")
    dense = PairList("dense", folder, [files._replace(flow="00001_flow.flo")])[0]
    sparse = PairList("sparse", folder, [files], form=FileForm(sparse=True))[0]
    assert 0.1 < sparse.valid.mean() < 0.3
    np.testing.assert_allclose(sparse.flow[sparse.valid], dense.flow[sparse.valid], atol=0.5 / 64)


def test_chairs_accepts_alternative_split_file(trees, tmp_path):
    make_tree("chairs", tmp_path)
    (tmp_path / "FlyingChairs_train_val.txt").rename(tmp_path / "chairs_split.txt")
    assert names(build_flow_dataset("chairs/val", tmp_path)) == ["00002", "00005"]


def test_chairs_missing_split_file_error(tmp_path):
    make_tree("chairs", tmp_path)
    (tmp_path / "FlyingChairs_train_val.txt").unlink()
    with pytest.raises(FileNotFoundError, match=r"neither FlyingChairs_train_val\.txt nor chairs_split\.txt"):
        build_flow_dataset("chairs/train", tmp_path)


@pytest.mark.parametrize("text", ["1\n2\n", "1\n2\n3\n1\n1\n"])
def test_chairs_invalid_split_file_is_rejected(tmp_path, text):
    make_tree("chairs", tmp_path)
    (tmp_path / "FlyingChairs_train_val.txt").write_text(text)
    with pytest.raises(ValueError, match="pairs 1 to 5"):
        build_flow_dataset("chairs/train", tmp_path)


def test_chairs_split_survives_a_missing_pair(tmp_path):
    make_tree("chairs", tmp_path)
    for file in (tmp_path / "data").glob("00001*"):
        file.unlink()
    assert names(build_flow_dataset("chairs/val", tmp_path)) == ["00002", "00005"]


def test_sintel_splits_partition_the_scenes(trees):
    root = trees("sintel").root
    train, subtrain, subval = (
        set(names(build_flow_dataset(f"sintel/{split}/clean", root))) for split in ("train", "subtrain", "subval")
    )
    assert subtrain | subval == train
    assert not subtrain & subval
    assert {name.split("/")[0] for name in subval} == {"temple_2", "temple_3"}


def test_sintel_occlusion_and_invalid_masks(trees):
    root = trees("sintel").root
    plain = build_flow_dataset("sintel/train/clean", root)[0]
    masked = build_flow_dataset("sintel/train/clean", root, exclude_masked=True)[0]
    marks = {
        kind: np.array(Image.open(root / "training" / kind / "alley_1" / "frame_0001.png")) > 0
        for kind in ("occlusions", "invalid")
    }
    np.testing.assert_array_equal(plain.occluded, marks["occlusions"])
    assert plain.valid.all()
    np.testing.assert_array_equal(masked.valid, ~marks["invalid"])


def test_occlusions_can_be_disabled(trees):
    dataset = build_flow_dataset("sintel/train/clean", trees("sintel").root, occlusions=False)
    assert dataset[0].occluded is None
    assert not any("occlusions" in file for file in dataset.files(0))


def test_kitti_occlusion_comes_from_flow_noc(trees):
    root = trees("kitti2015").root
    sample = build_flow_dataset("kitti2015/train", root)[3]
    noc = torchvision_valid(root / "training/flow_noc/000003_10.png")
    np.testing.assert_array_equal(sample.occluded, sample.valid & ~noc)
    assert sample.occluded.any()


def torchvision_valid(path: Path) -> np.ndarray:
    from torchvision.datasets._optical_flow import _read_16bits_png_with_flow_and_valid_mask

    return _read_16bits_png_with_flow_and_valid_mask(str(path))[1]


def test_kitti_holds_out_last_ten_pairs(trees):
    root = trees("kitti2015").root
    train, subtrain, subval = (
        names(build_flow_dataset(f"kitti2015/{split}", root)) for split in ("train", "subtrain", "subval")
    )
    assert subtrain + subval == train
    assert len(subval) == 10


def test_things_test1024_takes_every_seventh_pair(monkeypatch):
    def pairs(*args: object, **kwargs: object) -> list[PairFiles]:
        """Two directions of 19 sequences of 207 pairs, by direction first."""
        numbered = itertools.product(("future", "past"), range(19), range(207))
        return [PairFiles("", "", "", name=f"{s:02d}/{way}/{n:03d}", sequence=f"{s:02d}") for way, s, n in numbered]

    monkeypatch.setattr(things, "things_pairs", pairs)
    found = [pair.name for pair in things.test1024_pairs(Path(), look="clean")]
    assert len(found) == 1024
    assert found == sorted(pair.name for pair in pairs())[: 7 * 1024 : 7]


def test_things_test_pairs_order(trees):
    found = names(build_flow_dataset("things/test/clean", trees("things").root))
    assert found == sorted(found, key=lambda name: (name.split("/")[3], name))


def test_things_into_past_targets_previous_frame(trees):
    dataset = build_flow_dataset("things/train/final", trees("things").root, directions=["into_past"])
    files = dataset.files(0)
    assert files.first.endswith("A/0000/left/0007.png")
    assert files.second.endswith("A/0000/left/0006.png")
    assert files.flow.endswith("into_past/left/OpticalFlowIntoPast_0007_L.pfm")


def test_things_subset_pairs_stay_within_sequences(trees):
    dataset = build_flow_dataset("things_subset/train/clean", trees("things_subset").root)
    steps = {(int(Path(files.first).stem), int(Path(files.second).stem)) for files in map(dataset.files, range(8))}
    assert steps == {(0, 1), (1, 2), (3, 4), (4, 5), (1, 0), (2, 1), (4, 3), (5, 4)}


def test_things_nan_flow_is_invalid(tmp_path):
    make_tree("things_subset", tmp_path)
    path = tmp_path / "train/flow/left/into_future/0000000.flo"
    values = np.frombuffer(path.read_bytes()[12:], "<f4").copy()
    values[5] = np.nan  # y of the third pixel
    path.write_bytes(path.read_bytes()[:12] + values.tobytes())
    sample = build_flow_dataset("things_subset/train/clean", tmp_path)[0]
    assert np.argwhere(~sample.valid).tolist() == [[0, 2]]


def test_spring_cameras_and_directions(trees):
    dataset = build_flow_dataset("spring/train", trees("spring").root)
    assert len(dataset) == 2 * 2 * 2 * 2
    back = next(dataset.files(i) for i in range(len(dataset)) if "0001/right/BW" in dataset.files(i).name)
    assert back.first.endswith("frame_right_0002.png")
    assert back.second.endswith("frame_right_0001.png")
    assert back.flow == "train/0001/flow_BW_right/flow_BW_right_0002.flo5"
    assert not dataset[0].valid.all()  # NaN in the file


def test_spring_holds_out_scene_0041(trees):
    root = trees("spring").root
    subtrain, subval = (build_flow_dataset(f"spring/{split}", root) for split in ("subtrain", "subval"))
    assert {subtrain[i].sequence for i in range(8)} == {"0001"}
    assert {subval[i].sequence for i in range(8)} == {"0041"}


def test_tartanair_nested_and_flat_layouts(trees):
    dataset = build_flow_dataset("tartanair/train", trees("tartanair").root)
    assert names(dataset) == [f"{place}/{i:06d}" for place in ("ocean/Hard/P001", "office/Easy/P000") for i in (0, 1)]
    assert dataset[0].occluded is None  # there are no masks


def test_tartanair_masks_for_occlusion_and_exclusion(tmp_path):
    tree = make_tree("tartanair", tmp_path)
    marks = [tree.mask(f"ocean/Hard/P001/flow/{i:06d}_{i + 1:06d}_mask.npy") for i in (0, 1)]
    np.testing.assert_array_equal(build_flow_dataset("tartanair/train", tmp_path)[1].occluded, marks[1])
    excluded = build_flow_dataset("tartanair/train", tmp_path, levels="Hard", exclude_masked=True)
    assert len(excluded) == 2
    np.testing.assert_array_equal(excluded[0].valid, ~marks[0])


def test_middlebury_huge_flow_is_invalid(trees):
    tree = trees("middlebury")
    raw = np.frombuffer((tree.root / "other-gt-flow/Venus/flow10.flo").read_bytes()[12:], "<f4").reshape(*SIZE, 2)
    sample = build_flow_dataset("middlebury/train", tree.root)[1]
    np.testing.assert_array_equal(sample.valid, (np.abs(raw) < 1e9).all(axis=2))
    assert not sample.valid.all()


def test_viper_flow_above_512_is_invalid(tmp_path):
    make_tree("viper", tmp_path)
    u = np.zeros(SIZE, dtype=np.float16)
    u[1, 2], u[3, 4] = 513, 512
    np.savez(tmp_path / "train/flow/001/001_00001.npz", u=u, v=np.zeros_like(u))
    sample = build_flow_dataset("viper/train", tmp_path)[0]
    assert np.argwhere(~sample.valid).tolist() == [[1, 2]]
    assert sample.flow.max() == 512


@pytest.mark.parametrize(
    ("family", "name", "gone"),
    [
        ("chairs", "chairs/train", "data/00003_img2.ppm"),
        ("things", "things/train/clean", "frames_cleanpass/TRAIN/C/0001/left/0009.png"),
        ("things", "things/test/final", "optical_flow/TEST/A/0000/into_past/left/OpticalFlowIntoPast_0007_L.pfm"),
        ("sintel", "sintel/train/clean", "training/clean/alley_1/frame_0003.png"),
        ("sintel", "sintel/train/clean", "training/occlusions/alley_1/frame_0002.png"),
        ("kitti2012", "kitti2012/train", "training/flow_noc/000001_10.png"),
        ("hd1k", "hd1k/train", "hd1k_flow_gt/flow_occ/000000_0011.png"),
        ("spring", "spring/train", "train/0001/flow_FW_left/flow_FW_left_0001.flo5"),
        ("tartanair", "tartanair/train", "office/office/Easy/P000/image_left/000000_left.png"),
        ("middlebury", "middlebury/train", "other-data/Venus/frame11.png"),
        ("viper", "viper/val", "val/img/001/001_00002.png"),
        ("things_subset", "things_subset/val/final", "val/image_final/left/0000004.png"),
    ],
)
def test_missing_file_is_reported_and_pair_kept(family, name, gone, tmp_path):
    make_tree(family, tmp_path)
    whole = build_flow_dataset(name, tmp_path)
    (tmp_path / gone).unlink()
    rest = build_flow_dataset(name, tmp_path)
    assert rest.missing() == [str(tmp_path / gone)]
    assert names(rest) == names(whole)


def test_missing_file_check_reads_no_files(tmp_path):
    make_tree("sintel", tmp_path)
    for file in tmp_path.rglob("*.*"):
        file.write_bytes(b"")
    assert build_flow_dataset("sintel/train/clean", tmp_path).missing() == []


def cut(name, end):
    return lambda root: (root / name).write_bytes((root / name).read_bytes()[:end])


def deep_flow(root):
    write_flow(root / "flow.png", np.zeros((*SIZE, 2), dtype=np.float32))
    (root / "flow.png").replace(root / "b.png")


@pytest.mark.parametrize(
    ("spoil", "file", "message"),
    [
        (lambda root: (root / "f.flo").unlink(), "f.flo", "not found"),
        (cut("a.png", 70), "a.png", "a.png"),
        (cut("f.flo", -1), "f.flo", "bytes"),
        (deep_flow, "b.png", "8 bits per channel"),
        (lambda root: Image.fromarray(np.zeros(SIZE, np.uint16)).save(root / "b.png"), "b.png", "8 bits per channel"),
        (lambda root: write_flow(root / "f.flo", np.full((*SIZE, 2), np.nan)), "f.flo", "no valid pixel"),
        (lambda root: Image.new("RGB", (9, 6)).save(root / "b.png"), "b.png", r"6×9 pixels, but .*a\.png has 6×8"),
        (
            lambda root: write_flow(root / "f.flo", np.zeros((12, 16, 2))),
            "f.flo",
            "12×16 pixels, expected 6×8",
        ),
    ],
)
def test_corrupt_files_raise_sample_errors(pair, tmp_path, spoil, file, message):
    spoil(tmp_path)
    with pytest.raises(SampleError, match=message) as caught:
        pair[0]
    assert caught.value.file == str(tmp_path / file)
    assert caught.value.always
    assert file != "f.flo" or str(caught.value).count(file) == 1


def test_8_bit_flow_png_is_rejected(tmp_path, pair):
    Image.new("RGB", SIZE[::-1]).save(tmp_path / "f.png")
    with pytest.raises(SampleError, match=r"f\.png.*(8|16).bit"):
        PairList("one", tmp_path, [PairFiles("a.png", "b.png", "f.png", name="one")])[0]


def test_grey_frames_become_rgb(pair, tmp_path):
    grey = np.arange(48, dtype=np.uint8).reshape(SIZE)
    Image.fromarray(grey).save(tmp_path / "a.png")
    np.testing.assert_array_equal(pair[0].first, np.repeat(grey[..., None], 3, axis=2))


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("sintel/subtrian/clean", {}, "did you mean 'sintel/subtrain/clean'"),
        ("sintel/train", {}, "did you mean 'sintel/train/final' or 'sintel/train/clean'"),
        ("nothing like it", {}, "choose from: chairs/train"),
        ("spring/train", {"camera": "left"}, "'cameras'"),
        ("hd1k/train", {"look": "clean"}, "choose from: occlusions"),
        ("spring/train", {"cameras": ["left", "middle"]}, r"cameras.*left, right.*got left, middle"),
    ],
)
def test_unknown_names_and_options_get_hints(name, options, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        build_flow_dataset(name, tmp_path, **options)


def test_missing_root_is_named(tmp_path):
    with pytest.raises(FileNotFoundError, match="nowhere not found"):
        build_flow_dataset("hd1k/train", tmp_path / "nowhere")


@pytest.mark.parametrize("name", FLOW_DATASETS)
def test_root_without_pairs_lists_its_contents(name, tmp_path):
    (tmp_path / "other").mkdir()
    with pytest.raises(FileNotFoundError, match=r"no pairs found in .*It contains other"):
        build_flow_dataset(name, tmp_path)


def test_parent_folder_error_suggests_the_root(trees):
    root = trees("sintel").root
    with pytest.raises(FileNotFoundError, match=f"{root} contains pairs"):
        build_flow_dataset("sintel/train/clean", root.parent)


def test_datasets_can_be_pickled(trees):
    for family, name in (("kitti2015", "kitti2015/train"), ("spring", "spring/train")):
        dataset = build_flow_dataset(name, trees(family).root)
        copy = pickle.loads(pickle.dumps(dataset))
        np.testing.assert_array_equal(copy[1].flow, dataset[1].flow)


def test_index_out_of_range_is_rejected(pair):
    with pytest.raises(IndexError, match="index 1 "):
        pair[1]


def test_fingerprint_depends_on_the_file_list(trees, tmp_path):
    make_tree("hd1k", tmp_path)
    before = build_flow_dataset("hd1k/train", tmp_path).fingerprint()
    assert before == build_flow_dataset("hd1k/train", trees("hd1k").root).fingerprint()  # wherever it is
    (tmp_path / "hd1k_input/image_2/000000_0012.png").rename(tmp_path / "hd1k_input/image_2/000000_0013.png")
    assert build_flow_dataset("hd1k/train", tmp_path).fingerprint() != before


def test_unexpected_pair_count_warns(trees, caplog):
    with caplog.at_level(logging.WARNING, "midway_hub"):
        (check,) = check_flow_datasets([build_flow_dataset("hd1k/train", trees("hd1k").root)])
    assert check.pairs == 3
    assert check.expected == 1047
    assert re.search(r"hd1k/train.* 3 .* 1047", caplog.text)


def test_world_flow_matches_render_pairs():
    settings, seeds = WorldSettings(size=(32, 48), textures=FEW), held_out_seeds(2)
    dataset, truth = WorldFlow(settings, seeds), render_pairs(settings, seeds)
    for index in (1, 0):
        sample = dataset[index]
        np.testing.assert_array_equal(sample.first.transpose(2, 0, 1), truth.first[index])
        np.testing.assert_array_equal(sample.second.transpose(2, 0, 1), truth.second[index])
        np.testing.assert_allclose(sample.flow.transpose(2, 0, 1), truth.flow[index], rtol=0, atol=1e-3)
        np.testing.assert_array_equal(sample.occluded, truth.occluded[index])
        assert sample.valid.all()
        assert sample.name == f"world {seeds[index]}"
    assert dataset.missing() == []
    assert len(dataset) == 2


def test_world_flow_rejects_empty_seeds():
    with pytest.raises(ValueError, match="at least one seed"):
        WorldFlow(WorldSettings(), [])


def test_world_flow_fingerprint_depends_on_seeds():
    first, second = (WorldFlow(WorldSettings(), held_out_seeds(3, start)).fingerprint() for start in (0, 3))
    assert first != second
    assert first["pairs"] == 3


@pytest.mark.parametrize("shape", [(10**7, 10**7), (2**40,), (5, 3)])
def test_truncated_npy_mask_is_rejected(tmp_path, shape):
    with (tmp_path / "mask.npy").open("wb") as file:
        np.lib.format.write_array_header_1_0(file, {"descr": "|u1", "fortran_order": False, "shape": shape})
        file.write(bytes(7))
    with pytest.raises(ValueError, match="header declares an array"):
        read_mask(tmp_path / "mask.npy")


# Custom datasets


def listed(root, **options):
    dataset = build_flow_dataset("folder", root, **options)
    return [dataset.files(index) for index in range(len(dataset))]


def place(root, *names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(b"")


@pytest.mark.parametrize("form", ["{}", "frame_{}", "frame ({})", "{}_left", "v1.{}"])
def test_folder_pairs_follow_natural_order(tmp_path, form):
    for number in range(12):
        place(tmp_path, f"images/{form.format(number)}.jpg", f"flow/{form.format(number)}.flo")
    pairs = listed(tmp_path)
    assert [(pair.first, pair.second, pair.flow) for pair in pairs] == [
        (f"images/{form.format(n)}.jpg", f"images/{form.format(n + 1)}.jpg", f"flow/{form.format(n)}.flo")
        for n in range(11)
    ]


def test_custom_folder_names_and_nesting(tmp_path):
    place(tmp_path, *(f"rgb/a/b/{number}.png" for number in (1, 2)), "of/a/b/1.png")
    (pair,) = listed(tmp_path, images="rgb", flow="of")
    assert (pair.first, pair.second, pair.flow) == ("rgb/a/b/1.png", "rgb/a/b/2.png", "of/a/b/1.png")
    assert (pair.name, pair.sequence) == ("a/b/1", "a/b")


def test_flow_without_next_frame_is_skipped(tmp_path, caplog):
    for number in (0, 1, 2, 4, 5):
        place(tmp_path, f"images/{number}.png", f"flow/{number}.flo")
    assert [pair.name for pair in listed(tmp_path)] == ["0", "1", "4"]
    assert re.search(r"skipped 2 .*next frame.*2, 5", caplog.text)


def test_flow_without_frame_is_reported_missing(tmp_path):
    place(tmp_path, "images/1.png", "images/2.png", "flow/1.flo", "flow/7.flo")
    dataset = build_flow_dataset("folder", tmp_path)
    assert dataset.missing() == [str(tmp_path / "images/7.png")]


@pytest.mark.parametrize(
    ("names", "message"),
    [
        (["images/000000_10.png", "images/000000_11.png", "images/000001_10.png", "images/000001_11.png"], "2 videos"),
        (["images/1_img1.png", "images/1_img2.png", "images/2_img1.png", "images/2_img2.png"], "2 videos"),
        (["images/1.png", "images/2.png", "images/3.png", "images/cover.png"], "do not match the pattern"),
        (["images/1.png", "images/1.jpg"], "same frame number"),
        (["flow/1.npz", "images/1.png", "images/2.png"], "for the same frame"),
    ],
)
def test_ambiguous_frame_names_are_rejected(tmp_path, names, message):
    place(tmp_path, "flow/1.flo", *names)
    with pytest.raises(ValueError, match=message):
        listed(tmp_path)


@pytest.mark.parametrize("end", ["\n", "\r\n"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_pair_list_takes_precedence_over_folders(tmp_path, end, mark):
    place(tmp_path, "images/1.png", "images/2.png", "flow/1.flo", "#1.png")
    lines = ["# first second flow", "b.png a.png x/1.flo", "", "'two words.png' a.png 2.flo", "c d.png\te.png\t3.flo"]
    (tmp_path / "pairs.txt").write_bytes((mark + end.join([*lines, "#1.png a.png 4.flo", "#", "# don't"])).encode())
    pairs = listed(tmp_path)
    assert [(pair.first, pair.second, pair.flow) for pair in pairs] == [
        ("b.png", "a.png", "x/1.flo"),
        ("two words.png", "a.png", "2.flo"),
        ("c d.png", "e.png", "3.flo"),
        ("#1.png", "a.png", "4.flo"),
    ]
    assert [(pair.name, pair.sequence) for pair in pairs] == [("x/1", "x"), ("2", ""), ("3", ""), ("4", "")]


def test_custom_list_name_and_absolute_paths(tmp_path, pair):
    files = [str(pair.root / name) for name in ("a.png", "b.png", "f.flo")]
    (tmp_path / "lists").mkdir()
    (tmp_path / "lists/val.tsv").write_text("\t".join(files))
    dataset = build_flow_dataset("folder", tmp_path, pairs="lists/val.tsv")
    assert dataset.missing() == []
    np.testing.assert_array_equal(dataset[0].flow, pair[0].flow)


@pytest.mark.parametrize("line", ["a.png b.png", "a.png b.png c.flo d", "a.png 'b.png c.flo", "a.png\tb.png"])
def test_malformed_list_line_is_named(tmp_path, line):
    (tmp_path / "pairs.txt").write_text(f"a.png b.png c.flo\n{line}\n")
    with pytest.raises(ValueError, match=r"pairs.txt, line 2"):
        listed(tmp_path)


def test_folder_without_flow_shows_expected_layout(tmp_path):
    place(tmp_path, "images/1.png")
    with pytest.raises(FileNotFoundError, match=r"no pairs found.*images/\*\*/NAME.png.*flow/\*\*/NAME.flo"):
        listed(tmp_path)


def test_motorcycle_pair_has_consistent_flow():
    pytest.importorskip("skimage")
    data = PhotographedFlow()
    sample = data[0]
    assert len(data) == 1
    assert sample.first.shape == sample.second.shape == (500, 741, 3)
    assert sample.flow.shape == (500, 741, 2)
    assert sample.valid.mean() > 0.9
    # What moves back by the flow looks like the first frame: the other camera sees things farther to the left.
    y, x = np.nonzero(sample.valid)
    there = np.rint(x + sample.flow[y, x, 0]).astype(int)
    inside = there >= 0
    y, x, there = y[inside], x[inside], there[inside]
    moved, still = (np.abs(sample.second[y, at].astype(int) - sample.first[y, x]).mean() for at in (there, x))
    assert moved < 0.4 * still
    with pytest.raises(IndexError, match="out of range"):
        data[1]
