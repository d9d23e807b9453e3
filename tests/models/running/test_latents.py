"""Rollouts, and the forms in which `predict` and `rollout` take motion latents."""

import re
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest
import torch
import torch.nn.functional as F
from commands import run_cli
from PIL import Image
from tiny_networks import WARPING, make_tiny_net
from torch.testing import assert_close
from video_clips import write_clip

import midway_hub as mh
from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.jobs.features import extract_motion
from midway_hub.models.heads.base import build_head

CLIPS = torch.randn(2, 4, 3, 32, 48, generator=torch.Generator().manual_seed(0))
FRAME = CLIPS[:1, 0]
HEAD = {"classes": ("a", "b"), "palette": ((1, 1, 1), (2, 2, 2))}


def make_net(kind):
    if kind == "warping":
        torch.manual_seed(0)
        return MidwayNetwork(MidwayConfig(**WARPING | {"levels": (1, 0)}, segmentation_head=HEAD)).eval()
    return make_tiny_net(**({"projection_dim": 12, "position_dim": 4} if kind == "projected" else {}))


@pytest.fixture(scope="module", params=["attention", "projected", "warping"])
def net(request):
    return make_net(request.param).requires_grad_(False)


@pytest.fixture(scope="module")
def warping():
    return make_net("warping").requires_grad_(False)


def shifts(net, *steps):
    """Return latents (S, M, 4) that move everything by some patches in x and y, with the narrowest spread."""
    return torch.tensor([[x, y, 5.0, -5.0] for x, y in steps])[:, None].expand(-1, net.config.num_motion_tokens, -1)


@pytest.mark.whole
def test_shapes_follow_the_latents(net):
    future = net.rollout(CLIPS[:, 0], net(CLIPS).motion)
    single = net.infer_motion(CLIPS[:, 0], CLIPS[:, 1])
    assert (future.levels, future.grid) == (single.levels, single.grid)
    assert [each.shape for each in future.predicted] == [(2, 3, *each.shape[1:]) for each in single.predicted]
    assert net.rollout(CLIPS[:, 0], single).predicted[0].shape[:2] == (2, 1)
    if net.config.has_warp_dynamics:
        assert future.last.shape == net.encode(CLIPS[:, 1:]).last.shape
    else:
        assert (future.last, future.coverage) == (None, None)


@pytest.mark.whole
def test_one_frame_serves_all_sequences(net):
    latents = net(CLIPS).motion.latents
    together = net.rollout(FRAME, latents)
    assert_close(together.predicted, net.rollout(FRAME.expand(2, -1, -1, -1), latents).predicted)
    alone = net.rollout(net.encode_frame(FRAME), tuple(each[1] for each in latents))
    assert_close([each[1:] for each in together.predicted], [*alone.predicted])
    first = tuple(each[:, 0] for each in latents)
    assert_close(net.predict(FRAME, first), net.predict(FRAME.expand(2, -1, -1, -1), first))


def test_gradients_reach_earlier_steps_only(net):
    latents = net(CLIPS[:1]).motion.latents[-1].requires_grad_()
    net.rollout(FRAME, latents).predicted[-1][0, 1, 1:, 0].sum().backward()
    assert latents.grad.isfinite().all()
    assert (latents.grad[0].abs().sum((1, 2)) > 0).tolist() == [True, True, False]


@pytest.mark.parametrize("kind", ["attention", "projected"])
def test_predictions_are_fed_back(kind):
    net = make_net(kind)
    motion = net(CLIPS).motion
    future = net.rollout(CLIPS[:, 0], motion)
    assert_close([each[:, 0] for each in future.predicted], [*net.predict(CLIPS[:, 0], motion.pair(0))])
    assert not torch.allclose(future.predicted[-1][:, 1], net.predict(CLIPS[:, 0], motion.pair(1))[-1], atol=1e-3)

    finest = net.rollout(CLIPS[:, 0], motion.latents[-1])
    assert finest.levels == motion.levels[-1:]
    assert_close(finest.predicted[0][:, 0], future.predicted[-1][:, 0])


def test_displacements_add_up(warping):
    stepwise = warping.rollout(FRAME, shifts(warping, (1, 0), (1, 1), (-2, -1))).last[0]
    assert_close(stepwise[1], warping.rollout(FRAME, shifts(warping, (2, 1))).last[0, 0], atol=1e-4, rtol=0)
    assert F.cosine_similarity(stepwise[2], warping.encode(FRAME).last[0], dim=0).min() > 0.99


