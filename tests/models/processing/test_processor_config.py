"""A checkpoint's own `preprocessor_config.json`: kept by the network, taken by every door, refused where it is odd."""

import copy
import json
import shutil
from dataclasses import replace

import numpy as np
import pytest
import torch
import transformers
from commands import run_cli
from evaluation_sets import InMemory, flow_sample
from PIL import Image
from small_demo import shrink_demo
from tiny_networks import make_minimal_net

from midway_hub import MidwayBackbone, MidwayImageProcessor, MidwayNetwork, registry
from midway_hub.analysis.perturbation import without_gates
from midway_hub.app.clips import VideoClip
from midway_hub.app.demo import run_demo
from midway_hub.app.figures import features, flow_from_heatmaps
from midway_hub.checkpoints.verify import describe_network
from midway_hub.jobs.features import extract_features
from midway_hub.media.inputs import open_clip
from midway_hub.media.video.writer import write_video
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.registry import IMAGENET_MEAN, IMAGENET_STD, bundled_folder, get_entry
from midway_hub.tracking.objects.propagation import propagate_labels
from midway_hub.tracking.objects.protocols import DINO, FrameSize
from midway_hub.tracking.points.backend import track_points
from midway_hub.training.evaluation.dynamics import Matching, Perturbation, StandStill, evaluate_dynamics
from midway_hub.training.evaluation.flow import FeatureMatching, NetworkFlow, flow_probe
from midway_hub.training.evaluation.propagation import network_encoder
from midway_hub.training.evaluation.segmentation import evaluate_segmentation, segmentation_probe

PICO = "midway_pico"
FILE = "preprocessor_config.json"
MEAN, STD = (0.5, 0.4, 0.3), (0.5, 0.25, 0.1)
BLACK = [-mean / std for mean, std in zip(MEAN, STD, strict=True)]
SIZE = (64, 96)


def own(**settings):
    return MidwayImageProcessor(image_mean=MEAN, image_std=STD, **settings)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The bundled checkpoint with a normalisation of its own."""
    path = tmp_path_factory.mktemp("own") / "net"
    shutil.copytree(bundled_folder(get_entry(PICO)), path)
    own().save_pretrained(path)
    return path


@pytest.fixture(scope="module")
def net(folder):
    return MidwayNetwork.from_pretrained(folder)


@pytest.fixture
def tiny_folder(tmp_path):
    """A tiny network's folder without any processor."""
    make_minimal_net().save_pretrained(tmp_path / "tiny")
    (tmp_path / "tiny" / FILE).unlink()
    return tmp_path / "tiny"


# -- where it comes from -----------------------------------------------------------------------------------------------


@pytest.mark.whole
def test_the_network_and_the_processor_of_a_folder_say_the_same(folder, net):
    processor = MidwayImageProcessor.from_pretrained(folder)
    assert (processor.image_mean, processor.image_std) == (MEAN, STD)
    assert net.image_processor.to_dict() == processor.to_dict()
    assert MidwayBackbone.from_pretrained(folder).image_processor.image_mean == MEAN


@pytest.mark.parametrize("name", ["model.safetensors", FILE])
def test_files_of_a_checkpoint_have_the_processor_beside_them(folder, name):
    assert MidwayImageProcessor.from_pretrained(folder / name).image_mean == MEAN


@pytest.mark.whole
def test_a_weight_file_of_any_name_goes_with_the_processor_beside_it(folder, tmp_path):
    for name in ("config.json", FILE):
        shutil.copy(folder / name, tmp_path)
    shutil.copy(folder / "model.safetensors", tmp_path / "best.safetensors")
    found = MidwayNetwork.from_pretrained(tmp_path / "best.safetensors", cache_dir=tmp_path / "cache")
    assert found.image_processor.image_mean == MEAN
    assert MidwayImageProcessor.from_pretrained(tmp_path / "best.safetensors").image_std == STD


@pytest.mark.parametrize(("name", "patch"), [(PICO, 8), ("midway_pico_untrained", 16), ("midway_vits_bdd100k", 16)])
def test_registry_names_are_taken_and_nothing_is_fetched_for_them(monkeypatch, name, patch):
    monkeypatch.setattr("socket.socket.connect", lambda *_: pytest.fail("the network was asked"))
    processor = MidwayImageProcessor.from_pretrained(name, fit="shortest", size=64)
    assert (processor.multiple, processor.image_mean, processor.image_std) == (patch, IMAGENET_MEAN, IMAGENET_STD)
    assert (processor.fit, processor.size) == ("shortest", 64)


