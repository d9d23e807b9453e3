"""What one optimizer step of the paper's recipes asks of a GPU: kernels, waits for the device, arithmetic, transfers.

    python benchmarks/speed/step_counts.py
    python benchmarks/speed/step_counts.py --steps flow --lines

These are counts on a simulated device, not times. The networks have their full size and random weights, and the data
are synthetic scenes. The counted step is one that is logged. Kernels are neither views nor allocations; an operation
on a list of tensors, such as the optimizer's, counts as one. The device computes on the CPU, so a recipe takes minutes.
"""

import argparse

from counts import REQUIREMENTS, Cost, counted, is_supported, pretend_gpu, print_header, print_lines, print_row

PRETRAINING = "data.source=synthetic data.visits_per_step={batch} data.pairs_per_visit=1"
FINETUNING = "start.weights=null data.source=world data.batch_size={batch}"
STEPS = {
    "pretraining": ("paper/bdd_vits", PRETRAINING),
    "flow": ("paper/flow_vits", f"{FINETUNING} data.parts=[] data.world.size=[224,224]"),
    "segmentation": ("paper/segmentation_bdd_linear_vits", f"{FINETUNING} data.dataset=null data.world.size=[512,512]"),
}
"""Recipes, and the overrides that let them run without a dataset or a checkpoint."""


def count_step(recipe: str, overrides: str) -> Cost:
    """Return the cost of the second of three steps. The first sets up the optimizer, and the last loads no data."""
    from gpu_scenarios import prepare_step

    stepper, feed = prepare_step(recipe, f"{overrides} epochs=null steps=3")
    if stepper.scaler:  # from its usual initial scale, fp16 overflows and skips the first updates
        stepper.scaler.load_state_dict(stepper.scaler.state_dict() | {"scale": 1.0})
    for step in range(2):
        with counted() as cost:
            if not stepper.take(step, feed, stop=False, save=False, read=True).good:
                raise SystemExit(f"step {step} of {recipe} was skipped for a non-finite loss or gradient")
    return cost


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", nargs="+", choices=STEPS, default=list(STEPS))
    parser.add_argument("--batch", type=int, default=1, help="pairs or images of a step")
    parser.add_argument("--lines", action="store_true", help="name the lines that wait and that launch most")
    options = parser.parse_args()
    if not is_supported():
        parser.error(REQUIREMENTS)

    print_header(f"step at batch size {options.batch}")
    with pretend_gpu():
        for name in options.steps:
            recipe, overrides = STEPS[name]
            cost = count_step(recipe, overrides.format(batch=options.batch))
            print_row(f"`{recipe}`", cost, 1)
            if options.lines:
                print_lines(cost, 1)


if __name__ == "__main__":
    main()
