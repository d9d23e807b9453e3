"""Frame sources return the newest frame, drop the others, and release their resources."""

import errno
import io
import socket
import sys
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor

import av
import numpy as np
import pytest
from PIL import Image, UnidentifiedImageError

from midway_hub.app.live import PushedFrames, SharedSource, open_camera, play_video, sources
from midway_hub.media.video.writer import write_video


@pytest.fixture
def film(tmp_path):
    """A second of 20 frames, each as bright as its number says."""
    write_video(tmp_path / "film.mp4", (np.full((48, 64, 3), 10 * n, np.uint8) for n in range(20)), fps=20)
    return tmp_path / "film.mp4"


def threads_of(name):
    return [thread for thread in threading.enumerate() if name in thread.name]


@pytest.mark.whole
def test_video_plays_in_real_time(film):
    source, taken = play_video(film), []
    started = time.monotonic()
    while (arrived := source.take()) is not None:
        taken.append(arrived)
        time.sleep(0.12)
    assert 0.9 < time.monotonic() - started < 5
    numbers = [arrived.number for arrived in taken]
    assert numbers == sorted(set(numbers))
    assert 2 <= len(numbers) < 12
    assert numbers[-1] == 19  # the newest waits for whoever comes late
    for arrived in taken:
        assert abs(arrived.frame.mean() - 10 * arrived.number) < 4
        assert arrived.seconds >= arrived.number / 20 - 0.02
    source.close()
    assert threads_of("film.mp4") == []


