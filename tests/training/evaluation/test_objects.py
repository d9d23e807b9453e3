import numpy as np
import pytest
from commands import run_training
from disc_clips import disc_frames

from midway_hub.media.video.writer import write_video
from midway_hub.training.evaluation import objects
from midway_hub.training.evaluation.objects import BoxTracker, BoxVideos, evaluate_objects, objects_table


def write_dataset(root, num_boxes):
    (root / "disc").mkdir()
    write_video(root / "disc/clip.mp4", disc_frames([{}] * 3)[0], fps=10)
    (root / "disc/boxes.csv").write_text("x0,y0,x1,y1\n" + "0,0,20,10\n" * num_boxes, encoding="utf-8")
    return BoxVideos(root)


def test_first_frame_is_not_scored_and_absence_is_zero(tmp_path):
    tracker = BoxTracker("half", {}, lambda frames, box: iter([box, np.array([10, 0, 20, 10]), None]))
    result = evaluate_objects(write_dataset(tmp_path, 3), [tracker], out=tmp_path / "out")
    assert objects_table(result).rows[0][:3] == ["half", "25.0", "25.0"]


@pytest.mark.slow
def test_results_of_the_former_default_resume(tmp_path, monkeypatch):
    tracked_by = []

    def track(net, frames, box):
        tracked_by.append(net.load_report.name)
        return [box] * len(frames)

    monkeypatch.setattr(objects, "load_sam", lambda *_: None)
    monkeypatch.setattr(objects, "_by_tracker", track)
    write_dataset(tmp_path, 3)
    for out, *options in [("former", "-m", "midway_dinov2_v2"), ("former",), ("new",)]:
        ran = run_training("evaluate", "objects", "--root", tmp_path, "-o", tmp_path / out, *options)
        assert ran.exit_code == 0, ran.output
    assert tracked_by == ["midway_dinov2_v2", "midway_dinov2_v3"]


def test_every_frame_needs_a_box(tmp_path):
    with pytest.raises(ValueError, match="3 and 2"):
        write_dataset(tmp_path, 2)[0]