def test_a_registered_checkpoint_is_normalised_as_the_registry_says(monkeypatch):
    entry = get_entry("midway_vits_bdd100k")
    other = replace(entry, mean=MEAN, std=STD)
    monkeypatch.setattr("midway_hub.registry.get_entry", lambda name: other)
    assert MidwayImageProcessor.from_pretrained("midway_vits_bdd100k").image_std == STD


def test_an_unknown_name_lists_close_ones_and_a_missing_path_is_no_name(tmp_path):
    with pytest.raises(registry.UnknownModelError, match="Did you mean 'midway_pico_synthetic'"):
        MidwayImageProcessor.from_pretrained("midway_pico_synthetik")
    with pytest.raises(FileNotFoundError, match="no file"):
        MidwayImageProcessor.from_pretrained(tmp_path / "nothing")
    (tmp_path / "empty").mkdir()
    with pytest.raises(FileNotFoundError, match=r"empty.*preprocessor_config.json.*config.json.*nothing"):
        MidwayImageProcessor.from_pretrained(tmp_path / "empty")
    with pytest.raises(ValueError, match="v1"):
        MidwayImageProcessor.from_pretrained(tmp_path / "empty", revision="v1")


def test_without_a_file_it_is_imagenets_normalisation_and_the_networks_patches(tiny_folder):
    for processor in (
        MidwayNetwork.from_pretrained(tiny_folder).image_processor,
        MidwayImageProcessor.from_pretrained(tiny_folder),
    ):
        assert (processor.image_mean, processor.image_std) == (IMAGENET_MEAN, IMAGENET_STD)
        assert (processor.fit, processor.multiple) == ("pad", 16)


@pytest.mark.parametrize(
    ("said", "patch", "multiple"), [(16, 8, 16), (8, 8, 8), (12, 8, 8), (16, 14, 14), (None, 14, 14)]
)
def test_the_multiple_follows_the_patch_size(tmp_path, said, patch, multiple):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "midway", "patch_size": patch}))
    values = {"image_mean": MEAN, "image_std": STD} | ({} if said is None else {"multiple": said})
    (tmp_path / FILE).write_text(json.dumps(values))
    assert MidwayImageProcessor.from_pretrained(tmp_path).multiple == multiple
    assert MidwayImageProcessor.from_pretrained(tmp_path, multiple=5).multiple == 5


def test_another_models_configuration_says_nothing_of_patches(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "vit", "patch_size": 14}))
    own().save_pretrained(tmp_path)
    assert MidwayImageProcessor.from_pretrained(tmp_path).multiple == 16


def test_torch_hub_makes_the_processor_of_a_checkpoint(folder):
    import hubconf

    assert hubconf.midway_processor(str(folder), size=64, fit="shortest").image_mean == MEAN
    assert hubconf.midway_processor(PICO).multiple == 8
    assert hubconf.midway_processor().image_mean == IMAGENET_MEAN


# -- how it stays with the network -------------------------------------------------------------------------------------


@pytest.mark.whole
def test_saving_a_network_keeps_how_its_frames_are_made(net, tmp_path):
    net.save_pretrained(tmp_path / "again")
    assert json.loads((tmp_path / "again" / FILE).read_text())["image_mean"] == list(MEAN)
    assert MidwayNetwork.from_pretrained(tmp_path / "again").image_processor.to_dict() == net.image_processor.to_dict()


def test_a_network_made_in_memory_can_be_told_and_says_the_default_elsewhere(tmp_path):
    net = make_minimal_net(patch_size=8)
    assert (net.image_processor.multiple, net.image_processor.image_mean) == (8, IMAGENET_MEAN)
    net.image_processor = own(multiple=8, fit="contain", size=64)
    net.save_pretrained(tmp_path)
    assert MidwayNetwork.from_pretrained(tmp_path).image_processor.to_dict() == net.image_processor.to_dict()


def test_a_processor_saved_before_a_network_that_knows_of_none_is_left_alone(tmp_path):
    own().save_pretrained(tmp_path)
    make_minimal_net().save_pretrained(tmp_path)
    assert MidwayNetwork.from_pretrained(tmp_path).image_processor.image_mean == MEAN


@pytest.mark.parametrize("made_of", [lambda net: net.with_shared_encoder(), without_gates, copy.deepcopy])
def test_networks_made_of_a_network_take_it_over(made_of):
    net = make_minimal_net()
    net.image_processor = own()
    assert made_of(net).image_processor.image_std == STD


