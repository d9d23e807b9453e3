"""What runs on a simulated CUDA device. The simulation cannot be undone, so this is a program of its own:

    python gpu_scenarios.py WORK_FOLDER [SCENARIO ...]

It writes `results.json`: by scenario, the exception, what CUDA or MPS would have refused, and the synchronisations of
a training step. Refusals are recorded instead of raised, so one pass covers both kinds of device.
"""

import contextlib
import json
import shutil
import sys
import threading
import traceback
from functools import partial
from itertools import islice
from pathlib import Path
from unittest.mock import Mock, patch

import numpy as np
import pytest
import torch
from commands import invoke
from disc_clips import disc_frames
from PIL import Image
from pretend_gpu import counted, pretend_gpu
from pretend_streams import Event, Stream
from safetensors.torch import load_file
from small_scenes import FEW_TILES
from tiny_networks import make_tiny_net
from training_runs import with_small_golden_outputs, without_plots

import midway_hub
from midway_hub import MidwayNetwork, open_video
from midway_hub._utils.transfer import Download, send_batch, to_device
from midway_hub.analysis.coarse_flow import coarse_flow
from midway_hub.analysis.pca import PcaBasis, motion_path
from midway_hub.analysis.perturbation import perturbation_heatmaps
from midway_hub.batching import Batcher, HostRows
from midway_hub.cli import app as hub_commands
from midway_hub.inference.masks.smoothing import smooth_along_flow
from midway_hub.media.samples import sample_clip
from midway_hub.media.video.writer import write_video
from midway_hub.models.processing.validation import need_finite
from midway_hub.tracking.moving.background import Background
from midway_hub.tracking.moving.by_features import Appearance, MotionCues
from midway_hub.tracking.objects.refiner import refine_moving
from midway_hub.training.__main__ import app as training_commands
from midway_hub.training.data.dataset import RawFrames
from midway_hub.training.engine.feed import Feed
from midway_hub.training.engine.numerics import preserved_numerics
from midway_hub.training.engine.processes import Collectives, make_fabric
from midway_hub.training.engine.resources import USABLE_FRACTION
from midway_hub.training.engine.step import OptimizerStep, _Forward
from midway_hub.training.evaluation.patch_flow import flow_scores
from midway_hub.training.methods import all_methods
from midway_hub.training.recipes import kind_of
from midway_hub.training.report.audit_page import write_audit
from midway_hub.training.runs.run import kind

ENGINE = "engine.accelerator=cuda engine.devices=1 engine.progress=false data.workers=0"
SCENES = "data.world.size=[64,64] data.world.textures.tiles=4 data.world.textures.tile_size=64"
PAIRS = "data.visits_per_step=1 data.pairs_per_visit=2 data.augment=cpu"  # as on MPS
DYNAMICS = "model.levels=[0] model.midway_depth=1 model.predictor_depth=1"
NETWORK = f"model.embed_dim=48 model.depth=2 model.num_heads=4 {DYNAMICS}"
PAPER = (
    f"{PAIRS} {NETWORK} model.motion_dim=24 method.head.hidden=32 method.head.prototypes=64 views.global_size=32 "
    "views.local_size=16 views.dense_size=32 data.source=frames data.path=frames data.pattern=* data.gap.frames=[1,2]"
)
FINETUNING = (
    f"{SCENES} data.batch_size=2 start.model.depth=2 start.model.levels=[0] start.model.midway_depth=1 "
    "start.model.predictor_depth=1"
)
UNTRAINED = f"{FINETUNING} start.weights=null start.model.embed_dim=48 start.model.num_heads=4 data.source=world"
OWN_SETTINGS = {
    "densecl": f"{NETWORK} method.queue=64",
    "latent_dynamics": "model.levels=[1]",
    "projected_dynamics": "steps=2",  # its projection is fitted on as many pairs as the run has
}
TEXTURED_FRAMES = (140, 141, 142)  # of the sample clip


def run(app, line):
    result = invoke(app, *line.split())
    assert result.exit_code == 0, result.output


def frames():
    return [Image.open(path) for path in sorted(Path("frames/clip").iterdir())]


