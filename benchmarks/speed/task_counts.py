"""What each task asks of a GPU per frame: kernels, waits for the device, arithmetic and transfers.

    python benchmarks/speed/task_counts.py VIDEO.mp4
    python benchmarks/speed/task_counts.py VIDEO.mp4 --tasks flow track --lines

These are counts on a simulated device, not times; `gpu_day.py` times the same tasks. Kernels are the operations that
are neither views nor allocations. A shorter run is subtracted, which removes what happens once per video.
The device computes on the CPU, so a task takes minutes.
"""

import argparse
from pathlib import Path

from counts import REQUIREMENTS, Cost, counted, is_supported, pretend_gpu, print_header, print_lines, print_row
from video_tasks import BASELINE_BATCH, BASELINES, FRAMES, TASKS, Run, run_lengths

LABELS = {
    **BASELINES,
    "flow_dinov2": "`flow` with `midway_dinov2_v3`",
    "segment_motion": "`segment_motion` by features",
}
WARM_UP_FRAMES = 2


def count_difference(run: Run, short: int, long: int) -> tuple[Cost, int]:
    """Return what a long run costs beyond a short one, and how many more frames it processes."""
    run(WARM_UP_FRAMES)
    with counted() as short_cost:
        short_frames = run(short)
    with counted() as cost:
        frames = run(long)

    cost.kernels.subtract(short_cost.kernels)
    cost.waits.subtract(short_cost.waits)
    cost.flop -= short_cost.flop
    cost.transferred -= short_cost.transferred
    return cost, frames - short_frames


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("video", type=Path, help="it needs 1.5 times --frames frames, and one more")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--frames", type=int, default=FRAMES, help="frames to measure; use at least two whole batches")
    parser.add_argument("--lines", action="store_true", help="name the lines that wait and that launch most")
    options = parser.parse_args()
    if not is_supported():
        parser.error(REQUIREMENTS)
    if options.frames < 1:
        parser.error(f"--frames must be positive, got {options.frames}")

    task_lengths = run_lengths(options.video, options.frames)
    baseline_lengths = run_lengths(options.video, min(options.frames, 2 * BASELINE_BATCH))
    print_header("frame")
    with pretend_gpu():
        for name in options.tasks:
            run = TASKS[name](options.video, "cuda")
            cost, frames = count_difference(run, *(baseline_lengths if name in BASELINES else task_lengths))
            if not frames:
                parser.error(f"--frames {options.frames} is too few for {name}")
            print_row(LABELS.get(name, f"`{name}`"), cost, frames)
            if options.lines:
                print_lines(cost, frames)


if __name__ == "__main__":
    main()