def test_content_moves_by_the_displacement(warping):
    contents = warping.dynamics.contents(warping.dynamics_tokens(FRAME, "student"), (4, 6))[2].mT.unflatten(2, (4, 6))
    moved = warping.rollout(FRAME, shifts(warping, (2, 1))).last[:, 0] - (warping.encode(FRAME).last - contents)
    assert F.cosine_similarity(moved[..., 1:, 2:], contents[..., :-1, :-2]).min() > 0.99


def test_coverage_marks_what_comes_into_view(warping):
    coverage = warping.rollout(FRAME, shifts(warping, (0, 0), (1, 0), (1, 1))).coverage[0]
    expected = torch.ones(3, 4, 6)
    expected[1, :, :1] = expected[2, :, :2] = expected[2, :1] = 0
    assert_close(coverage, expected, atol=0.01, rtol=0)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_everything_may_leave_the_frame(dtype):
    net = make_net("warping").to(dtype)
    last = net.rollout(FRAME, shifts(net, (500, 0), (500, 0))).last
    assert last.dtype == dtype
    assert last.isfinite().all()


def test_rollout_is_segmented_as_its_features(warping):
    future = warping.rollout(FRAME, shifts(warping, (0, 0), (1, 0))[None].expand(3, -1, -1, -1))
    output = warping.segment(future)
    assert (output.labels.shape, output.classes) == ((3, 2, 32, 48), ("a", "b"))
    expected = F.interpolate(warping.segmentation_head([future.last[2]]), (32, 48), mode="bilinear")
    assert_close(output.logits[2], expected)
    assert warping.segment(future, classes=["b"]).classes == ("b", "other")


def test_segmenting_needs_the_last_block():
    net = make_net("attention")
    net.set_head(build_head("segmentation", HEAD, net.config.feature_info))
    with pytest.raises(ValueError, match="last"):
        net.segment(net.rollout(FRAME, net(CLIPS).motion))


FORMS = {
    "array": lambda rows: rows.numpy().astype(np.float64),
    "flat": lambda rows: rows.flatten(1),
    "column": lambda rows: pa.chunked_array([pa.array(rows.flatten(1).tolist())]),
    "column of lists": lambda rows: rows.flatten(1).tolist(),
    "pandas column": lambda rows: pa.table({"latents": rows.tolist()}).column(0).to_numpy(),
    "flat tensors": lambda rows: [*rows.flatten(1)],
    "batch": lambda rows: rows[None],
}


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("form", FORMS)
def test_plain_forms_give_the_same(net, form):
    motion = net(CLIPS[:1]).motion
    expected = net.rollout(FRAME, motion).predicted
    levels = [FORMS[form](each[0]) for each in motion.latents]
    assert_close(net.rollout(FRAME, tuple(levels)).predicted, expected)
    assert_close(net.rollout(FRAME, dict(sorted(zip(motion.levels, levels, strict=True)))).predicted, expected)
    assert_close(net.rollout(FRAME, levels[-1]).predicted[-1][:, 0], expected[-1][:, 0])


@pytest.mark.whole
@pytest.mark.filterwarnings("ignore:.*synthetic")
def test_stored_latents_can_be_applied(tmp_path):
    net = MidwayNetwork.from_pretrained("midway_pico")
    write_clip(tmp_path / "clip.mp4", 3)
    with mh.open_video(tmp_path / "clip.mp4") as video:
        clip = net.image_processor.with_short_side(32)(clips=video.get_frames(range(3)))["pixel_values"]
    motion = net(clip).motion
    options = {"model": net, "size": 32, "progress": False}
    mh.motion(tmp_path / "clip.mp4", **options).save(tmp_path / "latents.npz")
    assert (
        run_cli("motion", tmp_path / "clip.mp4", "-m", "midway_pico", "--size", "32", "-o", tmp_path / "out").exit_code
        == 0
    )

    for latents in (
        mh.load_result(tmp_path / "latents.npz"),
        mh.features(tmp_path / "clip.mp4", motion=True, **options).latents,
    ):
        assert_close(net.predict(clip[:, 1], latents[1])[-1], motion.predicted[-1][:, 1], atol=1e-3, rtol=0)
    future = net.rollout(clip[:, 0], mh.load_motion(tmp_path / "out").latents)
    assert_close(future.predicted, net.rollout(clip[:, 0], motion).predicted, atol=1e-3, rtol=0)


