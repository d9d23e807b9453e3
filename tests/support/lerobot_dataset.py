"""A LeRobot dataset that is made by its documentation, with real videos."""

import json
from pathlib import Path

import pyarrow as pa
from pyarrow import parquet
from video_clips import write_clip

RATE, LENGTHS = 10, (5, 3)
CAMERA = "observation.images.top"


def make_dataset(root: Path, cameras=(CAMERA,), version="v3.0") -> Path:
    """Two episodes in one parquet file and one video per camera, as `lerobot` lays them out."""
    rows = {"timestamp": [], "frame_index": [], "episode_index": [], "index": [], "task_index": [], "action": []}
    episodes = []
    for episode, length in enumerate(LENGTHS):
        first = len(rows["index"])
        record = {"episode_index": episode, "length": length, "tasks": ["push"], "stats/action/mean": [0.0, 0.0]}
        record |= {"data/chunk_index": 0, "data/file_index": 0, "dataset_from_index": first}
        record |= {"dataset_to_index": first + length, "meta/episodes/chunk_index": 0, "meta/episodes/file_index": 0}
        for camera in cameras:
            record |= {f"videos/{camera}/chunk_index": 0, f"videos/{camera}/file_index": 0}
            record |= {
                f"videos/{camera}/from_timestamp": first / RATE,
                f"videos/{camera}/to_timestamp": (first + length) / RATE,
            }
        episodes.append(record)
        rows["timestamp"] += [frame / RATE for frame in range(length)]
        rows["frame_index"] += range(length)
        rows["episode_index"] += [episode] * length
        rows["index"] += range(first, first + length)
        rows["task_index"] += [0] * length
        rows["action"] += [[float(frame), 0.0] for frame in range(length)]
    scalar = {name: {"dtype": "int64", "shape": [1], "names": None} for name in rows if name.endswith("index")}
    features = {"timestamp": {"dtype": "float32", "shape": [1], "names": None}, **scalar}
    features["action"] = {"dtype": "float32", "shape": [2], "names": ["x", "y"]}
    features |= {
        camera: {"dtype": "video", "shape": [96, 128, 3], "names": ["height", "width", "channels"]}
        for camera in cameras
    }
    info = {
        "codebase_version": version, "fps": RATE, "features": features, "total_episodes": 2, "total_frames": 8,
        "total_tasks": 1, "chunks_size": 1000, "splits": {"train": "0:2"}, "robot_type": None,
        "data_path": "data/chunk-{chunk_index:03d}/file-{file_index:03d}.parquet",
        "video_path": "videos/{video_key}/chunk-{chunk_index:03d}/file-{file_index:03d}.mp4",
    }  # fmt: skip
    for folder in ("data/chunk-000", "meta/episodes/chunk-000", *(f"videos/{camera}/chunk-000" for camera in cameras)):
        (root / folder).mkdir(parents=True)
    types = {"timestamp": pa.float32(), "action": pa.list_(pa.float32(), 2)}
    table = pa.table({name: pa.array(values, types.get(name, pa.int64())) for name, values in rows.items()})
    parquet.write_table(table, root / "data/chunk-000/file-000.parquet", row_group_size=5)
    parquet.write_table(pa.Table.from_pylist(episodes), root / "meta/episodes/chunk-000/file-000.parquet")
    parquet.write_table(pa.table({"task_index": [0], "task": ["push"]}), root / "meta/tasks.parquet")
    (root / "meta/info.json").write_text(json.dumps(info))
    (root / "meta/stats.json").write_text(json.dumps({"action": {"mean": [0.0, 0.0]}}))
    for number, camera in enumerate(cameras):
        write_clip(root / f"videos/{camera}/chunk-000/file-000.mp4", 8 + number, rate=RATE)
    return root
