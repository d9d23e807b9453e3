"""The speed of `FeatureDataset`: reading windows, opening a table, starting a worker, and the bytes that it reads.

    python benchmarks/speed/feature_dataset.py VIDEOS

The default model encodes the first 30 frames of each video in the folder VIDEOS. These files are then copied under
other names, for collections of up to 100,000 videos, which takes 4 GB of temporary space. Times are medians of CPU time
on one thread, and assume that the files stay in the page cache. The bytes read with a cold cache are measured only
on Linux.
"""

import argparse
import json
import os
import random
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

import midway_hub as mh
from midway_hub._utils import console
from midway_hub._utils.files.arrays import safetensors_header
from midway_hub.cli import app
from midway_hub.inference.core.array_files import read_layout, read_rows
from midway_hub.media.lists.locations import LOCATION, Location, ReferenceMaker

LENGTH = 8  # frames of a window
CLASSES = 100
INTERVALS = 7  # per video
ROUNDS = 5
CPU = torch.device("cpu")

# In a process of its own, because a spawned worker imports whatever the main module does
WORKER_START = """
import os, statistics, sys
import torch
from torch.utils.data import DataLoader, TensorDataset
import midway_hub as mh

def seconds(data, collate):
    before = sum(os.times()[2:4])
    list(DataLoader(data, sampler=[0], num_workers=1, multiprocessing_context="spawn", collate_fn=collate))
    return sum(os.times()[2:4]) - before

ours = mh.FeatureDataset(sys.argv[1], 8, table=sys.argv[2])
rounds = [(seconds(ours, ours.collate), seconds(TensorDataset(torch.zeros(8)), None)) for _ in range(5)]
print(*map(statistics.median, zip(*rounds)))
"""


def features(*arguments: object) -> None:
    app(["features", *map(str, arguments), "--device", "cpu"], standalone_mode=False)


def make_collection(source: Path, target: Path, count: int, frames: int | None = None) -> Path:
    """Copy the first frames of some files as the features of a table of `count` videos, which `table_of` names."""
    originals = []
    for file in sorted(source.rglob("*.safetensors")):
        metadata, layout = read_layout(file)
        arrays = read_rows(file, layout, dict.fromkeys(layout, slice(frames)))
        described = {name: (layout[name].code, array.shape, array.nbytes) for name, array in arrays.items()}
        originals.append((metadata, described, b"".join(array.tobytes() for array in arrays.values())))

    rows = ["path,label,split"]
    make_reference = ReferenceMaker(table_of(target))
    for number, (metadata, described, data) in zip(range(count), cycle(originals), strict=False):
        label, name = f"class{number % CLASSES}", f"{number}.mp4"
        row = make_reference(f"{target.name}/{label}/{name}", "train")
        location = Location.of_video(target / label / name, depth=2, rows=[row.digest])
        paths = {"source_name": json.dumps([name]), LOCATION: location.to_json()}
        (target / label).mkdir(parents=True, exist_ok=True)
        (target / label / f"{name}.safetensors").write_bytes(safetensors_header(described, metadata | paths) + data)
        rows.append(f"{row.path},{label},train")
    table_of(target).write_text("\n".join(rows), encoding="utf-8")
    return target


def table_of(folder: Path) -> Path:
    return folder.with_suffix(".csv")


def write_intervals(folder: Path) -> Path:
    """Write a table with overlapping intervals of each video of a collection. Each is within the first two frames."""
    header, *videos = table_of(folder).read_text(encoding="utf-8").splitlines()
    draw = random.Random(0)
    rows = [f"{video},0.00,{draw.uniform(0.001, 0.01):.6f}" for video in videos for _ in range(INTERVALS)]
    table = folder.with_name("intervals.csv")
    table.write_text("\n".join([f"{header},time_start,time_end", *rows]), encoding="utf-8")
    return table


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

    data = mh.FeatureDataset(folder, LENGTH, table=table_of(folder))
    cases = {
        "ours": partial(read_windows, data.__getitem__, len(data), windows),
        "datasets": partial(read_windows, lambda row: table[row : row + LENGTH], len(table) - LENGTH, windows),
    }
    return [windows / seconds for seconds in medians(cases, ROUNDS, CPU, time.process_time).values()]


