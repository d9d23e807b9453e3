"""Point tracks by flow, on scenes whose motion is known."""

from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from small_heads import ALL_PAIRS
from tiny_networks import WARPING, make_tiny_net

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.batching import Batcher
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.heads.flow import FlowHead, FlowSequence
from midway_hub.models.heads.pyramid import PyramidHeadConfig
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.running.pixel_flow import NO_ENCODER, PixelFlow
from midway_hub.tracking.frame_motion import ExposureChange
from midway_hub.tracking.patch_matching import RADIUS, align, compare, crop, patches, sample, search
from midway_hub.tracking.points import online_tracker
from midway_hub.tracking.points.backend import grid_points, track_points
from midway_hub.tracking.points.descriptors import CarriedFeatures, FeatureMap
from midway_hub.tracking.points.flow_tracker import StreamingFlow
from midway_hub.tracking.points.tracks import Tracks

SIZE = (128, 160)
WIDE = 400


def texture(seed: int) -> np.ndarray:
    """Smooth noise, (WIDE, WIDE, 3)."""
    coarse = torch.rand(1, 3, WIDE // 6, WIDE // 6, generator=torch.Generator().manual_seed(seed))
    return F.interpolate(coarse, (WIDE, WIDE), mode="bicubic").clamp(0, 1)[0].movedim(0, -1).numpy()


class Scene:
    """A background that moves by whole pixels, and a square of 40 pixels in front of it that moves otherwise."""

    def __init__(self, ground: list[tuple[int, int]], cover: list[tuple[int, int]] | None = None) -> None:
        self.ground = np.array(ground)
        self.cover = None if cover is None else np.array(cover)
        self.textures = texture(0), texture(1)

    def __len__(self) -> int:
        return len(self.ground)

    def covered(self, number: int) -> np.ndarray:
        mask = np.zeros(SIZE, bool)
        if self.cover is not None:
            x, y = self.cover[number]
            mask[max(y, 0) : max(y + 40, 0), max(x, 0) : max(x + 40, 0)] = True
        return mask

    def frame(self, number: int) -> np.ndarray:
        x, y = 150 - self.ground[number]
        frame = self.textures[0][y : y + SIZE[0], x : x + SIZE[1]].copy()
        if self.cover is not None:
            x, y = 150 - self.cover[number]
            front = self.textures[1][y : y + SIZE[0], x : x + SIZE[1]]
            frame = np.where(self.covered(number)[..., None], front, frame)
        return (255 * frame).round().astype(np.uint8)

    def flow(self, source: int, target: int, error: float, shrunk: int) -> torch.Tensor:
        """The flow between smaller frames, in their pixels, off by an error."""
        moved = np.broadcast_to((self.ground[target] - self.ground[source]).astype(np.float32), (*SIZE, 2))
        if self.cover is not None:
            moved = np.where(self.covered(source)[..., None], self.cover[target] - self.cover[source], moved)
        return torch.from_numpy(moved[::shrunk, ::shrunk] / shrunk + error).float().movedim(-1, 0)[None]


class KnownFlow(FlowHead):
    """A head that knows a scene's flow."""

    def __init__(self, scene, error, shrunk):
        super().__init__(PyramidHeadConfig(), NO_ENCODER)
        self.scene, self.error, self.shrunk, self.pairs = scene, error, shrunk, 0

    def prepare(self, frame):
        return frame.pixels

    def forward(self, source, target):
        assert SIZE[0] // target.shape[-2] == self.shrunk
        self.pairs += 1
        return FlowSequence.of(self.scene.flow(self.pairs - 1, self.pairs, self.error, self.shrunk))


class Knowing(PixelFlow):
    """A network with that head, whose features are coarse patches of pixels."""

    device, has_flow_head, load_report = torch.device("cpu"), True, None
    image_processor = MidwayImageProcessor()

    def __init__(self, scene: Scene, error: float = 0, shrunk: int = 1, width: int = 64) -> None:
        self.flow_head = KnownFlow(scene, error, shrunk)
        self.config = SimpleNamespace(encoder=None, embed_dim=width, patch_size=8, depth=1, has_one_encoder=True)
        self.encoded = 0

    def encoder(self, network):
        return self

    def tokens(self, images, layers):
        self.encoded += len(images)
        cells = F.avg_pool2d(images, 8)
        return [F.unfold(cells, 3, padding=1).unflatten(2, cells.shape[2:])]

    def encode(self, frame, layers):
        return SimpleNamespace(layers=[*frame.tokens("teacher", layers).values()])


def track(scene: Scene, points, *, error: float = 0, size: int | None = None, width: int = 64, **options):
    """Track points; return positions (T, P, 2), which are lost (T, P), and the network."""
    net = Knowing(scene, error, 1 if size is None else 2, width)
    frames = (scene.frame(number) for number in range(len(scene)))
    tracks = Tracks.collect(track_points(net, frames, points, size=size, method="flow", **options))
    return tracks.positions, tracks.lost, net


@pytest.mark.whole
@pytest.mark.parametrize(("error", "size"), [(0, None), (0.3, None), (0.3, 128)])
def test_a_known_translation_is_followed_and_errors_of_the_flow_do_not_add_up(error, size):
    points = np.array([(40.0, 40.0), (64.5, 50.25)])
    scene = Scene([(3 * t, -2 * t) for t in range(12)])
    places, lost, net = track(scene, points, error=error, size=size)
    np.testing.assert_allclose(places, points + scene.ground[:, None], atol=0.15)
    assert not lost.any()
    assert (net.flow_head.pairs, net.encoded) == (11, 0)  # every pair once; a toy encoder is not used


def test_a_point_is_lost_while_something_passes_in_front_and_then_found_where_it_is():
    scene = Scene([(0, 0)] * 16, [(8 * t - 40, 30) for t in range(16)])
    places, lost, _ = track(scene, [(64, 50), (20, 15)])
    hidden = np.array([scene.covered(t)[50, 64] for t in range(16)])
    assert hidden.sum() == 5
    assert lost[hidden, 0].all()
    assert not lost[:, 1].any()
    assert lost[~hidden, 0].sum() <= 4  # a little before and after, while its surroundings are covered in part
    assert not lost[-1, 0]
    np.testing.assert_allclose(places[~lost[:, 0], 0], np.broadcast_to((64, 50), (sum(~lost[:, 0]), 2)), atol=0.5)


def test_a_point_that_leaves_the_frame_is_lost_until_it_comes_back():
    way = [*range(0, 72, 6), *range(72, -1, -6)]
    scene = Scene([(x, 0) for x in way])
    places, lost, _ = track(scene, [(100, 40)])
    outside = np.array([100 + x > SIZE[1] - 0.5 for x in way])
    assert lost[outside, 0].all()
    assert not lost[:4].any()
    assert not lost[-1, 0]
    np.testing.assert_allclose(places[-1, 0], (100, 40), atol=0.3)


@pytest.mark.whole
def test_lost_points_stay_lost_or_are_never_lost_if_that_is_wanted():
    scene = Scene([(0, 0)] * 16, [(8 * t - 40, 30) for t in range(16)])
    _, stopped, _ = track(scene, [(64, 50)], when_lost="stop")
    assert stopped[:, 0].tolist() == sorted(stopped[:, 0].tolist())
    assert stopped[-1, 0]
    assert not track(scene, [(64, 50)], when_lost="ignore")[1].any()


@pytest.mark.parametrize(("keyframes", "passes"), [(1, 9), (3, 3), (None, 2)])
def test_encoder_sees_keyframes_once(keyframes, passes):
    scene = Scene([(2 * t, t) for t in range(9)])
    other = Knowing(scene)
    positions, _, net = track(scene, [(64, 50)], encoder=other, width=384, keyframes=keyframes)
    assert (net.encoded, other.encoded) == (0, passes)
    np.testing.assert_allclose(positions[:, 0], scene.ground + np.array([64, 50]), atol=0.05)


def test_query_frames_are_encoded():
    assert track(Scene([(0, 0)] * 4), [(64, 50), (30, 30)], width=384, query_frames=[0, 2])[2].encoded == 2


def test_carried_features_stay_sharp():
    features = F.normalize(torch.randn(1, 16, 8, 8), dim=1)
    half_a_cell = torch.tensor([2.0, 0.0]).view(1, 2, 1, 1).expand(-1, -1, 32, 32)
    carried = CarriedFeatures(FeatureMap(features, (64, 64))).advanced(half_a_cell).advanced(half_a_cell)
    torch.testing.assert_close(carried.current.features[..., 1:], features[..., :-1])


class Boiling(Scene):
    """A static scene whose fine texture is new in every frame, so that no template holds."""

    def frame(self, number: int) -> np.ndarray:
        noise = np.random.default_rng(number).normal(0, 25, (*SIZE, 3))
        coarse = F.interpolate(torch.from_numpy(self.textures[0][:40, :50]).movedim(-1, 0)[None], SIZE, mode="bilinear")
        return (255 * coarse[0].movedim(0, -1).numpy() + noise).clip(0, 255).astype(np.uint8)


@pytest.mark.whole
def test_features_remove_the_drift_that_pixels_cannot():
    scene, points = Boiling([(0, 0)] * 20), grid_points((64, 80), 4) + 36
    alone, with_features = (track(scene, points, error=2, width=width, keyframes=1)[0][-1] for width in (64, 384))
    assert np.linalg.norm(with_features - points, axis=1).mean() < np.linalg.norm(alone - points, axis=1).mean() / 2


def test_features_are_not_consulted_in_a_blank_frame():
    class Blinking(Scene):
        def frame(self, number):
            return super().frame(number) * (number != 2)

    _, lost, net = track(Blinking([(0, 0)] * 3), [(64, 50)], width=384, when_lost="stop")
    assert lost[:, 0].tolist() == [False, False, True]
    assert net.encoded == 1


def test_a_change_of_exposure_is_estimated_despite_outliers_and_noise_is_not_taken_for_one():
    before, noise = torch.randn(2, 100, 3, generator=torch.Generator().manual_seed(0))
    after = 0.6 * before - 0.5
    after[:15] = noise[:15]
    change = ExposureChange.fit(before, after)
    assert change.gain.item() == pytest.approx(0.6, abs=1e-3)
    assert change.offset.tolist() == pytest.approx([-0.5] * 3, abs=1e-3)
    assert ExposureChange.fit(before, before + 0.05 * noise) is None
    assert ExposureChange.fit(before, before) is None


def test_a_filter_tells_a_point_from_a_similar_one():
    features = torch.randn(1, 256, 8, 8, generator=torch.Generator().manual_seed(0))
    features[..., 5, 6] = features[..., 2, 2] + 0.5 * features[..., 5, 6]
    described = FeatureMap(F.normalize(features, dim=1), (64, 64))
    point, twin = torch.tensor([[19.5, 19.5]]), torch.tensor([[51.5, 43.5]])
    filters = described.fit_filters(point)
    assert (filters * described.at(point)).sum().item() == pytest.approx(1)
    assert (filters * described.at(twin)).sum() < (described.at(point) * described.at(twin)).sum() - 0.05
    torch.testing.assert_close(described.locate(filters, point + 10), point, atol=1, rtol=0)


def test_flat_patches_match_without_being_distinctive():
    flat = torch.full((1, 3, 11, 11), 0.4)
    similarity = compare(flat, flat + 0.01 * torch.randn(flat.shape))
    assert similarity.whole.item() > 0.9
    assert similarity.distinctive.item() < 0.1
    assert compare(flat, flat + 1).half.item() < 0.1


def test_a_turned_patch_is_aligned_to_a_fraction_of_a_pixel_and_found_from_farther_off():
    pixels = torch.from_numpy(texture(2)).movedim(-1, 0)[None] * 4
    at, identity = torch.tensor([[60.0, 70.0], [100.25, 120.5]]), torch.eye(2).repeat(2, 1, 1)
    turned = torch.tensor([[1.0, -0.1], [0.1, 1.0]]).repeat(2, 1, 1)
    template = patches(pixels, at, RADIUS + 1, turned)
    match = align(pixels, template, at + torch.tensor([0.8, -0.6]), identity)
    torch.testing.assert_close(match.positions, at, atol=0.06, rtol=0)
    torch.testing.assert_close(match.warp, turned, atol=0.04, rtol=0)
    assert compare(crop(template, RADIUS), patches(pixels, match.positions, RADIUS, match.warp)).whole.min() > 0.99
    found = search(pixels, crop(patches(pixels, at, RADIUS), 3), at + torch.tensor([6.0, -5.0]))
    torch.testing.assert_close(found, at, atol=0.01, rtol=0)


def test_sampling_outside_the_frame_repeats_its_border():
    maps, at = torch.randn(1, 2, 4, 6), torch.tensor([[-9.0, 3.0], [20.0, 30.0], [4.2, 2.7]])
    grid = (2 * (at + 0.5) / torch.tensor([12, 8]) - 1)[None, None]
    expected = F.grid_sample(maps, grid, align_corners=False, padding_mode="border")[0, :, 0].T
    torch.testing.assert_close(sample(maps, at, (8, 12)), expected)


# -- with a real flow head ---------------------------------------------------------------------------------------------

PAN = Scene([(2 * t, t) for t in range(10)])
GRID = grid_points((96, 120), 6) + 8


@pytest.fixture(scope="module")
def net():
    return MidwayNetwork.from_pretrained("midway_pico_fast")


def edited(net, edit, **options):
    """Track the grid through the pan with edited frames; also return the errors (T, P)."""
    frames = [edit(number, PAN.frame(number)).astype(np.uint8) for number in range(len(PAN))]
    tracks = Tracks.collect(track_points(net, frames, GRID, size=None, **options))
    return tracks, np.linalg.norm(tracks.positions - GRID - PAN.ground[:, None], axis=2)


def elsewhere(number):
    return 255 * PAN.textures[1][number : number + SIZE[0], : SIZE[1]]


@pytest.mark.whole
def test_no_point_survives_a_cut_or_a_dissolve(net):
    cut, _ = edited(net, lambda t, frame: frame if t < 3 else elsewhere(t))
    assert not cut.lost[:3].any()
    assert cut.lost[3:].all()
    assert not cut.confidence[3:].any()
    dissolve, _ = edited(net, lambda t, frame: frame + min(1, t / 7) * (elsewhere(t) - frame))
    assert dissolve.lost[-1].mean() >= 0.8


@pytest.mark.whole
@pytest.mark.parametrize(("gap", "filler"), [([3], "black"), ([3, 4, 5], "white"), ([3, 4, 5, 6], "scene")])
def test_points_are_found_as_soon_as_the_scene_returns(net, gap, filler):
    other = {"black": lambda t: np.zeros((*SIZE, 3)), "white": lambda t: np.full((*SIZE, 3), 255), "scene": elsewhere}
    tracks, errors = edited(net, lambda t, frame: other[filler](t) if t in gap else frame)
    assert tracks.lost[gap].all()
    assert not tracks.lost[gap[-1] + 1 :].any()
    assert errors[gap[-1] + 1 :].max() < 0.3


@pytest.mark.whole
@pytest.mark.parametrize("exposure", [[1, 1, 1, *[0.5] * 7], [1, 0.75, 0.5, 0.25, 0, 0.25, 0.5, 0.75, 1, 1]])
def test_points_survive_a_jump_in_exposure_and_a_fade_through_black(net, exposure):
    tracks, errors = edited(net, lambda t, frame: frame * exposure[t])
    lit = np.array(exposure) > 0
    assert tracks.lost[~lit].all()
    assert not tracks.lost[lit].any()
    assert errors[lit].max() < 0.3


def test_a_plain_post_hides_points_without_carrying_them_away(net):
    def with_post(t, frame):
        frame[:, max(0, 14 * t - 22) : max(0, 14 * t - 2)] = 128
        return frame

    tracks, errors = edited(net, with_post)
    behind = 14 * np.arange(len(PAN))[:, None] - 12.5 - (GRID + PAN.ground[:, None])[..., 0]
    assert tracks.lost[np.abs(behind) < 5].all()
    assert errors[~tracks.lost].max() < 3  # the post moves 14 pixels per frame; its edge disturbs the alignment
    assert np.quantile(errors[~tracks.lost], 0.9) < 0.3
    assert tracks.lost[behind > 20].mean() < 0.1


def spots(positions, generator):
    """Look-alike bright spots at positions (P, 2) on a dark, noisy ground."""
    rows, columns = np.mgrid[: SIZE[0], : SIZE[1]]
    brightness = sum(np.exp(-((columns - x) ** 2 + (rows - y) ** 2) / 18) for x, y in positions)
    return (20 + 180 * brightness + generator.normal(0, 4, SIZE)).clip(0, 255).astype(np.uint8)


def test_noise_is_no_cut_so_points_stay_on_their_own_spots(net):
    generator = np.random.default_rng(0)
    steps = np.concatenate([np.zeros((1, 6, 2)), generator.normal(0, 0.5, (11, 6, 2))])
    truth = np.array([(x, y) for x in (35, 80, 125) for y in (35, 90)]) + steps.cumsum(0)
    frames = [spots(positions, generator) for positions in truth]
    tracks = Tracks.collect(track_points(net, frames, truth[0], size=None))
    np.testing.assert_allclose(tracks.positions, truth, atol=0.5)
    assert not tracks.lost.any()
    assert tracks.confidence.min() > 0.7


@pytest.mark.whole
def test_still_points_stay_despite_noise():
    class Noisy(Scene):
        def frame(self, number):
            faint = 100 + super().frame(number) / 8
            return (faint + np.random.default_rng(number).normal(0, 4, faint.shape)).astype(np.uint8)

    positions, lost, _ = track(Noisy([(0, 0)] * 40), GRID, error=0.2)
    assert np.abs(positions[-1] - GRID).max() < 1.5  # the errors of the flow add up to 8 pixels
    assert not lost.any()


def test_confidence_is_lower_where_the_error_is_larger():
    points = grid_points((64, 80), 6) + 36
    clean, boiling = (
        Tracks.collect(track_points(Knowing(scene, 2), map(scene.frame, range(8)), points, size=None, method="flow"))
        for scene in (Scene([(0, 0)] * 8), Boiling([(0, 0)] * 8))
    )
    assert np.abs(clean.positions - points).max() < 0.5 < np.abs(boiling.positions - points).mean()
    assert boiling.confidence[1:].mean() < 0.5 < 0.9 < clean.confidence[1:].mean()


def test_keyframes_replace_a_head_that_reads_the_encoder():
    net = MidwayNetwork(MidwayConfig(**WARPING, flow_head=ALL_PAIRS | {"dynamics": True})).eval()
    scene = Scene([(2 * t, t) for t in range(4)])
    with patch.object(net.student, "tokens", wraps=net.student.tokens) as encode:
        tracks = Tracks.collect(track_points(net, map(scene.frame, range(4)), [(64, 50)], size=128, keyframes=3))
    assert sum(len(call.args[0]) for call in encode.call_args_list) == 2
    np.testing.assert_allclose(tracks.positions[-1], [(70, 53)], atol=0.3)


@pytest.mark.parametrize("options", [{"keyframes": 0}, {"keyframes": 2.5}, {"keyframes": 4, "method": "similarity"}])
def test_invalid_keyframes(tiny_net, options):
    with pytest.raises(ValueError, match=f"keyframes.*{options['keyframes']}"):
        track_points(tiny_net, [], [(1, 1)], **options)


@pytest.mark.parametrize("size", [None, 128])
def test_flow_and_points_share_one_encoder_pass(size):
    net = MidwayNetwork(MidwayConfig(**WARPING, flow_head=ALL_PAIRS | {"dynamics": True})).eval()
    frames = [Scene([(0, 0), (2, 1), (4, 2)]).frame(number) for number in range(3)]
    with (
        patch.object(net.student, "tokens", wraps=net.student.tokens) as encode,
        patch.object(StreamingFlow, "between", return_value=None),  # an untrained head's flow looks like a cut
    ):
        Tracks.collect(track_points(net, frames, GRID, size=size, method="flow"))
    assert [image.shape[-2:] for call in encode.call_args_list for image in call.args[0]] == [SIZE] * 3


def test_shared_passes_of_the_same_size_give_the_same_flow():
    net = MidwayNetwork(MidwayConfig(**WARPING, flow_head=ALL_PAIRS | {"dynamics": True})).eval()
    frames = torch.randn(2, 1, 3, 64, 96)
    passes = tuple(map(net.encode_frame, frames))
    flow = StreamingFlow(net)
    expected = flow.advance(*frames)
    torch.testing.assert_close(flow.of_pairs(*map(flow.prepare, frames, passes, strict=True)), expected)
    assert not torch.allclose(flow.of_pairs(*map(flow.prepare, frames, passes[::-1], strict=True)), expected)


@pytest.mark.whole
def test_autocast_and_chunks_change_nothing(net, monkeypatch):
    expected, _ = edited(net, lambda t, frame: frame * (t != 3))
    monkeypatch.setattr(online_tracker, "CHUNK", 16)
    with torch.autocast("cpu", torch.bfloat16):
        tracks, _ = edited(net, lambda t, frame: frame * (t != 3))
    np.testing.assert_allclose(tracks.positions, expected.positions, atol=0.01)
    np.testing.assert_array_equal(tracks.lost, expected.lost)


@pytest.mark.whole
def test_batches_change_nothing(net):
    def dim_and_blink(number, frame):
        return frame * (number != 3) * (0.6 if number > 6 else 1)

    encoder = make_tiny_net()
    alone, batched = (
        edited(net, dim_and_blink, encoder=encoder, keyframes=2, batcher=Batcher(net.device, batch))[0]
        for batch in (1, 4)
    )
    np.testing.assert_allclose(batched.positions, alone.positions, atol=0.01)
    np.testing.assert_array_equal(batched.lost, alone.lost)


def test_a_query_in_the_middle_is_tracked_both_ways(net):
    frames = [PAN.frame(number) for number in range(6)]
    steps = track_points(net, frames, GRID + PAN.ground[3], query_frames=3, backward=True, size=None)
    np.testing.assert_allclose(Tracks.collect(steps).positions, GRID + PAN.ground[:6, None], atol=0.1)


def test_uint8_and_float_frames_are_reduced_alike(net):
    frames = [PAN.frame(number) for number in range(3)]
    for given in (frames, [np.float32(frame / 255) for frame in frames]):
        tracks = Tracks.collect(track_points(net, given, GRID, size=96))
        np.testing.assert_allclose(tracks.positions, GRID + PAN.ground[:3, None], atol=0.3)


@pytest.mark.parametrize("shape", [(1, 1), (3, 200), (17, 9)])
def test_tiny_and_blank_frames_give_finite_tracks(net, shape):
    tracks = Tracks.collect(track_points(net, [np.zeros((*shape, 3), np.uint8)] * 4, [(0, 0)], size=None))
    assert np.isfinite(tracks.positions).all()
    assert np.isfinite(tracks.confidence).all()


def test_flow_is_the_default_where_there_is_a_head_and_no_option_of_another_method():
    scene = Scene([(2, 0), (4, 0)])
    steps = list(track_points(Knowing(scene), [scene.frame(t) for t in range(2)], [(40, 40)], size=None))
    np.testing.assert_allclose(steps[1].positions, [(42, 40)], atol=0.05)
    with pytest.raises(ValueError, match="draws"):
        track(scene, [(40, 40)], draws=3)
    with pytest.raises(MissingHeadError, match="no flow head"):
        track_points(make_tiny_net(), [], [(1, 1)], method="flow")


def test_frames_of_changing_size_and_points_outside_are_refused():
    scene = Scene([(0, 0)] * 2)
    changing = track_points(Knowing(scene), [scene.frame(0), scene.frame(1)[:, :-8]], [(1, 1)], size=None)
    next(changing)
    with pytest.raises(ValueError, match=r"frame 1 is 128×152 pixels \(height×width\), the first 128×160"):
        next(changing)
    with pytest.raises(ValueError, match=r"point 1, \(160, 0\).*outside"):
        track(scene, [(160, 0)])
    with pytest.raises(ValueError, match="no frames"):
        list(track_points(Knowing(scene), [], [(1, 1)]))