@pytest.mark.whole
def test_looped_video_counts_its_restarts(film):
    source, seen = play_video(film, loop=True), []
    while not seen or seen[-1].number < 45:
        seen.append(source.take())
        time.sleep(0.12)  # most first frames are dropped, and the next ones say so all the same
    source.close()
    assert [arrived.loop for arrived in seen] == [arrived.number // 20 for arrived in seen]
    assert source.take() is None


def test_shared_camera_opens_and_closes_once(film):
    opened = []
    camera = SharedSource(lambda: opened.append(play_video(film, loop=True)) or opened[-1])
    mine, yours = camera(), camera()
    assert mine.take().frame.shape == yours.take().frame.shape == (48, 64, 3)
    mine.close()
    mine.close()
    assert yours.take().number < yours.take().number
    assert len(opened) == 1
    yours.close()
    assert yours.take() is None or yours.take() is None  # one may have come before the end
    assert threads_of("film.mp4") == []
    again = camera()
    assert again.take() is not None
    assert len(opened) == 2
    again.close()


def test_shared_camera_error_reaches_all_readers(film):
    class Pulled:
        name = "camera"

        def __init__(self):
            self.pulled = threading.Event()

        def take(self):
            self.pulled.wait(30)
            raise OSError("it was pulled out")

        def close(self):
            self.pulled.set()

    pulled = Pulled()
    cameras = iter([pulled, play_video(film)])
    camera = SharedSource(lambda: next(cameras))
    shares = [camera(), camera()]
    pulled.pulled.set()
    for share in shares:
        with pytest.raises(OSError, match="pulled out"):
            share.take()
        share.close()
    again = camera()
    assert again.take().frame.shape == (48, 64, 3)
    again.close()


def test_single_frame_video_is_refused(tmp_path):
    Image.new("RGB", (64, 48)).save(tmp_path / "still.png")
    with pytest.raises(ValueError, match=r"still.png.*1 frame.*motion.*at least 2"):
        play_video(tmp_path / "still.png")
    assert threads_of("still.png") == []


@pytest.mark.skipif(sys.platform != "linux", reason="device files are Linux's")
def test_missing_camera_names_its_device():
    with pytest.raises(FileNotFoundError, match=r"no camera 97 \(/dev/video97\)"):
        open_camera("97")


def test_camera_is_read_and_released(monkeypatch):
    """FFmpeg's own generator of pictures stands for the hardware: it is opened and read as v4l2 is."""
    monkeypatch.setitem(sources.DEVICES, sys.platform, ("lavfi", "testsrc=size=64x48:rate=30,realtime,copy"))
    source = open_camera("0")
    first = source.take()
    time.sleep(0.3)
    later = source.take()
    assert first.frame.shape == (48, 64, 3)
    assert later.number > first.number + 3
    assert threads_of("camera 0")
    source.close()
    assert threads_of("camera 0") == []


def test_corrupt_camera_frames_are_skipped(tmp_path):
    """As webcams that send JPEGs begin with one."""
    path = tmp_path / "camera.avi"
    with av.open(str(path), "w") as container:
        stream = container.add_stream("mjpeg", rate=100)
        stream.width, stream.height, stream.pix_fmt = 64, 48, "yuvj420p"
        for number in range(12):
            frame = av.VideoFrame.from_ndarray(np.full((48, 64, 3), 20 * number, np.uint8), format="rgb24")
            for packet in stream.encode(frame):
                broken = av.Packet(b"no JPEG at all")
                broken.stream, broken.pts, broken.time_base = stream, packet.pts, packet.time_base
                container.mux(broken if number in (0, 5) else packet)
    with av.open(str(path)) as container:
        shades = [frame.to_ndarray(format="rgb24").mean() for frame in sources._decode_frames("camera", container)]
    assert shades == pytest.approx([20 * number for number in range(12) if number not in (0, 5)], abs=4)


def test_damaged_stream_is_reported(tmp_path):
    frames = (b"FRAME\n" + bytes(64 * 48 * 3 // 2)) * 5
    path = tmp_path / "camera.y4m"
    path.write_bytes(b"YUV4MPEG2 W64 H48 F30:1 Ip C420\n" + frames + b"BROKEN\n" + frames)
    with av.open(str(path)) as container, pytest.raises(OSError, match=r"camera 0.*Invalid data"):
        list(sources._decode_frames("camera 0", container))


@pytest.mark.whole
def test_silent_camera_times_out(monkeypatch):
    monkeypatch.setattr(sources, "TIMEOUT", 2.0)
    file = io.BytesIO()
    Image.new("RGB", (64, 48)).save(file, "JPEG")
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:

        def send():
            connection, _ = server.accept()
            with connection:
                connection.sendall(file.getvalue() * 10_000)
                connection.recv(1)  # until the other side hangs up

        sent = pool.submit(send)
        source = open_camera(f"tcp://127.0.0.1:{server.getsockname()[1]}")
        with pytest.raises(OSError, match=r"^camera tcp://[\d.:]+ .* 2 s$"):
            deque(iter(source.take, None), maxlen=0)
        source.close()
        sent.result(30)


@pytest.mark.parametrize(("number", "says"), [(errno.EBUSY, "another program"), (errno.EACCES, "permission denied")])
def test_camera_open_errors_are_explained(monkeypatch, number, says):
    def refuse(*_, **__):
        raise av.error.FFmpegError(number, "no")

    monkeypatch.setitem(sources.DEVICES, sys.platform, ("any", "{}"))
    monkeypatch.setattr(sources.av, "open", refuse)
    with pytest.raises(OSError, match=rf"camera 0 cannot be opened: {says}"):
        open_camera("0")


def test_damaged_pushed_frame_ends_the_source():
    source = PushedFrames("yours")
    source.push(0, b"no image")
    with pytest.raises(UnidentifiedImageError):
        source.take()


def test_pushed_frames_are_decoded(tmp_path):
    source = PushedFrames("yours")
    Image.new("RGB", (64, 48), (200, 0, 0)).save(tmp_path / "frame.png")
    pushes = threading.Thread(target=source.push, args=(7, (tmp_path / "frame.png").read_bytes()))
    pushes.start()
    arrived = source.take()
    pushes.join()
    assert (arrived.number, arrived.frame.shape, arrived.frame[0, 0, 0]) == (0, (48, 64, 3), 200)
    source.close()
    assert source.take() is None