def inference(name):
    """Every output of a bundled checkpoint is that of the CPU."""
    outputs = {}
    for device in ("cpu", "cuda"):
        net = MidwayNetwork.from_pretrained(name, device=device)
        pixels = net.image_processor.with_short_side(64)(frames())["pixel_values"].to(device)
        source, target = pixels[:1], pixels[1:2]
        with torch.no_grad():
            outputs[device] = [net.encode(source).last, net.flow(source, target).flow]
            outputs[device] += net.infer_motion(source, target).latents if net.config.dynamics else []
            outputs[device] += [net.segment(source).logits] if net.has_segmentation_head else []
    assert all(output.is_cuda for output in outputs["cuda"])
    torch.testing.assert_close([output.cpu() for output in outputs["cuda"]], outputs["cpu"], rtol=1e-3, atol=1e-3)


@torch.no_grad()
def analysis():
    """Heatmaps, their scores and principal components, inside the caller's autocast."""
    net = MidwayNetwork.from_pretrained("midway_pico", device="cuda")
    pixels = torch.rand(2, 3, 32, 32).cuda()
    with torch.autocast("cuda"):
        motion = net.infer_motion(pixels[:1], pixels[1:])
        flow = coarse_flow(perturbation_heatmaps(net, motion, draws=2)[None], patch_size=net.config.patch_size)
        assert flow_scores(flow, torch.zeros(1, 2, 32, 32).cuda(), patch_size=net.config.patch_size).epe >= 0
        features = net.encode(pixels).last
        assert PcaBasis.fit(features).colours(features[0]).dtype == torch.float32
        assert motion_path(torch.rand(3, 2, 4).cuda()).points.shape == (3, 2)
    assert midway_hub.features("clip.mp4", model=net, size=32).plot().size == (112, 64)
    assert midway_hub.perturb("clip.mp4", at=(20, 20), model=net, size=32, draws=1).peaks.shape == (1, 2)


def mask_refiner():
    """Both of its uses give the masks of the CPU, and the windows of four frames wait for the device once."""
    clip, labels = disc_frames([{1: (30 + 4 * number, 30)} for number in range(4)])
    images = [torch.from_numpy(frame).permute(2, 0, 1) for frame in clip]
    masks = [torch.from_numpy(each)[None, None].float() for each in labels]
    outputs = {}
    for device in ("cpu", "cuda"):
        net = MidwayNetwork.from_pretrained("dinov2_small", device=device)
        tracked = midway_hub.propagate(clip[:2], labels[0], model=net, size=112, device=device).labels
        batcher = Batcher(net.device)
        smoothed = smooth_along_flow(batcher, images, [0, 3], lambda positions: [masks[each] for each in positions])
        SEEN.waits.clear()
        outputs[device] = [torch.tensor(tracked).float(), *smoothed, *refine_moving(net, batcher, images, masks)]
    assert sum(SEEN.waits.values()) == 1, SEEN.waits
    differences = [float((first - second).abs().mean()) for first, second in zip(*outputs.values(), strict=True)]
    assert max(differences) < 1e-3, differences


def audit():
    net = MidwayNetwork.from_pretrained("./tiny", device="cuda")
    write_audit(net, Path("out/audit"), videos=[sample_clip()], worlds=40, size=32, textures=FEW_TILES)


def tracker_waits(task, **options):
    """Follow a disc through two batches of four frames; returns where the second synchronised with the device."""
    clip, labels = disc_frames([{1: (30 + 4 * number, 30)} for number in range(8)])
    prompt = labels[0] if task == "propagate" else [(30, 30), (100, 60)]
    results = getattr(midway_hub, task)(
        clip, prompt, size=64, batch=4, stream=True, device="cuda", progress=False, **options
    )
    for _ in range(4):
        next(results)
    SEEN.waits.clear()
    assert len(list(results)) == 4
    return dict(SEEN.waits)


def moving_disc():
    return disc_frames([{1: (30 + 12 * number, 40)} for number in range(6)])


def trackers():
    """Points and objects are those of the CPU, in batches that end within the clip."""
    clip, labels = moving_disc()
    outputs = {}
    for device in ("cpu", "cuda"):
        options = {"size": 64, "batch": 4, "device": device, "progress": False}
        points = midway_hub.track(clip, [(30, 40), (100, 60)], model="midway_pico_flow_v3", **options)
        objects = midway_hub.propagate(clip, labels[0], model="midway_pico", **options)
        outputs[device] = [points.tracks, points.confidence, objects.labels.sum((1, 2))]
    torch.testing.assert_close(outputs["cuda"], outputs["cpu"], rtol=0.01, atol=0.01)