ROWS = torch.zeros(2, 10, 24)


@pytest.mark.parametrize(
    ("latents", "message"),
    [
        (torch.zeros(2, 24, 10), r"10, 24\).*\(2, 24, 10\)"),
        (torch.zeros(0, 10, 24), r"\(0, 10, 24\)"),
        (torch.zeros(1, 1, 1, 10, 24), r"\(1, 1, 1, 10, 24\)"),
        ((ROWS, ROWS, ROWS[:1]), r"\(1, 10, 24\)"),
        ((ROWS, ROWS), r"\(2, 1, 0\)"),
        ({2: ROWS, 0: ROWS}, r"\(2, 1, 0\).*\(2, 0\)"),
        ({2: ROWS}, r"\(2, 1, 0\)"),
        ([ROWS[0]] * 3, "tuple"),
        (ROWS + torch.nan, "finite"),
        (np.full((2, 240), np.inf), "finite"),
    ],
)
@pytest.mark.parametrize("method", ["predict", "rollout"])
def test_wrong_latents_are_refused(method, latents, message):
    with pytest.raises(ValueError, match=message):
        getattr(make_net("attention"), method)(FRAME, latents)


@pytest.mark.parametrize(("latents", "message"), [(ROWS, "None"), (torch.zeros(3, 1, 10, 24), "2 frames.* 3")])
def test_latents_must_fit_the_frames(latents, message):
    with pytest.raises(ValueError, match=message):
        make_net("attention").rollout(CLIPS[:, 0], latents)


def test_list_of_sequences():
    net = make_net("attention")
    sequences = torch.randn(3, 2, 10, 24)
    assert_close(net.rollout(FRAME, [*sequences[:2]]).predicted, net.rollout(FRAME, sequences[:2]).predicted)
    with pytest.raises(ValueError, match="tuple"):  # as many as there are levels
        net.rollout(FRAME, [*sequences])


def test_one_motion_token():
    net = make_tiny_net(num_motion_tokens=1).eval()
    motion = net.infer_motion(CLIPS[:, 0], CLIPS[:, 1])
    assert_close(net.predict(CLIPS[:, 0], motion), motion.predicted)


@pytest.fixture(scope="module")
def videos(tmp_path_factory):
    folder = tmp_path_factory.mktemp("videos")
    for name in ("a.mp4", "b.mp4"):
        write_clip(folder / name, 6)
    return folder


def first_frame(net, video, side):
    with mh.open_video(video) as reader:
        return net.image_processor.with_short_side(side)(reader.get_frames([0]))["pixel_values"]


def recorded_latents(net, video, out, **options):
    """Return the latents of a video at a short side of 64 pixels, in each form that records how they were made."""
    result = mh.motion(video, model=net, size=64, progress=False, **options)
    extract_motion(net, [video], out / "command.npz", processor=net.image_processor.with_short_side(64), **options)
    return [
        result,
        mh.features(video, model=net, size=64, motion=True, progress=False, **options).latents,
        mh.load_result(result.save(out / "result.npz")),
        mh.load_result(out / "command.npz"),
        mh.load_motion(out / "command.npz").latents[net.config.levels[-1]],
    ]


@pytest.mark.whole
def test_displacements_scale_with_the_frame(warping, videos, tmp_path):
    frame = F.interpolate(first_frame(warping, videos / "a.mp4", 64), scale_factor=2)
    for latents in recorded_latents(warping, videos / "a.mp4", tmp_path):
        doubled = np.asarray(latents) * [2, 2, 1, 1]
        assert_close(warping.rollout(frame, latents).last, warping.rollout(frame, doubled).last)
        assert_close(warping.predict(frame, latents[2]), warping.predict(frame, doubled[2]))
        for axis in (None, np.s_[:, None]):
            assert_close(warping.rollout(frame, latents[axis]).last, warping.rollout(frame, doubled[axis]).last)

    motion = warping.infer_motion(*F.interpolate(CLIPS[0, :2], scale_factor=2).split(1))
    halved = motion.latents[-1] * torch.tensor([0.5, 0.5, 1, 1])
    assert_close(warping.rollout(FRAME, motion).last, warping.rollout(FRAME, halved).last)