def test_what_a_number_was_measured_with_names_the_normalisation(net):
    described = describe_network(net)
    assert (described["image_mean"], described["image_std"]) == (list(MEAN), list(STD))


# -- every door --------------------------------------------------------------------------------------------------------


@pytest.fixture
def seen(monkeypatch):
    """What black pixels have become where frames enter the encoder."""
    found = []
    tokens = MidwayEncoder.tokens

    def recording(self, images, blocks):
        found.append(images.detach().flatten(0, -4)[:, :, 0, 0].float().cpu())
        return tokens(self, images, blocks)

    monkeypatch.setattr(MidwayEncoder, "tokens", recording)
    return found


def assert_black(found):
    assert found
    torch.testing.assert_close(torch.cat(found), torch.tensor(BLACK).expand(len(torch.cat(found)), 3))


@pytest.fixture(scope="module")
def black(tmp_path_factory):
    """Black frames as two pictures, as a video and as a folder with the first one's objects."""
    place = tmp_path_factory.mktemp("black")
    frame, objects = np.zeros((*SIZE, 3), np.uint8), np.zeros(SIZE, np.uint8)
    objects[:32, :32] = 1
    (place / "frames").mkdir()
    for name in ("a.png", "b.png", "frames/00000.png", "frames/00001.png"):
        Image.fromarray(frame).save(place / name)
    Image.fromarray(objects).save(place / "objects.png")
    write_video(place / "clip.mp4", [frame] * 4, fps=10)
    return place


@pytest.mark.whole
@pytest.mark.matrix(keep=3)
@pytest.mark.parametrize(
    "words",
    [
        "features a.png clip.mp4 -o OUT",
        "features a.png -o OUT --size 48",
        "motion a.png b.png -o OUT",
        "motion clip.mp4 -o OUT --size 48",
        "flow a.png b.png -o OUT.flo",
        "flow clip.mp4 -o OUT.mp4",
        "segment a.png -o OUT.png",
        "segment clip.mp4 -o OUT.mp4 --size 48",
        "perturb a.png b.png --at 20,20 -o OUT.png --draws 2",
        "track clip.mp4 --points 20,20 --draws 2 --size original -o OUT.mp4",
        "propagate frames --mask objects.png --size 64 -o OUT.mp4",
        "propagate clip.mp4 --mask objects.png --size 64 --features backward -o OUT.mp4",
        "pca a.png b.png -o OUT.png",
        "trajectories clip.mp4 -o OUT.png",
    ],
)
def test_every_command_normalises_as_the_checkpoint_says(seen, folder, black, tmp_path, words):
    name, *rest = words.split()
    arguments = [str(black / word) if (black / word).exists() else word for word in rest]
    arguments = [word.replace("OUT", str(tmp_path / "out")) for word in arguments]
    ran = run_cli(name, *arguments, "-m", folder, "--device", "cpu")
    assert ran.exit_code == 0, ran.output
    assert_black(seen)


def black_pair():
    sample = flow_sample(np.zeros((*SIZE, 2)))
    sample.first[:], sample.second[:] = 0, 0
    return sample


@pytest.mark.whole
@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize(
    "look",
    [
        lambda net: NetworkFlow(net)(*[np.zeros((*SIZE, 3), np.uint8)] * 2),
        lambda net: FeatureMatching(net)(*[np.zeros((*SIZE, 3), np.uint8)] * 2),
        lambda net: flow_probe(InMemory([black_pair()]))(net),
        lambda net: evaluate_dynamics(
            InMemory([black_pair()]),
            [Perturbation(net, gates=False, draws=2), Matching(net), StandStill(8)],
            pictures=0,
        ),
        lambda net: evaluate_dynamics(InMemory([black_pair()]), [Matching(net)], short_side=48, pictures=0),
        lambda net: list(
            propagate_labels(
                network_encoder(net, name="own").encode,
                [np.zeros((*SIZE, 3), np.uint8)] * 2,
                np.eye(*SIZE, dtype=np.uint8),
                replace(DINO, size=FrameSize("exact", (60, 90))),
            )
        ),
        lambda net: list(track_points(net, [np.zeros((*SIZE, 3), np.uint8)] * 2, [[9, 9]], draws=2, size=None)),
        lambda net: flow_from_heatmaps(net, open_clip([Image.new("RGB", (SIZE[1], SIZE[0]))] * 2), lambda *step: None),
    ],
)
def test_evaluations_and_the_page_normalise_as_the_checkpoint_says(seen, net, look, monkeypatch):
    monkeypatch.setattr("midway_hub.app.figures.INPUT_SIDE", min(SIZE))  # it makes a heatmap for every patch
    look(net)
    assert_black(seen)


