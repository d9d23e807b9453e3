"""Perturbation peaks at tracked points."""

import json
import math

import numpy as np
import pytest
from commands import run_training
from PIL import Image

from midway_hub import MidwayNetwork, open_video, sample_clip
from midway_hub.training.evaluation import perturbation
from midway_hub.training.evaluation.tapvid_data import open_tracks


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """Two pans over a real frame, by 32 pixels in opposite directions. Of four points, one rests and one is hidden."""
    root = tmp_path_factory.mktemp("davis")
    with open_video(sample_clip()) as video:
        (frame,) = video.get_frames([187])
    tracks = {}
    for name, speed in {"left": -4, "right": 4}.items():
        for folder in ("JPEGImages", "Annotations"):
            (root / folder / "480p" / name).mkdir(parents=True)
        for time in range(9):
            Image.fromarray(frame[:224, 280 - speed * time :][:, :224]).save(
                root / f"JPEGImages/480p/{name}/{time}.jpg"
            )
            Image.fromarray(np.mgrid[:224, :224][0] < 112).save(root / f"Annotations/480p/{name}/{time}.png")
        paths = ((88, speed), (152, speed), (40, 0), (60, speed))
        points = [[(120 + step * time, y) for time in range(9)] for y, step in paths]
        occluded = [[point == 3 and time == 8 for time in range(9)] for point in range(4)]
        tracks[name] = {"width": 224, "height": 224, "points": points, "occluded": occluded}
    (root / "tracks.json").write_text(json.dumps(tracks))
    return root


def test_only_moving_visible_points_count(root):
    pairs = perturbation.PerturbationPairs(open_tracks(root), root)
    (points,) = pairs[0].points
    np.testing.assert_allclose(points.target, [(88, 88), (88, 152)])
    assert points.subsets["on masks"].tolist() == [True, False]
    assert np.array_equal(pairs[0].other_frames, pairs[1].frames)


@pytest.mark.whole
def test_masks_are_optional(root, tmp_path):
    pairs = perturbation.PerturbationPairs(open_tracks(root), tmp_path)
    result = perturbation.evaluate_perturbation(pairs, {"toy": MidwayNetwork.from_pretrained("midway_pico")}, limit=1)
    assert result.networks["toy"].points == {"all": 2, "on masks": 0, "off masks": 0}
    assert math.isnan(result.networks["toy"].peaks[perturbation.PEAKS]["on masks"])
    assert len(perturbation.perturbation_tables(result)[0].rows) == 3


@pytest.mark.slow
def test_bundled_dynamics_have_learned_motion(root, tmp_path):
    ran = run_training("evaluate", "perturbation", "--root", root, "-m", "midway_dino_s16", "-o", tmp_path, "--json")
    assert ran.exit_code == 0, ran.output
    trained, untrained = json.loads(ran.stdout)["networks"].values()
    assert trained["peaks"][perturbation.PEAKS]["all"] == pytest.approx(0, abs=1e-6)
    assert untrained["peaks"][perturbation.PEAKS]["all"] > 0.8
    assert trained["prediction"][perturbation.OWN] < 0.5 < 1 < trained["prediction"][perturbation.OTHER]
    assert len(list(tmp_path.glob("pictures/*.png"))) == 4