def moving_objects(method, host_step, batches):
    """The masks are those of the CPU. A step on the host runs in workers, and the encoder on batches."""
    options = {"model": "midway_pico", "size": 64, "method": method, "keyframes": 2, "batch": 4, "progress": False}
    segment = partial(midway_hub.segment_motion, moving_disc()[0], **options)
    owner, name = host_step
    step, threads = getattr(owner, name), set()

    def recorded(*args):
        threads.add(threading.current_thread())
        return step(*args)

    with patch("midway_hub.tracking.moving.section.FITTED_FRAMES", 3):
        expected = segment(device="cpu").labels
        with patch.object(owner, name, recorded), patch.object(Appearance, "of_batch", wraps=Appearance.of_batch) as of:
            labels = segment(device="cuda").labels
    assert expected.any((1, 2)).all()
    assert (labels != expected).sum() < 0.01 * expected.sum()
    assert threads
    assert threading.current_thread() not in threads
    assert [len(call.args[1]) for call in of.call_args_list] == batches


@torch.inference_mode()
def counting():
    """Two copies and a product are counted; views and allocations are free."""
    with counted() as cost:
        matrix = torch.ones(2, 3).cuda()
        torch.empty_like(matrix)
        (matrix @ matrix.T).cpu()
    assert (cost.kernels.total(), cost.waits.total()) == (3, 2)
    assert cost.flop == 2 * 2 * 3 * 2
    assert cost.transferred == 4 * (6 + 4)


def task_waits(task, options):
    """Return the waits that 8 more frames cause, which are one more batch."""
    with open_video(sample_clip()) as video:
        clip = video.get_frames(range(60, 77))[:, ::8, ::10].copy()
    waits = []
    for count in (2, 9, 17):  # the first run loads the model
        SEEN.waits.clear()
        getattr(midway_hub, task)(clip[:count], device="cuda", batch=8, progress=False, **options)
        waits.append(SEEN.waits.copy())
    return dict(waits[2] - waits[1])


def task_stalls(task, options):
    """Return the waits that leave the device idle in two more batches, whose results have to be the CPU's."""
    with open_video(sample_clip()) as video:
        clip = video.get_frames(range(60, 81))[:, ::8, ::10].copy()
    run_on = partial(getattr(midway_hub, task), batch=4, progress=False, **options)
    expected = run_on(clip, device="cpu")
    stalls = []
    for count in (2, 13, 21):  # the first run loads the model
        with counted() as cost:
            result = run_on(clip[:count], device="cuda")
        stalls.append(cost.stalls)
    arrays = (getattr(each, each._ARRAYS[0]) if task in ("flow", "segment") else each for each in (result, expected))
    assert np.isclose(*arrays, atol=1e-3).mean() > 0.999
    return dict(stalls[2] - stalls[1])


def hooks():
    """A hook has seen the batch of the current result, and no later one."""
    net = midway_hub.MidwayNetwork.from_pretrained("midway_pico").cuda()
    frames = np.random.default_rng(0).integers(0, 256, (6, 32, 32, 3), np.uint8)
    calls = []
    net.student.blocks[0].register_forward_hook(lambda *_: calls.append(1))
    for task in (midway_hub.embed, midway_hub.features):
        calls.clear()
        assert [len(calls) for _ in task(frames, model=net, size=32, batch=2, stream=True)] == [1, 1, 2, 2, 3, 3]


def overlapped_failures():
    """A batch that is not finite, or too large, is repeated once the one before it has been read."""

    def invert(numbers):
        if len(numbers) > 2:
            raise torch.OutOfMemoryError("CUDA out of memory")
        inverse = 1 / to_device(np.float32(numbers), "cuda")
        need_finite(inverse, "the inverse")
        return HostRows(inverse)

    for batch in (2, 4):
        results = Batcher(torch.device("cuda"), batch).map(invert, [1, 2, 4, 8, 16, 0, 32, 64], lambda _: [(1, 1)])
        assert [*islice(results, 5)] == [1, 0.5, 0.25, 0.125, 0.0625]
        with pytest.raises(ValueError, match="the inverse"):
            next(results)


def transfers():
    """Batches go there and back while later ones are launched."""
    downloads = []
    for number in range(3):
        batch = send_batch(torch.full((4,), number).pin_memory(), torch.device("cuda"))
        downloads.append(Download(2 * batch))
    assert [download.wait().tolist() for download in downloads] == [[0] * 4, [2] * 4, [4] * 4]


