"""The default flow in ONNX Runtime and OpenVINO, beside PyTorch and OpenCV's DIS, on the same frames and one thread.

python benchmarks/speed/exported_flow.py [VIDEO]
"""

import argparse
import tempfile
import time
from functools import partial
from pathlib import Path

import cv2
import numpy as np
import torch
from encode import medians

import midway_hub as mh
from midway_hub._utils import console
from midway_hub._utils.telemetry import disable_telemetry
from midway_hub.export.runtime import Run
from midway_hub.export.writing import export_part
from midway_hub.registry import FLOW_MODEL

SIZE = (360, 640)


def in_onnx_runtime(path: Path) -> Run:
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(path, options)
    return lambda frames: session.run(None, {f"frames_{number}": frame for number, frame in enumerate(frames)})


def in_openvino(path: Path) -> Run:
    import openvino

    return openvino.Core().compile_model(path, "CPU", {"INFERENCE_PRECISION_HINT": "f32", "INFERENCE_NUM_THREADS": 1})


@torch.no_grad()
def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("video", type=Path, nargs="?", default=mh.sample_clip())
    parser.add_argument("--rounds", type=int, default=25)
    options = parser.parse_args()
    disable_telemetry()
    torch.set_num_threads(1)
    cv2.setNumThreads(1)

    with mh.open_video(options.video) as video:
        frames = [cv2.resize(frame, SIZE[::-1]) for frame in video.get_frames([0, 1])]
    net = mh.MidwayNetwork.from_pretrained(FLOW_MODEL)
    pixels = net.image_processor(frames)["pixel_values"].contiguous().split(1)
    expected = mh.flow(*frames, model=net).flow
    dis = cv2.DISOpticalFlow_create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)
    cases = {
        "PyTorch": partial(net.flow, *pixels, prefer_nearest=True),
        "DIS": partial(dis.calc, *(cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in frames), None),
    }

    exports = {}
    with tempfile.TemporaryDirectory() as folder:
        for name, file, load in (("ONNX Runtime", "flow.onnx", in_onnx_runtime), ("OpenVINO", "flow.xml", in_openvino)):
            console.say(f"exporting {file}")
            started = time.process_time()
            export_part(net, Path(folder, file), part="flow", size=SIZE)
            elapsed = time.process_time() - started
            cases[name] = partial(load(Path(folder, file)), [each.numpy() for each in pixels])
            difference = np.linalg.norm(cases[name]()[0][0].transpose(1, 2, 0) - expected, axis=-1).mean()
            exports[name] = [f"{elapsed:.0f}", f"{difference:.1e}"]
        seconds = medians(cases, options.rounds, torch.device("cpu"), time.process_time)

    header = ["runtime", "speed over PyTorch", "CPU seconds to export", "mean difference in pixels"]
    rows = [[name, f"{seconds['PyTorch'] / each:.2f}", *exports.get(name, ["", ""])] for name, each in seconds.items()]
    console.table("Flow of one pair at {}×{}".format(*SIZE), header, rows)


if __name__ == "__main__":
    main()
