"""`FeatureDataset` beside Hugging Face's `datasets`, and a large folder of features beside an earlier build.

    python benchmarks/speed/feature_dataset.py VIDEOS --against 8cf6dfdd

The default model encodes the first 30 frames of each video in the folder VIDEOS. Those files are then copied, for a
collection of 5,000 videos with vectors and latents, and one of 40 with patch maps; that takes 4 GB of temporary space.
Figures are medians of CPU time on one thread, with the files in the page cache.
"""

import argparse
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from itertools import cycle
from pathlib import Path

import psutil
import torch
from encode import medians
from everything import processor
from other_process import OtherProcess, serve

import midway_hub as mh
from midway_hub._utils import console
from midway_hub.cli import app

ROOT = Path(__file__).resolve().parents[2]
LENGTH = 8  # frames of a window
COLLECTION = 5000  # videos
ROUNDS = 11
CPU = torch.device("cpu")


def features(*arguments: object) -> None:
    app(["features", *map(str, arguments), "--device", "cpu"], standalone_mode=False)


def copy_files(source: Path, target: Path, count: int) -> Path:
    for number, file in zip(range(count), cycle(sorted(source.rglob("*.safetensors"))), strict=False):
        (target / str(number)).mkdir(parents=True)
        shutil.copy(file, target / str(number))
    return target


def read_windows(read: Callable[[int], object], count: int, windows: int) -> None:
    for index in random.Random(0).choices(range(count), k=windows):
        read(index)


def windows_per_second(folder: Path, windows: int) -> list[float]:
    """Return the rates of random windows from a folder, and from the same rows in a memory-mapped Arrow table."""
    import datasets

    datasets.disable_progress_bars()
    tables = []
    for video in mh.FeatureDataset(folder):
        rows = len(video["latents"])
        columns = {key: value[:rows].numpy() for key, value in video.items() if key not in ("source", "grid")}
        types = {key: datasets.Value(str(value.dtype)) for key, value in columns.items()}
        for key, value in columns.items():
            if value.ndim > 1:  # lists of a fixed length are what `datasets` reads fastest
                types[key] = datasets.List(types[key], length=value[0].size)
                columns[key] = list(value.reshape(rows, -1))
        tables.append(datasets.Dataset.from_dict(columns, features=datasets.Features(types)))
    datasets.concatenate_datasets(tables).save_to_disk(folder.with_suffix(".arrow"))
    table = datasets.load_from_disk(folder.with_suffix(".arrow")).with_format("torch")

    data = mh.FeatureDataset(folder, LENGTH)
    cases = {
        "ours": partial(read_windows, data.__getitem__, len(data), windows),
        "datasets": partial(read_windows, lambda row: table[row : row + LENGTH], len(table) - LENGTH, windows),
    }
    return [windows / seconds for seconds in medians(cases, ROUNDS, CPU, time.process_time).values()]


def print_memory(folder: str) -> None:
    """Print by how many resident bytes this process grows while it opens a folder and reads 10,000 windows."""
    mh.FeatureDataset(Path(folder, "0"))[0]  # the memory of the imports differs between processes
    before = psutil.Process().memory_info().rss
    data = mh.FeatureDataset(folder, LENGTH)
    read_windows(data.__getitem__, len(data), 10_000)
    print(psutil.Process().memory_info().rss - before)