def stream_mistakes():
    """The same is noticed to be wrong without any one of its waits, or if it reuses a buffer."""

    def reuse_a_buffer():
        buffer = torch.zeros(4).pin_memory()
        batch = send_batch(buffer, torch.device("cuda"))
        buffer += 1
        Download(batch).wait()

    with patch.object(Event, "synchronize"), pytest.raises(AssertionError):
        transfers()
    for mistake, program, faults in [
        (patch.object(Stream, "wait_stream"), transfers, 2),
        (patch.object(type(torch.zeros(1, device="cuda")), "record_stream"), transfers, 2),
        (contextlib.nullcontext(), reuse_a_buffer, 1),
    ]:
        with mistake, contextlib.suppress(AssertionError):
            program()
        assert len(SEEN.faults) == faults, SEEN.faults  # one for each direction
        SEEN.faults.clear()


def prepare_step(recipe, overrides):
    kind_of_run = kind(kind_of(recipe))
    training = kind_of_run(kind_of_run.load(recipe, f"{ENGINE} {overrides}".split()), Path("unused"))
    training.fabric = make_fabric(training.engine)
    training.collectives = Collectives(training.fabric, training.engine)
    training.open()
    stepper = OptimizerStep(training)
    stepper.wrap(False)
    return stepper, Feed(training.batches, 0, training.plan.run_length.steps)


def step(recipe, overrides):
    """One optimizer step; returns where it synchronised with the device."""
    stepper, feed = prepare_step(recipe, overrides)
    SEEN.waits.clear()
    assert stepper.take(0, feed, stop=False, save=False, read=True).loss_finite
    return dict(SEEN.waits)


@preserved_numerics()
def prefetching(recipe, overrides):
    """The next micro-batch is finished before a step waits for the device, and changes no value."""

    def train(*, ahead):
        stepper, feed = prepare_step(recipe, f"{overrides} epochs=null steps=2")
        calls = Mock(finish=Mock(wraps=stepper.batches.finish), wait=Mock())
        torch.manual_seed(0)
        with (
            patch.object(stepper.batches, "finish", calls.finish),
            patch.object(Event, "synchronize", lambda event, wait=Event.synchronize: (calls.wait(), wait(event))),
        ):
            steps = [stepper.take(step, feed, stop=not ahead, save=False, read=True) for step in range(2)]
        return [name for name, *_ in calls.mock_calls], [step.means for step in steps]

    (order, means), (plain_order, plain_means) = train(ahead=True), train(ahead=False)
    assert order == ["finish", "finish", "wait", "wait"]
    assert plain_order == ["finish", "wait", "finish", "wait"]
    assert means == plain_means


def numerics():
    """Augmentation on the device keeps the caller's TF32, and deterministic training avoids fused attention."""
    matmul = torch.backends.cuda.matmul
    with preserved_numerics():
        matmul.fp32_precision = "tf32"
        step("paper/bdd_vits", f"{PAPER} data.augment=device engine.precision=fp32 engine.deterministic=true")
        assert matmul.fp32_precision == "tf32"
        assert torch.is_deterministic_algorithms_warn_only_enabled()
        assert not torch.backends.cuda.mem_efficient_sdp_enabled()
    with preserved_numerics():
        assert not matmul.allow_tf32
        prepare_step("paper/bdd_vits", f"{PAPER} engine.tf32=true")
        assert matmul.allow_tf32


def pretrain_and_resume():
    """A run with probes; resumed from its first checkpoint, it arrives at the same weights."""
    probes = "probes.every_steps=2 probes.worlds=2 probes.size=32 probes.perturbation_worlds=1"
    length = "steps=2 engine.checkpoint_every_steps=1"
    run(training_commands, f"pretrain smoke {ENGINE} {SCENES} {PAIRS} {NETWORK} {probes} {length} --run-dir run")
    assert not json.loads(Path("run/run.json").read_text())["incidents"]
    last = Path("run/checkpoints/step_2")
    expected = load_file(last / "network.safetensors")
    shutil.rmtree(last)
    run(training_commands, "resume run probes.perturbation_worlds=0")
    torch.testing.assert_close(load_file(last / "network.safetensors"), expected, rtol=0, atol=0)


def on_card(memory, line):
    """Run a training command on a GPU with so many bytes; returns the samples of each forward pass of its steps."""
    with (
        patch("midway_hub.training.engine.loop.device_memory", return_value=memory),
        patch.object(_Forward, "forward", autospec=True, side_effect=_Forward.forward) as forward,
    ):
        run(training_commands, line)
    return [len(call.args[1]["dense"]) for call in forward.call_args_list]


