"""Clips and uploads of the web app."""

import os

import av
import numpy as np
import pytest
from app_frames import SIZE, make_frames
from PIL import Image

from midway_hub._utils.progress import no_progress
from midway_hub.app.clips import FramePair, VideoClip
from midway_hub.app.work import StoppedError

pytestmark = pytest.mark.usefixtures("small_inputs")


def test_a_clip_streams_what_it_reads(video):
    clip = VideoClip(video(), "clip")
    streamed = [np.asarray(frame) for frame in clip.frames(range(2, 7, 2))]
    assert np.array_equal(streamed, [np.asarray(frame) for frame in clip.frames([2, 4, 6])])


def test_a_video_is_taken_from_where_it_was(uploads, video):
    handed = video()
    clip, film = uploads.take([handed], no_progress)
    assert not handed.exists()
    assert len(clip) == 10
    assert film.suffix == ".mp4"
    assert uploads.folder in film.parents


def test_what_browsers_do_not_play_gets_a_copy_that_they_do(uploads, tmp_path):
    old = tmp_path / "old.avi"
    with av.open(str(old), "w") as container:
        stream = container.add_stream("mpeg4", rate=10)
        stream.width, stream.height, stream.pix_fmt = *SIZE, "yuv420p"
        for frame in make_frames(4):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame)))
        container.mux(stream.encode())
    seen = []
    clip, film = uploads.take([old], lambda *step: seen.append(step))
    assert film != clip.path
    with av.open(str(film)) as container:
        assert container.streams.video[0].codec_context.name == "h264"
    assert seen[-1] == ("converting for playback", 4, 4)


def test_no_served_file_keeps_an_ending_that_browsers_run(uploads, video):
    uploads.take([video("film.html")], no_progress)
    assert {path.suffix for path in uploads.folder.rglob("*") if path.is_file()} == {".mp4"}


def test_two_pictures_are_two_frames(uploads, picture):
    clip, film = uploads.take([picture("a.png"), picture("b.png")], no_progress)
    assert isinstance(clip, FramePair)
    assert clip.name == "a.png → b.png"
    assert film is None


def test_discard_leaves_no_files(uploads, video, picture):
    for files in ([video()], [picture("a.png"), picture("b.png")]):
        clip, _ = uploads.take(files, no_progress)
        uploads.discard(clip)
        assert list(uploads.folder.iterdir()) == []


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (lambda v, p: [v(count=60)], r"clip.mp4 .* 6.0 s .* 5 s"),
        (lambda v, p: [p("a.png")], r"two images .* got a.png"),
        (lambda v, p: [v(), p("a.png")], r"got clip.mp4, a.png"),
        (lambda v, p: [p("a.png"), p("b.png", (64, 64))], r"a.png 96×64 and b.png 64×64"),
        (lambda v, p: [v(count=1)], r"clip.mp4 .* 1 frame"),
        (lambda v, p: [], r"got nothing"),
        (lambda v, p: [v(size=(500, 100))], r"500×100 .* 4:1"),
    ],
)
def test_what_does_not_fit_is_refused_and_deleted(uploads, video, picture, make, says):
    handed = make(video, picture)
    with pytest.raises(ValueError, match=says):
        uploads.take(handed, no_progress)
    assert not any(path.exists() for path in handed)
    assert list(uploads.folder.glob("*")) == []


def test_too_large_uploads_are_refused(uploads, tmp_path):
    large = tmp_path / "large.mp4"
    large.write_bytes(os.urandom(1_500_000))
    with pytest.raises(ValueError, match=r"large\.mp4: 1\.5 MB .* 1 MB"):
        uploads.take([large], no_progress)


def test_an_uploaded_tiff_stack_is_a_clip_and_its_narrow_range_is_stretched(uploads, tmp_path):
    first, *rest = (Image.fromarray(frame[..., 0].astype(np.uint16) + 7000) for frame in make_frames(4))
    first.save(tmp_path / "stack.tif", save_all=True, append_images=rest)
    clip, film = uploads.take([tmp_path / "stack.tif"], no_progress)
    assert (len(clip), clip.stretched, film.suffix) == (4, True, ".mp4")
    assert np.ptp(np.asarray(next(clip.frames([2])))) > 250


def test_a_new_result_replaces_the_files_of_the_one_before_unless_it_fails(uploads):
    with uploads.result_folder("flow") as first:
        pass
    with pytest.raises(StoppedError), uploads.result_folder("flow"):
        raise StoppedError
    assert list(uploads.folder.iterdir()) == [first]
    with uploads.result_folder("flow") as second:
        pass
    assert list(uploads.folder.iterdir()) == [second]
