"""Flow of a clip in one pass: frames read and encoded once, colours that follow the motion, and what is in reach."""

import json
from itertools import pairwise

import numpy as np
import pytest
import torch
from commands import run_cli
from network_commands import command_on
from PIL import Image
from tiny_networks import make_minimal_net
from video_clips import HEIGHT, WIDTH, numbered_frame, write_clip

import midway_hub as mh
from midway_hub import MidwayNetwork
from midway_hub.inference.flow.drawing import ColourScale, FlowStyle, moving_length, step_above
from midway_hub.inference.flow.function import FlowOptions, estimate_flow, flow_size, max_displacement
from midway_hub.media.samples import sample_clip
from midway_hub.media.video import open_video
from midway_hub.media.video.pyav_reader import PyAVReader
from midway_hub.models.processing import MidwayImageProcessor

HEAD = {"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 4}


@pytest.fixture(scope="module")
def net():
    return make_minimal_net(target_network="shared", flow_head=HEAD)


@pytest.fixture(scope="module")
def pico():
    return MidwayNetwork.from_pretrained("midway_pico")


@pytest.fixture(scope="module")
def clip(tmp_path_factory):
    return write_clip(tmp_path_factory.mktemp("clip") / "clip.mp4", frames=7, rate=12)


def numbered(count):
    return [numbered_frame(number) for number in range(count)]


# -- one pass ------------------------------------------------------------------------------------------------------


@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize("target_network", ["shared", "ema"])
@pytest.mark.parametrize("options", [{}, {"size": 48}, {"size": "original"}, {"tile": (32, 32), "size": 64}])
def test_flow_of_a_clip_is_the_flow_of_its_pairs(target_network, options):
    net, frames = make_minimal_net(target_network=target_network, flow_head=HEAD), numbered(4)
    found = list(estimate_flow(net, iter(frames), FlowOptions(**options)))
    assert len(found) == 3
    for estimate, pair in zip(found, pairwise(frames), strict=True):
        np.testing.assert_allclose(estimate.flow, mh.flow(*pair, model=net, **options).flow, atol=2e-3, rtol=1e-4)
        assert estimate.flow.shape == (HEIGHT, WIDTH, 2)


@pytest.mark.whole
def test_a_video_is_read_once_and_every_frame_encoded_once(tmp_path, net, clip, monkeypatch):
    read, encoded = [], []
    decode, encode = PyAVReader._read, net.student.tokens
    monkeypatch.setattr(PyAVReader, "_read", lambda self, indices: (read.extend(indices), decode(self, indices))[1])
    monkeypatch.setattr(
        net.student, "tokens", lambda images, layers: (encoded.extend(images), encode(images, layers))[1]
    )
    _, facts, _ = command_on(net, monkeypatch, "flow")(clip, "-o", tmp_path / "out.mp4", "--reader", "pyav")
    assert facts["pairs"] == 6
    assert read == list(range(7))
    assert len(encoded) == 7


def test_flow_comes_as_the_frames_do(net):
    asked = []

    def coming():
        for number in range(5):
            asked.append(number)
            yield numbered_frame(number)

    found = estimate_flow(net, coming())
    next(found)
    assert len(asked) == 2
    next(found)
    assert len(asked) == 3


@pytest.mark.parametrize("sizes", [[(64, 96), (64, 96), (96, 64)], [(64, 96), (32, 48)], [(50, 50), (50, 51)]])
def test_frames_of_changing_size_are_named(net, sizes):
    frames = [np.zeros((*size, 3), np.uint8) for size in sizes]
    last = len(sizes) - 1
    with pytest.raises(ValueError, match=rf"must be of one size .*frame {last} is {sizes[-1][0]}×{sizes[-1][1]}"):
        list(estimate_flow(net, frames, FlowOptions(size="original")))


@pytest.mark.parametrize("count", [0, 1])
def test_fewer_than_two_frames_have_no_flow(net, count):
    assert list(estimate_flow(net, numbered(count))) == []


# -- the scale of the colours --------------------------------------------------------------------------------------


def field(length):
    return np.full((20, 30, 2), (length, 0), np.float32)


def scales(lengths, **options):
    scale = ColourScale(**options)
    return [scale.of(field(length)) for length in lengths], scale


@pytest.mark.parametrize(
    ("length", "step"),
    [(0, 1), (0.2, 1), (1, 1), (1.01, 1.5), (2, 2), (4, 5), (9.9, 10), (10, 10), (11, 15), (480, 500)],
)
def test_the_scale_is_a_round_number_above_the_motion(length, step):
    assert step_above(length) == pytest.approx(step)


def test_a_motion_that_grows_is_never_saturated_for_more_than_the_pairs_that_a_cut_may_take():
    lengths = [0.5 * 1.15**number for number in range(40)]
    found, scale = scales(lengths)
    assert found == sorted(found)
    for number, (length, largest) in enumerate(zip(lengths, found, strict=True)):
        assert largest >= lengths[max(0, number - 2)]
        assert largest >= 0.75 * length
        assert largest <= max(1, 1.7 * length)
    assert list(scale.steps.values()) == [1, 1.5, 2, 3, 5, 7, 10, 15, 20, 30, 50, 70, 100, 150][: len(scale.steps)]


def test_a_single_pair_across_a_cut_does_not_count():
    assert scales([2, 2, 2, 400, 2, 2])[0] == [2] * 6


def test_the_scale_is_held_where_motion_gets_less():
    assert scales([9, 9, 9, 1, 1, 1, 1])[0] == [10] * 7


def test_a_few_wild_pixels_do_not_count():
    flow = field(3)
    flow[0, :5] = 1e6
    assert ColourScale().of(flow) == 3


def test_where_little_moves_the_colours_are_full_at_what_does():
    flow = field(0.1)
    flow[:10, :10] = (6, 0)
    assert moving_length(flow) == pytest.approx(5.5, abs=0.3)


def test_unreliable_pairs_do_not_set_the_scale():
    scale = ColourScale()
    pairs = [(90, False), (2, True), (400, False), (400, False), (400, False), (2, True)]
    assert [scale.of(field(length), reliable=reliable) for length, reliable in pairs] == [100, 2, 2, 2, 2, 2]


def test_a_clip_without_a_reliable_pair_is_not_saturated():
    scale = ColourScale()
    assert [scale.of(field(length), reliable=False) for length in (9, 9, 4)] == [10, 10, 10]
    assert scale.facts() == {"colours_full_at": 10}


def test_a_fixed_scale_stays_what_it_is():
    found, scale = scales([1, 50, 900], fixed=8.0)
    assert found == [8.0] * 3
    assert scale.steps == {0: 8.0}


def test_a_video_whose_motion_grows_says_from_where_on_its_colours_stand_for_what(tmp_path, net, clip, monkeypatch):
    lengths = iter([0.5, 0.5, 30, 30, 30, 30])
    monkeypatch.setattr("midway_hub.inference.flow.drawing.moving_length", lambda flow: next(lengths))
    monkeypatch.setattr(
        "midway_hub.inference.flow.function.unreliable_pairs", lambda *pairs: torch.zeros(len(pairs[0])).bool()
    )
    _, facts, _ = command_on(net, monkeypatch, "flow")(clip, "-o", tmp_path / "out.mp4")
    assert facts["colours_full_at"] == 30
    assert facts["colours_grew"] == {"from pair 0": 1.0, "from pair 3": 20.0, "from pair 4": 30.0}


def test_the_scale_may_be_fixed(tmp_path, clip):
    ran = run_cli("flow", clip, "-o", tmp_path / "out.mp4", "--max-flow", "7", "--json")
    facts = json.loads(ran.stdout)
    assert facts["colours_full_at"] == 7
    assert "colours_grew" not in facts


# -- what is written -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["out.mp4", "out.webm", "out.gif"])
def test_the_frame_stands_beside_its_flow(tmp_path, net, clip, name, monkeypatch):
    _, facts, _ = command_on(net, monkeypatch, "flow")(clip, "-o", tmp_path / name)
    assert facts["pairs"] == 6
    if name.endswith(".gif"):
        with Image.open(tmp_path / name) as picture:
            seen = np.asarray(picture.convert("RGB"))[None]
    else:
        with open_video(tmp_path / name) as video:
            seen = video.get_frames(range(6))
    assert seen.shape[1:] == (HEIGHT, 2 * WIDTH, 3)
    for number, picture in enumerate(seen):
        assert np.abs(picture[:, :WIDTH].astype(int) - numbered_frame(number)).mean() < 12


def test_a_picture_of_a_pair_may_have_its_frame_beside_it(tmp_path, net, monkeypatch):
    for number in (0, 1):
        Image.fromarray(numbered_frame(number)).save(tmp_path / f"{number}.png")
    pair = [tmp_path / "0.png", tmp_path / "1.png"]
    command_on(net, monkeypatch, "flow")(*pair, "-o", tmp_path / "out.png", "--side-by-side")
    with Image.open(tmp_path / "out.png") as picture:
        assert picture.size == (2 * WIDTH, HEIGHT)
        assert np.array_equal(np.asarray(picture)[:, :WIDTH], numbered_frame(0))


def test_the_legend_stands_to_the_right_of_the_flow_and_hides_nothing():
    flow, frame = np.random.default_rng(0).normal(0, 3, (240, 320, 2)), np.zeros((240, 320, 3), np.uint8)
    alone, explained = (np.asarray(FlowStyle(legend=legend).picture(flow, 5, frame)) for legend in (False, True))
    assert alone.shape == (240, 320, 3)
    assert explained.shape == (240, 320 + 72, 3)
    assert np.array_equal(explained[:, :320], alone)


def test_pictures_that_no_player_shows_are_reduced():
    look, flow = FlowStyle(beside=True, legend=False), np.zeros((300, 2000, 2), np.float32)
    assert look.picture(flow, 1, np.zeros((300, 2000, 3), np.uint8)).size == (2000, 150)


# -- one default size, and what is in reach ------------------------------------------------------------------------


@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize(
    ("head", "frame", "options", "size"),
    [
        ({"tile": [64, 64], "tiled": True}, (720, 1280), {}, 128),
        ({"tile": [64, 64], "tiled": True}, (1280, 720), {}, 128),
        ({"tile": [64, 64], "tiled": True}, (100, 300), {}, 100),
        ({"tile": [320, 384], "tiled": True}, (720, 1280), {}, 384),
        ({"tile": [320, 384]}, (720, 1280), {}, 384),
        ({"tile": [64, 64]}, (720, 1280), {"tile": (96, 128)}, 192),
        ({"tile": [64, 64], "tiled": True}, (720, 1280), {"size": "original"}, 720),
        ({"tile": [64, 64], "tiled": True}, (720, 1280), {"size": 300}, 300),
    ],
)
def test_frames_are_seen_at_the_size_that_suits_the_head(head, frame, options, size):
    assert flow_size(make_minimal_net(flow_head=HEAD | head), frame, **options) == size


@pytest.mark.whole
def test_the_command_and_the_function_give_one_flow_of_a_pair(tmp_path):
    frames = [frame.resize((256, 144)) for frame in sample_frames(213, 215)]
    for number, frame in enumerate(frames):
        frame.save(tmp_path / f"{number}.png")
    pair = [str(tmp_path / f"{number}.png") for number in (0, 1)]
    assert run_cli("flow", *pair, "-o", tmp_path / "out.npy", "--json").exit_code == 0
    np.testing.assert_allclose(mh.flow(*frames).flow, np.load(tmp_path / "out.npy"), atol=1e-3)


def sample_frames(*numbers):
    with open_video(sample_clip()) as video:
        return [Image.fromarray(frame) for frame in video.get_frames(numbers)]


def shifted(pixels, short_side=320):
    """A frame of the sample clip, resized, and what a camera sees that has turned by some pixels."""
    (frame,) = sample_frames(220)
    frame = frame.resize((round(frame.width * short_side / frame.height), short_side))
    width, height = frame.size
    return [frame.crop((pixels, 0, width, height)), frame.crop((0, 0, width - pixels, height))]


@pytest.fixture(scope="module")
def lost():
    """A head of windows of 64 pixels that says of everything that it moves by 10 pixels to the right."""
    net = make_minimal_net(target_network="shared", flow_head={**HEAD, "tile": [64, 64], "tiled": True})
    project = net.flow_head.dpt.output.project
    with torch.no_grad():
        project.weight.zero_()
        project.bias.copy_(torch.tensor([10.0, 0.0, 0.0]))
    return net


@pytest.mark.whole
@pytest.mark.parametrize("pixels", [12, 24, 40])
def test_motion_within_reach_is_told_at_the_frames_own_size(pico, pixels):
    (estimate,) = estimate_flow(pico, shifted(pixels))
    assert estimate.reach == max_displacement(pico) > 2 * pixels
    assert not estimate.out_of_reach
    assert np.median(np.hypot(estimate.flow[..., 0] - pixels, estimate.flow[..., 1])) < 0.5


@pytest.mark.whole
def test_motion_beyond_reach_is_noted(lost):
    assert max_displacement(lost) == 8
    (estimate,) = estimate_flow(lost, shifted(60))
    assert estimate.reach == 8 * 320 / 128  # two windows of 64 to the short side
    assert np.allclose(estimate.flow, [25, 0], atol=0.1)
    assert estimate.out_of_reach


@pytest.mark.whole
def test_a_smaller_size_reaches_further(lost, pico):
    near, far = (next(estimate_flow(lost, shifted(60), FlowOptions(size=size))) for size in (128, 64))
    assert far.reach == 2 * near.reach
    assert next(estimate_flow(pico, shifted(60), FlowOptions(size="half"))).reach == pytest.approx(
        2 * max_displacement(pico), rel=0.02
    )


@pytest.mark.whole
def test_noise_over_frames_that_stand_still_is_in_reach(pico):
    frame = np.asarray(shifted(1)[0])
    noisy = np.clip(frame + np.random.default_rng(0).normal(0, 4, frame.shape), 0, 255).astype(np.uint8)
    (estimate,) = estimate_flow(pico, [frame, noisy])
    assert not estimate.out_of_reach


@pytest.mark.whole
def test_the_note_is_a_field_of_json_and_a_line_of_stderr(tmp_path, lost, pico, monkeypatch):
    monkeypatch.setattr("midway_hub.cli.options.load_network", lambda model, **options: lost)
    for number, frame in enumerate(shifted(60)):
        frame.save(tmp_path / f"{number}.png")
    command = ["flow", tmp_path / "0.png", tmp_path / "1.png", "-m", "patched", "-o", tmp_path / "out.flo"]
    facts = json.loads(run_cli(*command, "--json").stdout)
    assert facts["reach"] == 20.0
    assert facts["note"].startswith("motion was probably too large in this pair")
    ran = run_cli(*command)
    assert "note: motion was probably too large" in ran.stderr
    assert "too large" not in ran.stdout
    monkeypatch.setattr("midway_hub.cli.options.load_network", lambda model, **options: pico)
    near = [*command[:-1], str(tmp_path / "near.flo"), "--json"]
    assert "note" not in json.loads(run_cli(*near).stdout)


@pytest.mark.whole
def test_the_default_of_a_correlation_head_is_the_frames_own_size(pico):
    pair = shifted(24)
    inputs = MidwayImageProcessor(fit="shortest", size=320, multiple=1)(pair)
    with torch.no_grad():
        flow = pico.flow(*inputs["pixel_values"].split(1)).flow.expand(2, -1, -1, -1)
    expected = pico.image_processor.undo_flow(flow, inputs.geometry)[0].movedim(0, -1).numpy()
    np.testing.assert_allclose(mh.flow(*pair, model=pico).flow, expected, atol=1e-3)


@pytest.mark.whole
def test_the_default_is_that_of_a_processor_of_that_size(lost):
    pair = shifted(24)
    processor = MidwayImageProcessor(fit="shortest", size=128, multiple=1)
    inputs = processor(pair)
    with torch.no_grad():
        flow = lost.flow(*inputs["pixel_values"].split(1)).flow.expand(2, -1, -1, -1)
    expected = processor.undo_flow(flow, inputs.geometry)[0].movedim(0, -1).numpy()
    np.testing.assert_allclose(mh.flow(*pair, model=lost).flow, expected, atol=1e-3)


@pytest.mark.parametrize("pairs", [slice(None), 0])
def test_occlusion_mask_never_replaces_an_input(net, tmp_path, pairs):
    images = [tmp_path / name for name in ("a.png", "a_occluded.png", "b.png")]
    for number, image in enumerate(images):
        Image.fromarray(numbered_frame(number)).save(image)
    before = {image: image.read_bytes() for image in images}

    result = mh.flow(images, model=net, bidirectional=True, size=32, progress=False)
    with pytest.raises(ValueError, match=r"a_occluded\.png"):
        result[pairs].save(f"{tmp_path}/")
    assert {file: file.read_bytes() for file in tmp_path.iterdir()} == before