def small_card():
    """A step is divided until it fits. It equals the whole step, and resumes on another card as it began."""
    options = (
        f"{PAPER} data.augment=auto data.pairs_per_visit=6 method.drop_path=0 method.warmup_epochs=0 epochs=null "
        "steps=2 validation.every_steps=0 engine.precision=fp32 engine.checkpoint_every_steps=1"
    )
    stepper, feed = prepare_step("paper/bdd_vits", options)
    assert isinstance(feed.peek()["payload"], RawFrames)
    memory = stepper.estimate_memory(feed.peek(), 1)
    start = f"pretrain paper/bdd_vits {ENGINE} {options} -o"
    assert on_card(2**40, f"{start} whole") == [6, 6]
    assert on_card(memory.needed(4) / USABLE_FRACTION + 1, f"{start} divided") == [3, 3, 3, 3]

    # After one step, AdamW's moments are those of its gradients.
    whole, divided = (torch.load(f"{name}/checkpoints/step_1/optimizer.pt") for name in ("whole", "divided"))
    assert all(group["fused"] for group in divided["param_groups"])
    torch.testing.assert_close(divided["state"], whole["state"], rtol=1e-3, atol=1e-6)

    last = Path("divided/checkpoints/step_2")
    expected = load_file(last / "network.safetensors")
    shutil.rmtree(last)
    assert on_card(2**40, f"{start} divided") == [3, 3]
    torch.testing.assert_close(load_file(last / "network.safetensors"), expected, rtol=0, atol=0)

    # Passes that cannot fit are divided further.
    shutil.rmtree("whole/checkpoints/step_2")
    assert on_card(memory.needed(1), f"{start} whole") == [1] * 6

    # A run that began without the fused optimizer stays without it.
    unfused = [{**group, "fused": None} for group in whole["param_groups"]]
    stepper.optimizer.load_state_dict({**whole, "param_groups": unfused})
    assert not any(group["fused"] for group in stepper.optimizer.param_groups)


def nano(recipe="nano", overrides="method.shift_only_steps=1"):
    """A whole run from random weights, with its cache of frames, its validation and its report."""
    with open_video(sample_clip()) as video:
        write_video("street.mp4", video.get_frames(range(138, 186))[:, ::4, ::4], fps=5)
    short = f"steps=2 data.visits_per_step=2 {overrides}"
    run(training_commands, f"pretrain {recipe} {ENGINE} {short} data.path=street.mp4 --run-dir runs/{recipe}")
    assert not json.loads(Path(f"runs/{recipe}/run.json").read_text())["incidents"]
    assert Path(f"runs/{recipe}/held_out_after.png").is_file() == (recipe in ("nano", "nano/midway", "nano/cmp"))


def finetune(task, recipe):
    evaluation = "evaluation.every_steps=1 evaluation.limit=1"
    run(training_commands, f"{task} {recipe} {ENGINE} {FINETUNING} {evaluation} steps=1 --run-dir {task}")
    assert "evaluation/" in Path(task, "metrics.jsonl").read_text()
    assert task in MidwayNetwork.from_pretrained(Path(task, "export")).config.to_json_string()