@pytest.mark.whole
def test_the_demo_normalises_as_the_checkpoint_says(seen, folder, black, tmp_path, monkeypatch):
    shrink_demo(monkeypatch)
    run_demo(black / "clip.mp4", out=tmp_path, model=str(folder), frames=2, draws=1)
    assert_black(seen)


def test_segmentation_is_evaluated_as_the_checkpoint_says(seen, net):
    from midway_hub.training.data.segmentation.datasets import LabelledImage

    classes = net.segmentation_head.config.classes
    picture = LabelledImage(np.zeros((*SIZE, 3), np.uint8), np.zeros(SIZE, np.uint8), "black")
    for measure in (evaluate_segmentation, lambda net, data: segmentation_probe(data)(net)):
        measure(net, InMemory([picture], classes=classes))
    assert_black(seen)


def test_the_page_shows_features_as_the_checkpoint_says(seen, net, black):
    features(net, VideoClip(black / "clip.mp4", "clip.mp4"), range(2), 2)
    assert_black(seen)


def test_features_are_those_of_the_checkpoints_own_processor(net, folder, tmp_path):
    picture = Image.effect_noise((70, 50), 60).convert("RGB")
    picture.save(tmp_path / "noise.png")
    extract_features(net, [tmp_path / "noise.png"], tmp_path / "out", format="npz")
    found = np.load(next((tmp_path / "out").glob("*.npz")))["last"][0]
    with torch.no_grad():
        inputs = MidwayImageProcessor.from_pretrained(folder).with_short_side(224)(picture)
        expected = net.encode(inputs["pixel_values"]).last[0].numpy()
    np.testing.assert_allclose(found, expected, atol=1e-4)


@pytest.mark.whole
def test_the_fit_of_a_checkpoint_is_that_of_its_features_unless_a_size_is_asked_for(net, folder, tmp_path):
    path = tmp_path / "net"
    shutil.copytree(folder, path)
    own(fit="resize", size=(32, 40), multiple=8).save_pretrained(path)
    Image.new("RGB", (96, 64)).save(tmp_path / "a.png")
    for options, grid in (([], (4, 5)), (["--size", "48"], (6, 9))):
        out = tmp_path / f"out{len(options)}"
        run_cli("features", tmp_path / "a.png", "-o", out, "--format", "npz", "-m", path, *options)
        assert np.load(next(out.glob("*.npz")))["last"].shape[-2:] == grid


# -- what is odd -------------------------------------------------------------------------------------------------------