def seconds_to_open(small: Path, large: Path) -> dict[str, float]:
    cases = {
        "folder": partial(mh.FeatureDataset, small),
        "table": partial(mh.FeatureDataset, small, table=table_of(small), split="train"),
        "intervals": partial(mh.FeatureDataset, small, table=write_intervals(small), split="train"),
        "large table": partial(mh.FeatureDataset, large, table=table_of(large), split="train"),
    }
    return medians(cases, ROUNDS, CPU, time.process_time)


def seconds_to_start_a_worker(folder: Path) -> list[float]:
    """Return the CPU time of a spawned worker that reads one item, of this dataset and of a `TensorDataset`."""
    return [
        *map(float, subprocess.check_output([sys.executable, "-c", WORKER_START, folder, table_of(folder)]).split())
    ]


def cold_kibibytes(folder: Path) -> list[float]:
    """Return the KiB that the disk delivers for a window of vectors and latents, and for plain reads of its rows."""
    files = sorted(folder.rglob("*.safetensors"))
    first = 10  # frame of the window
    ours = plain = 0
    os.sync()
    for file in files:
        data = mh.FeatureDataset(file, LENGTH, keys=["cls", "latents"])
        item = data[first]
        layout = read_layout(file)[1]
        latents = min(
            (name for name in layout if name.startswith("latents")), key=lambda name: int(name.split("_")[-1])
        )
        names = {"frame_indices": "frame_indices", "timestamps": "timestamps", "cls": "cls", "latents": latents}
        ranges = [(item[key].nbytes, layout[name].offset + first * item[key][0].nbytes) for key, name in names.items()]
        ours += bytes_from_disk(file, partial(data.__getitem__, first))
        plain += bytes_from_disk(file, partial(read_ranges, file, ranges))
    return [ours / len(files) / 1024, plain / len(files) / 1024]


def read_ranges(file: Path, ranges: list[tuple[int, int]]) -> None:
    with file.open("rb") as stream:
        for size, offset in ranges:
            os.pread(stream.fileno(), size, offset)


def bytes_from_disk(file: Path, read: Callable[[], object]) -> int:
    with file.open("rb") as stream:
        os.posix_fadvise(stream.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    before = psutil.Process().io_counters().read_bytes
    read()
    return psutil.Process().io_counters().read_bytes - before


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("videos", type=Path)
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    torch.set_num_threads(1)

    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        for name, keep in {"vectors": "cls", "maps": "cls,last"}.items():
            features(options.videos, "--end", 30, "--motion", "--keep", keep, "--size", "224x392", "-o", work / name)
        vectors = make_collection(work / "vectors", work / "500", 500)
        maps = make_collection(work / "maps", work / "40", 40)
        opening = seconds_to_open(
            *(make_collection(work / "vectors", work / str(count), count, frames=2) for count in (10_000, 100_000))
        )
        figures = {
            "windows/s of vectors and latents; datasets": windows_per_second(vectors, 2000),
            "windows/s with patch maps; datasets": windows_per_second(maps, 200),
            "seconds to open 10,000 videos with a table; without": [opening["table"], opening["folder"]],
            "seconds to open 100,000 videos with a table; 10,000": [opening["large table"], opening["table"]],
            "seconds to open 70,000 intervals of 10,000 videos; those videos": [opening["intervals"], opening["table"]],
            "CPU seconds to start a worker; TensorDataset": seconds_to_start_a_worker(vectors),
        }
        if sys.platform == "linux":
            figures["KiB read for a window with a cold cache; plain reads"] = cold_kibibytes(maps)

    rows = [
        [name, f"{ours:.4g}", f"{baseline:.4g}", f"{ours / baseline:.2f}"] for name, (ours, baseline) in figures.items()
    ]
    console.table(processor(), ["measure; baseline", "ours", "baseline", "ratio"], rows)


if __name__ == "__main__":
    main()