PAIR = "frames/clip/0.png frames/clip/1.png"
COMMANDS = {
    "features": "features frames/clip -o out/features --size 32",
    "motion": "motion clip.mp4 -o out/motion --size 32",
    "flow": f"flow {PAIR} -o out/flow.flo",
    "segment": "segment frames/clip/0.png -o out/segment.png -m midway_pico",
    "track": "track frames/clip --grid 2 -o out/track.mp4 -m midway_pico_flow",
    "propagate": "propagate frames/clip --mask mask.png --end 2 --size 32 -o out/objects.mp4 -m midway_pico",
    "segment-motion": "segment-motion frames/clip --end 2 --size 32 -o out/moving -m midway_pico",
    "fit-video": "fit-video frames/clip --frames 3 --size 32 --steps 2 -o out/fitted",
    "pca": "pca frames/clip/0.png -o out/pca.png --size 32 -m midway_pico",
    "perturb": f"perturb {PAIR} --at 20,20 --size 32 --draws 2 -o out/perturb.png -m midway_pico",
}
EVALUATIONS = {
    "flow": "flow -m midway_pico_fast",
    "dynamics": "dynamics -m midway_pico --draws 1",
}
EVALUATE_ON = "--dataset world --scenes 1 --scene-size 32x32 -s textures.tiles=2 --previews 0 --device cuda"
STEPS = {
    **{
        name: (f"small/{name}", f"{SCENES} {PAIRS} {OWN_SETTINGS.get(name, NETWORK)}") for name in sorted(all_methods())
    },
    "paper": ("paper/bdd_vits", PAPER),
    "paper, augmented on the device": ("paper/bdd_vits", f"{PAPER} data.augment=auto"),
    "flow": ("paper/flow_vits", f"{UNTRAINED} data.parts=[] data.crop=[64,64]"),
    "segmentation": ("paper/segmentation_bdd_linear_vits", f"{UNTRAINED} data.dataset=null"),
    "unsupervised flow": ("small/flow_unsupervised", f"{FINETUNING} task.unsupervised.occlusion_from=0"),
}
BATCHED_TASKS = {
    "flow": {},
    "segment": {"model": "midway_pico", "keyframes": 4},
    "embed": {"model": "midway_pico", "size": 32},
    "motion": {"model": "midway_pico", "size": 32},
}
SCENARIOS = {
    **{f"waits of {name}": partial(task_waits, name, options) for name, options in BATCHED_TASKS.items()},
    **{f"stalls of {name}": partial(task_stalls, name, options) for name, options in BATCHED_TASKS.items()},
    "overlapped failures": overlapped_failures,
    "hooks": hooks,
    "transfers": transfers,
    "stream mistakes": stream_mistakes,
    **{f"inference {name}": partial(inference, name) for name in ("midway_pico", "midway_pico_fast")},
    "analysis": analysis,
    "mask refiner": mask_refiner,
    "audit": audit,
    "waits of track": partial(tracker_waits, "track", model="midway_pico_flow_v3", features="midway_pico", keyframes=2),
    "waits of propagate": partial(tracker_waits, "propagate", model="midway_pico"),
    "trackers": trackers,
    "moving objects by features": partial(moving_objects, "features", (MotionCues, "of"), [3, 1]),
    "moving objects by subtraction": partial(moving_objects, None, (Background, "subtract"), [4, 2]),
    "counting": counting,
    **{f"command {name}": partial(run, hub_commands, f"{line} --device cuda") for name, line in COMMANDS.items()},
    **{
        f"evaluate {name}": partial(run, training_commands, f"evaluate {line} {EVALUATE_ON} -o out/evaluate_{name}")
        for name, line in EVALUATIONS.items()
    },
    **{f"step {name}": partial(preserved_numerics()(step), *arguments) for name, arguments in STEPS.items()},
    **{
        f"prefetching {name}": partial(prefetching, *STEPS[name])
        for name in ("paper, augmented on the device", "flow", "segmentation")
    },
    "numerics": numerics,
    "pretrain and resume": pretrain_and_resume,
    "small card": small_card,
    "nano": nano,
    "finetune flow": partial(finetune, "flow", "small/flow"),
    "finetune segmentation": partial(
        finetune, "segmentation", "segmentation_synthetic_small start.model.patch_size=16"
    ),
}
SLOW_SCENARIOS = {f"nano/{name}": partial(nano, f"nano/{name}", "") for name in all_methods()}  # run only by name
SEEN = None  # what the simulated device has recorded


def write_inputs():
    for folder in ("frames/clip", "out"):
        Path(folder).mkdir(parents=True)
    with open_video(sample_clip()) as video:
        images = [Image.fromarray(frame).resize((112, 64)) for frame in video.get_frames(TEXTURED_FRAMES)]
    for number, image in enumerate(images):
        image.save(f"frames/clip/{number}.png")
    Image.fromarray(np.pad(np.ones((24, 72), np.uint8), 20)).save("mask.png")
    write_video("clip.mp4", map(np.asarray, images), fps=25)
    make_tiny_net(depth=2, levels=(0,), patch_size=8).save_pretrained("tiny")


def main(work, *names):
    global SEEN
    results = {}
    with (
        contextlib.chdir(work),
        without_plots(),
        with_small_golden_outputs(),
        pretend_gpu(like_mps=True, strict=False) as SEEN,
    ):
        write_inputs()
        for name in names or SCENARIOS:
            SEEN.faults.clear()
            SEEN.ops.clear()
            try:
                result = {"waits": (SCENARIOS | SLOW_SCENARIOS)[name](), "error": None}
            except Exception:
                result = {"waits": None, "error": traceback.format_exc()}
            results[name] = {**result, "refused": list(SEEN.faults), "operations": [*map(str, SEEN.ops)]}
        Path("results.json").write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main(*sys.argv[1:])