@pytest.mark.whole
def test_other_grids_are_refused(net, videos, tmp_path):
    frame = first_frame(net, videos / "a.mp4", 64)[..., :48]
    state = net.rollout(frame, net.infer_motion(frame, frame).latents[-1]).state
    for latents in recorded_latents(net, videos / "a.mp4", tmp_path):
        for method, start in ((net.rollout, frame), (net.rollout, state), (net.predict, frame)):
            with pytest.raises(ValueError, match=re.escape(str(state.grid))):
                method(start, latents)


def test_short_side_is_checked_without_a_grid(warping, videos):
    latents = mh.motion(videos / "a.mp4", model=warping, size=64, progress=False)
    latents._layout = replace(latents._layout, grid=None)
    assert warping.rollout(first_frame(warping, videos / "a.mp4", 64), latents).last.shape[1] == 5
    with pytest.raises(ValueError, match="8 patches"):
        warping.rollout(FRAME, latents)


@pytest.mark.whole
def test_pairs_must_follow_each_other(warping, videos, tmp_path):
    frame = first_frame(warping, videos / "a.mp4", 64)
    for overlapping in recorded_latents(warping, videos / "a.mp4", tmp_path, gap=2):
        with pytest.raises(ValueError, match=r"row 1 .* frame 1.* frame 2"):
            warping.rollout(frame, overlapping)
        with pytest.raises(ValueError, match="row 1"):
            warping.rollout(frame, overlapping[None])
        assert warping.rollout(frame, overlapping[:, None]).last.shape[:2] == (4, 1)
        assert warping.rollout(frame, overlapping[::2]).last.shape[1] == 2
        assert warping.rollout(frame, overlapping[[1, 1, 1]]).last.shape[1] == 3
        assert warping.rollout(frame, np.asarray(overlapping)).last.shape[1] == 4
        assert len(warping.predict(frame, overlapping)[0]) == 4


@pytest.mark.whole
def test_pairs_may_span_different_numbers_of_frames(warping, videos, tmp_path):
    frame = first_frame(warping, videos / "a.mp4", 64)
    with mh.open_video(videos / "a.mp4") as reader:
        rate = reader.fps / 1.6
    for latents in recorded_latents(warping, videos / "a.mp4", tmp_path, sample_fps=rate):
        assert [origin.frame for origin in latents.origins] == [0, 2, 3]
        assert warping.rollout(frame, latents).last.shape[1] == 3
        with pytest.raises(ValueError, match=r"frame 3.* frame 2"):
            warping.rollout(frame, latents[::2])


def test_a_skipped_image_does_not_break_a_sequence(warping, videos, tmp_path):
    with mh.open_video(videos / "a.mp4") as reader:
        for number, pixels in enumerate(reader.get_frames(range(4))):
            Image.fromarray(np.asarray(pixels)).save(tmp_path / f"{number}.png")
    (tmp_path / "1.png").write_bytes(b"broken")
    latents = mh.motion(tmp_path, model=warping, size=64, skip_broken=True, progress=False)
    assert warping.rollout(first_frame(warping, videos / "a.mp4", 64), latents).last.shape[1] == 2


def test_map_selects_predictions_and_leaves_the_state(net):
    future = net.rollout(FRAME, net(CLIPS).motion)
    second = future.map(lambda each: each[1])
    assert_close(second.predicted[-1], future.predicted[-1][1])
    assert second.state is future.state
    assert future.to(dtype=torch.float64).state.tokens[0].dtype == torch.float64


@pytest.mark.whole
def test_sequences_stay_in_one_video(warping, videos, tmp_path):
    frame = first_frame(warping, videos / "a.mp4", 64)
    extract_motion(warping, videos, tmp_path, processor=warping.image_processor.with_short_side(64))
    table = mh.load_motion(tmp_path)
    for latents in (table.latents, mh.motion(videos, model=warping, size=64, progress=False)):
        with pytest.raises(ValueError, match="row 5"):
            warping.rollout(frame, latents)
    assert warping.rollout(frame, table.latents[0][np.array(table.sources) == "b.mp4"]).last.shape[1] == 5