@pytest.mark.matrix(keep=3)
@pytest.mark.parametrize(
    ("text", "says"),
    [
        ('{"image_mean": [0.5, 0.5, 0.5], "image_std": [0.5, 0, 0.5]}', r"image_std.*got \(0.5, 0.0"),
        ('{"image_std": [0.5, -1, 0.5]}', r"image_std.*got \(0.5, -1.0"),
        ('{"image_std": [0.5, 1e-30, 0.5]}', r"image_std must be from 0.001 to 1.*got \(0.5, 1e-30"),
        ('{"image_mean": [0.5, 0.5]}', r"image_mean.*got \[0.5, 0.5\]"),
        ('{"image_mean": [0.5, 0.5, 0.5, 0.5]}', "image_mean must be three finite numbers"),
        ('{"image_mean": 0.5}', r"image_mean.*got 0.5"),
        ('{"image_mean": null}', r"image_mean.*got None"),
        ('{"image_mean": [NaN, 0.5, 0.5]}', r"image_mean.*got \[nan"),
        ('{"image_std": [Infinity, 0.5, 0.5]}', r"image_std.*got \[inf"),
        ('{"image_mean": ["0.5", "0.5", "0.5"]}', r"image_mean.*got \['0.5'"),
        ('{"image_mean": "123"}', r"image_mean.*got '123'"),
        ('{"image_std": [true, 1, 1]}', r"image_std.*got \[True"),
        ('{"image_std": [1' + 400 * "0" + ", 1, 1]}", "image_std must be three finite numbers"),
        ('{"image_mean": [123.7, 116.3, 103.5]}', r"image_mean must be from -1 to 1.*by 255.; got \(123.7"),
        ('{"image_std": [58.4, 57.1, 57.4]}', r"image_std must be from 0.001 to 1.*by 255.; got \(58.4"),
        ('{"multiple": 0}', r"multiple.*got 0"),
        ('{"fit": "squeeze"}', r"fit.*pad.*got 'squeeze'"),
        ('{"image_men": [0.5, 0.5, 0.5]}', "no argument 'image_men'; did you mean image_mean"),
        (
            '{"image_processor_type": "ViTImageProcessor", "image_mean": [0.5]}',
            r"is 'ViTImageProcessor', expected 'Midway",
        ),
        ('{"image_mean": [0.5, 0.5, 0.5]', "is damaged: line 1, column 31"),
        ("[0.5, 0.5, 0.5]", "a list instead of a mapping"),
    ],
)
def test_what_is_no_normalisation_is_refused_by_file_key_and_value(tiny_folder, text, says):
    (tiny_folder / FILE).write_text(text)
    for load in (MidwayImageProcessor.from_pretrained, MidwayNetwork.from_pretrained):
        with pytest.raises(ValueError, match=says) as caught:
            load(tiny_folder)
        assert str(tiny_folder / FILE) in str(caught.value)


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("ViTImageProcessor", {}),
        ("ViTImageProcessor", {"do_normalize": False, "image_mean": [0.5] * 3, "image_std": [0.5] * 3}),
        ("ViTImageProcessor", {"do_normalize": False, "rescale_factor": 1 / 127.5}),
        ("ViTImageProcessor", {"do_rescale": False, "image_mean": [123.675, 116.28, 103.53], "image_std": [58.4] * 3}),
        ("ViTImageProcessor", {"do_rescale": False, "do_normalize": False}),
        ("EfficientNetImageProcessor", {"rescale_factor": 1 / 127.5, "rescale_offset": True, "image_std": [1.0] * 3}),
    ],
)
def test_a_file_of_another_library_is_refused_with_the_processor_that_gives_the_same_numbers(
    tiny_folder, kind, settings
):
    theirs = getattr(transformers, kind)(do_resize=False, do_center_crop=False, **settings)
    (tiny_folder / FILE).unlink(missing_ok=True)
    theirs.save_pretrained(tiny_folder)
    with pytest.raises(
        ValueError, match=f"image_processor_type is '{kind}.*, expected 'MidwayImageProcessor'"
    ) as caught:
        MidwayImageProcessor.from_pretrained(tiny_folder)
    ours = eval(str(caught.value).split("save it again with ")[1].removesuffix(".save_pretrained(FOLDER)"))
    frame = np.random.default_rng(0).integers(0, 256, (32, 32, 3), dtype=np.uint8)
    torch.testing.assert_close(ours(frame)["pixel_values"], theirs(frame, return_tensors="pt")["pixel_values"].float())


def test_a_file_that_names_no_library_and_has_steps_of_another_gets_the_same_advice(tiny_folder):
    (tiny_folder / FILE).write_text('{"do_normalize": false, "do_rescale": true, "image_mean": [0.5, 0.5, 0.5]}')
    with pytest.raises(ValueError, match=r"image_mean=\(0\.0, 0\.0, 0\.0\), image_std=\(1\.0, 1\.0, 1\.0\)"):
        MidwayImageProcessor.from_pretrained(tiny_folder)


def test_a_command_says_so_in_a_sentence(tiny_folder, tmp_path):
    (tiny_folder / FILE).write_text('{"image_std": [0, 0, 0]}')
    Image.new("RGB", (32, 32)).save(tmp_path / "a.png")
    ran = run_cli("features", tmp_path / "a.png", "-o", tmp_path / "o", "-m", tiny_folder)
    assert ran.exit_code == 1
    words = " ".join(ran.output.split())
    assert "image_std must be positive, got (0.0, 0.0, 0.0)" in words
    assert "MidwayImageProcessor(image_mean=..., image_std=...)" in words
    assert "Traceback" not in words


def test_a_processor_for_another_size_normalises_alike():
    at = own(resample="bilinear", multiple=8, fit="crop", size=32).with_short_side(24)
    assert (at.image_mean, at.image_std, at.resample, at.multiple) == (MEAN, STD, "bilinear", 8)
    assert (at.fit, at.size) == ("patches", 24)
    assert at.with_short_side(24, pad=True).fit == "shortest"
    native = at.with_short_side(None, multiple=1, pad=True)
    assert (native.fit, native.size, native.multiple) == ("pad", None, 1)
    with pytest.raises(ValueError, match=r"short side.*got 0"):
        at.with_short_side(0)