def kilobytes_per_video(small: Path, large: Path) -> float:
    before, after = (
        int(subprocess.check_output([sys.executable, __file__, each, "--memory"])) for each in (small, large)
    )
    return (after - before) / (COLLECTION - COLLECTION // 10) / 1000


def opening(work: Path) -> Callable[[], object]:
    if hasattr(mh, "FeatureDataset"):
        return partial(mh.FeatureDataset, work / "collection", LENGTH)
    return partial(mh.load_features, work / "collection")


def rerun(work: Path) -> Callable[[], object]:
    """Extract a frame of each of many copies of a video with a tiny model, and return the same call."""
    from midway_hub.jobs.features import extract_features

    net = mh.MidwayNetwork.from_pretrained("midway_pico")
    options = {"end": 1, "keep": ["cls"], "processor": net.image_processor.with_short_side(16)}
    run = partial(extract_features, net, work / "inputs", tempfile.mkdtemp(dir=work), **options)
    run()
    return run


def beside_earlier_build(work: Path, revision: str) -> list[list[float]]:
    """Return the seconds of this build and of an earlier one, for `opening` and for `rerun`."""
    from midway_hub.media.video.writer import write_video

    (work / "earlier").mkdir()
    archive = subprocess.check_output(["git", "archive", revision], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", work / "earlier"], input=archive, check=True)
    (work / "inputs").mkdir()
    write_video(work / "clip.mp4", torch.zeros(2, 16, 16, 3, dtype=torch.uint8).numpy(), fps=10)
    for number in range(COLLECTION):
        shutil.copy(work / "clip.mp4", work / "inputs" / f"{number}.mp4")

    command = [sys.executable, __file__, str(work), "--serve"]
    builds = {str(folder): OtherProcess(command, PYTHONPATH=str(folder)) for folder in (ROOT, work / "earlier")}

    def clock() -> float:
        return sum(sum(psutil.Process(build.pid).cpu_times()[:2]) for build in builds.values())

    seconds = []
    try:
        for case in ("opening", "rerun"):
            if not all([build.prepare(case) for build in builds.values()]):  # noqa: C419  # both are prepared
                raise SystemExit(f"{case} failed")
            seconds.append([*medians(dict(builds), ROUNDS, CPU, clock).values()])
    finally:
        for build in builds.values():
            build.close()
    return seconds


def precisions(video: Path, work: Path) -> list[float]:
    """Return the seconds of the command in float16 and in float32."""
    cases = {
        dtype: partial(features, video, "--end", 60, "--dtype", dtype, "-o", work / "precision.npz")
        for dtype in ("float16", "float32")
    }
    return [*medians(cases, 3, CPU, time.process_time).values()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("videos", type=Path)
    parser.add_argument("--against", metavar="REV", default="8cf6dfdd", help="a build without FeatureDataset")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--memory", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    torch.set_num_threads(1)
    if options.serve:
        return serve({"opening": partial(opening, options.videos), "rerun": partial(rerun, options.videos)})
    if options.memory:
        return print_memory(options.videos)

    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        for name, keep in {"vectors": "cls", "maps": "cls,last"}.items():
            features(options.videos, "--end", 30, "--motion", "--keep", keep, "--size", "224x392", "-o", work / name)
        tenth = copy_files(work / "vectors", work / "tenth", COLLECTION // 10)
        collection = copy_files(work / "vectors", work / "collection", COLLECTION)
        opened, repeated = beside_earlier_build(work, options.against)
        figures = {
            "windows/s of vectors and latents; datasets": windows_per_second(tenth, 2000),
            "windows/s with patch maps; datasets": windows_per_second(
                copy_files(work / "maps", work / "forty", 40), 200
            ),
            f"seconds to open {COLLECTION} videos; the earlier load_features": opened,
            f"seconds of a rerun on {COLLECTION} finished files; the earlier build": repeated,
            "seconds of features in float16; float32": precisions(min(options.videos.rglob("*.mp4")), work),
        }
        memory = kilobytes_per_video(tenth, collection)

    rows = [
        [name, f"{ours:.4g}", f"{baseline:.4g}", f"{ours / baseline:.2f}"] for name, (ours, baseline) in figures.items()
    ]
    console.table(processor(), ["measure; baseline", "ours", "baseline", "ratio"], rows)
    print(f"memory after 10,000 windows: {memory:.2f} KB more for each further video")
    return None


if __name__ == "__main__":
    main()
