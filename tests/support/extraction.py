"""Inputs and comparisons for the tests of feature extraction."""

import json
import shutil
from pathlib import Path

import av
import numpy as np

from midway_hub import MidwayImageProcessor
from midway_hub._utils.files.changes import differences
from midway_hub._utils.files.hashes import fingerprint_files, sampled_hash
from midway_hub.jobs.receipt_store import RECEIPTS, ReceiptStore
from midway_hub.media.identity import InputFiles

SMALL = {"processor": MidwayImageProcessor(fit="resize", size=(64, 96))}


def make_video(path: Path, frames: int = 7, size: tuple[int, int] = (64, 96), seed: int = 0) -> Path:
    """Write a video of random blobs; every frame differs from every other."""
    path.parent.mkdir(parents=True, exist_ok=True)
    random = np.random.default_rng(seed)
    with av.open(str(path), "w") as container:
        stream = container.add_stream("libx264", rate=10, options={"crf": "10", "preset": "ultrafast"})
        stream.height, stream.width, stream.pix_fmt = (*size, "yuv420p")
        for _ in range(frames):
            coarse = random.integers(0, 256, (size[0] // 16, size[1] // 16, 3), dtype=np.uint8)
            picture = np.ascontiguousarray(coarse.repeat(16, axis=0).repeat(16, axis=1))
            container.mux(stream.encode(av.VideoFrame.from_ndarray(picture, format="rgb24")))
        container.mux(stream.encode())
    return path


def decode(path: Path) -> np.ndarray:
    with av.open(str(path)) as container:
        return np.stack([frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)])


def assert_same(found: dict[str, np.ndarray], wanted: dict[str, np.ndarray]) -> None:
    assert found.keys() == wanted.keys()
    for name, values in wanted.items():
        assert found[name].dtype == values.dtype
        np.testing.assert_allclose(found[name], values, rtol=1e-4, atol=1e-5, err_msg=name)


def forget_cached_receipts(folder):
    """Make an output folder, and those inside it, look as they do from another machine."""
    for each in Path(folder).glob("**/"):
        ReceiptStore(each, {})._cache.unlink(missing_ok=True)


def forget_receipts(folder, videos=Path("videos")):
    """Make them look as releases without receipts left them, whose records had the times and samples of the inputs."""
    forget_cached_receipts(folder)
    for file in [*Path(folder).rglob("flow.json"), *Path(folder).rglob("classes.json")]:
        record = json.loads(file.read_bytes())
        store = ReceiptStore(file.parent, {}, file.name)
        record.pop("format", None)
        times = record.setdefault("sources", {})
        samples = record["identity"].setdefault("files", {})
        for name in record.pop("inputs", ()):
            inputs = InputFiles([videos / name] if name else videos.glob("*.mp4"))
            receipt = store.get(name)
            if receipt.request or name not in times:
                is_same = inputs.stamp and receipt.contents in (None, inputs.checksum)
                times[name] = fingerprint_files(inputs.files) if is_same else "other"
                samples[name] = sampled_hash(inputs.files) if is_same else "other"
        if any(
            differences(request, record["request"]).keys() - {"look", "identity"}
            for request in store._requests.values()
            if request
        ):
            record["overwritten"] = True
        record.pop("receipts", None)
        file.write_text(json.dumps(record))
    for journals in [*Path(folder).rglob(RECEIPTS)]:
        shutil.rmtree(journals)
