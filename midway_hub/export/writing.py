"""Export parts of a network to ONNX, OpenVINO and torch.export, and compare their outputs with PyTorch."""

import logging
import warnings
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.export import Dim, ExportedProgram

from midway_hub._utils.progress import Progress, no_progress
from midway_hub._utils.telemetry import disable_telemetry
from midway_hub.export.runtime import KEY, About, format_of, load
from midway_hub.hub.credits import encoder_origin, merged
from midway_hub.media.files import publish, whole_file
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.windows import pad_to, round_up

TOLERANCE = 1e-3  # largest difference from PyTorch, relative to the largest value
TOLERANCE_INT8 = 0.05  # the same with 8-bit weights
BLOCK = 32  # number of 8-bit weights that share a scale
MIN_PATCHES = 5  # per side of an input
MAX_PATCHES = 512  # per side of a dynamic input
MAX_OPTIMIZED_NODES = 5000  # larger graphs only have their constants folded: onnxscript's rewrites take quadratic time
TRACED = (14, 20)  # the patch grid that a dynamic export is traced at
COMPARED = ((9, 21), (16, 12), (14, 14))  # the patch grids that it is compared with PyTorch at
DEBUG_METADATA = ("stack_trace", "from_node", "nn_module_stack", "torch_fn")  # of the nodes of a program

PARTS = ("encoder", "motion", "flow", "segmentation")


class PartOfNetwork(nn.Module):
    """A module whose forward pass is one part of a network; `names` are those of its outputs.

    Args:
        net: The network.
        part: One of `PARTS`.

    Raises:
        MissingHeadError: The network lacks that head.
        ValueError: The part is unknown, or is `motion` and the network has no dynamics.
    """

    def __init__(self, net: MidwayNetwork, part: str) -> None:
        super().__init__()
        if part not in PARTS:
            raise ValueError(f"part must be one of {', '.join(PARTS)}, got {part!r}")
        if part == "flow":
            net.require_flow_head()
        if part == "segmentation":
            net.require_segmentation_head()
        if part == "motion" and not net.config.dynamics:
            raise ValueError("this checkpoint is an encoder without dynamics, so the motion part cannot be exported")
        self.net = net
        self.part = part
        self.frames = 2 if part in ("motion", "flow") else 1
        latents = tuple(f"{what}_{level}" for what in ("latents", "predicted") for level in net.config.levels)
        names = {"encoder": ("last", "cls"), "motion": latents, "flow": ("flow",), "segmentation": ("logits",)}
        self.names = names[part]

    def forward(self, *frames: Tensor) -> tuple[Tensor, ...]:
        """Compute the part's outputs from one or two normalised frames (B, 3, H, W)."""
        if self.part == "encoder":
            features = self.net.encode(*frames)
            return features.last, features.cls
        if self.part == "motion":
            motion = self.net.infer_motion(*frames)
            return *motion.latents, *motion.predicted
        return (self._flow(*frames) if self.part == "flow" else self.net.predict_classes(*frames),)

    def _flow(self, source: Tensor, target: Tensor) -> Tensor:
        """Estimate flow (B, 2, H, W); frames of a static size are padded as the head needs, and the flow is cropped."""
        height, width = source.shape[-2:]
        if not isinstance(height, int):
            return self.net.predict_flow(source, target)[:, :2]
        padded = self.net.flow_head.padded_size((height, width))
        return self.net.predict_flow(pad_to(source, padded), pad_to(target, padded))[:, :2, :height, :width]

    def example(self, size: tuple[int, int], batch: int = 2) -> tuple[Tensor, ...]:
        """Return fixed inputs with smooth moving blobs; on white noise, flow is too unstable to compare."""
        rows, columns = (max(side // 8, 1) for side in size)
        blobs = torch.randn(batch, 3, rows, columns, generator=torch.Generator().manual_seed(0))
        source = F.interpolate(blobs, size=size, mode="bicubic")
        return tuple(source.roll((2 * moved, 3 * moved), (-2, -1)) for moved in range(self.frames))


def export_part(
    net: MidwayNetwork,
    out: str | Path,
    *,
    part: str = "encoder",
    size: tuple[int, int] | None = None,
    int8: bool = False,
    source: str = "",
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Export a part of a network for `midway_hub.export.runtime.load`; its outputs are checked first.

    Args:
        net: The network, in eval mode, on the CPU, in float32.
        out: The file: .onnx, .xml (OpenVINO, with a .bin beside it) or .pt2 (torch.export).
        part: `encoder`, `motion`, `flow` or `segmentation`.
        size: Static height and width of the input, batch size 1; None: dynamic. Flow takes any size, the other
            parts multiples of the patch size.
        int8: Store the weights of matrix products in 8 bits (ONNX only).
        source: The checkpoint's name, recorded in the file.
        progress: Called with the stage, the number of steps completed and the total.

    Returns:
        The file's path and size, its inputs and outputs, and its largest difference from PyTorch.

    Raises:
        ValueError: The part, extension or size is invalid, the part needs a static size, or the exported outputs differ
            from PyTorch's.
    """
    out = Path(out)
    form = format_of(out)
    module = PartOfNetwork(net, part)
    patch = net.config.patch_size
    _check(net, part, size, form, int8=int8)
    disable_telemetry()  # torch's exporter may import ONNX Runtime too
    numbers = net.image_processor.normalisation
    encoder = net.config.encoder["source"] if net.config.encoder else net.config.encoder_source
    about = About(
        part=part,
        source=source,
        frames=module.frames,
        outputs=module.names,
        multiple=1 if part == "flow" and size is not None else patch,
        mean=tuple(numbers.mean),
        std=tuple(numbers.std),
        size=size,
        classes=net.segmentation_head.config.class_set().names if part == "segmentation" else (),
        origins=tuple(map(asdict, merged(net.origins, [encoder_origin(encoder)] if encoder else []))),
    )
    files = [out, out.with_suffix(".bin")] if form == "openvino" else [out]
    with torch.no_grad(), warnings.catch_warnings(), whole_file(out) as partial, ExitStack() as cleanup:
        cleanup.callback((weights := partial.with_suffix(".bin")).unlink, missing_ok=True)  # OpenVINO's second file
        warnings.simplefilter("ignore")  # of torch's own code
        progress("exporting", 0, 3)
        program = _program(module, patch, size)
        progress("exporting", 1, 3)
        if form == "torch-export":
            _write_program(program, about, partial)
        else:
            (_write_onnx if form == "onnx" else _write_openvino)(program, about, partial)
        if int8:
            _quantize(partial)
        progress("exporting", 2, 3)
        off = _difference(module, partial, patch, size)
        if not off <= (TOLERANCE_INT8 if int8 else TOLERANCE):
            why = (
                "int8 is too inaccurate for this part (export it without int8)"
                if int8
                else (f"the {form} export does not match PyTorch")
            )
            raise ValueError(f"{why}: the error is {off:.2g} of the largest output value")
        if form == "openvino":
            publish(weights, files[1])
        progress("exporting", 3, 3)
    return {
        "out": str(out),
        "megabytes": round(sum(file.stat().st_size for file in files) / 1e6, 1),
        "takes": f"{about.frames} frame(s), " + ("any size" if size is None else f"{size[0]}x{size[1]}"),
        "gives": ", ".join(about.outputs),
        "differs_from_torch_by": float(f"{off:.2g}"),
    }


def _check(net: MidwayNetwork, part: str, size: tuple[int, int] | None, form: str, *, int8: bool) -> None:
    """Refuse combinations that cannot be exported, or would be inaccurate."""
    head = net.heads.get(part)
    if int8 and form != "onnx":
        raise ValueError(f"int8 is supported only for ONNX, got the format {form}; omit int8 or export to .onnx")
    if int8 and head is not None and not head.exports_int8:
        raise ValueError(f"int8 is too inaccurate for the {head.config.kind} head; export {part} without int8")
    patch = net.config.patch_size
    if size is not None and min(size) < 1:
        raise ValueError(f"height and width must be positive, got {size}")
    if size is not None and part != "flow":
        fitting = round_up((max(size[0], MIN_PATCHES * patch), max(size[1], MIN_PATCHES * patch)), patch)
        if tuple(size) != fitting:
            raise ValueError(
                f"height and width must be multiples of the patch size {patch} and at least {MIN_PATCHES * patch}, "
                f"got {size}; export at {fitting[0]}x{fitting[1]}, to which smaller frames are padded when it runs"
            )
    if part == "motion":  # OpenVINO's compiler has no matrix product for dynamic sizes
        any_size = form != "openvino" and not net.config.has_warp_dynamics
    else:
        any_size = head is None or head.exports_any_size(form)
    if size is None and not any_size:
        raise ValueError(
            f"exporting {part} of this checkpoint to {form} needs a fixed size; pass one, such as --size 480x640"
        )


def _program(module: PartOfNetwork, patch: int, size: tuple[int, int] | None) -> ExportedProgram:
    if size is not None:
        return torch.export.export(module, module.example(size, 1), strict=False)
    example = module.example((patch * TRACED[0], patch * TRACED[1]))
    rows, columns = (patch * Dim(name, min=MIN_PATCHES, max=MAX_PATCHES) for name in ("rows", "columns"))
    dynamic = tuple({0: Dim("batch", min=1, max=4096), 2: rows, 3: columns} for _ in example)
    return torch.export.export(module, example, dynamic_shapes=(dynamic,), strict=False)


def _write_program(program: ExportedProgram, about: About, path: Path) -> None:
    """Save a program without its example inputs and stack traces, which take far more space than the weights."""
    program.example_inputs = None
    for node in program.graph.nodes:
        for key in DEBUG_METADATA:
            node.meta.pop(key, None)
    torch.export.save(program, path, extra_files={KEY: about.to_json()})


def _write_onnx(program: ExportedProgram, about: About, path: Path) -> None:
    from onnxscript import optimizer

    logging.getLogger("onnxscript").setLevel(logging.ERROR)  # it logs every constant that it does not fold
    optimize = len(program.graph.nodes) <= MAX_OPTIMIZED_NODES
    made = torch.onnx.export(program, dynamo=True, verbose=False, optimize=optimize, output_names=list(about.outputs))
    assert made is not None
    if not optimize:
        optimizer.inline(made.model)
        optimizer.fold_constants(made.model, onnx_shape_inference=True)
        optimizer.remove_unused_nodes(made.model)
    for node in made.model.graph.all_nodes():  # stack traces, which take far more space than the weights
        node.metadata_props.clear()
    made.model.metadata_props[KEY] = about.to_json()
    made.save(path)


def _write_openvino(program: ExportedProgram, about: About, path: Path) -> None:
    import openvino

    between = path.with_suffix(".onnx")
    # OpenVINO silently drops the antialiasing of ONNX's Resize.
    program = program.run_decompositions({torch.ops.aten._upsample_bilinear2d_aa.vec: _resize_by_products})
    try:
        _write_onnx(program, about, between)
        model = openvino.convert_model(between)
    finally:
        between.unlink(missing_ok=True)
    model.set_rt_info(about.to_json(), KEY)
    openvino.save_model(model, path, compress_to_fp16=False)


def _quantize(path: Path) -> None:
    import onnx
    from onnxruntime.quantization.matmul_nbits_quantizer import MatMulNBitsQuantizer

    logging.getLogger(MatMulNBitsQuantizer.__module__).setLevel(logging.WARNING)  # it logs every node
    work = MatMulNBitsQuantizer(onnx.load(path), bits=8, block_size=BLOCK, is_symmetric=True)
    work.process()
    work.model.save_model_to_file(str(path))


def _resize_by_products(maps: Tensor, size: Sequence[int], align_corners: bool, scales: None) -> Tensor:
    """Resize maps (B, C, h, w) as torch does with antialiasing, by one matrix product per axis."""
    assert not align_corners
    assert scales is None  # sizes are given
    rows, columns = (_triangles(old, new, maps.device) for old, new in zip(maps.shape[-2:], size, strict=True))
    return rows @ maps @ columns.mT


def _triangles(old: int, new: int, device: torch.device) -> Tensor:
    """Return the weights (new, old) of a triangle filter, as wide as the larger of both pixels."""
    centres = (torch.arange(new, device=device) + 0.5) * (old / new)
    distance = torch.arange(old, device=device) + 0.5 - centres[:, None]
    weights = (1 - distance.abs() / max(old / new, 1.0)).clamp_min(0)
    return weights / weights.sum(1, keepdim=True)


def _difference(module: PartOfNetwork, path: Path, patch: int, size: tuple[int, int] | None) -> float:
    """Return the largest difference of a file's outputs from PyTorch's, relative to the largest value."""
    sizes = [(patch * rows, patch * columns) for rows, columns in COMPARED] if size is None else [size]
    run = load(path).run
    differences = []
    for number, each in enumerate(sizes, start=1):
        frames = module.example(each, number if size is None else 1)
        for exported, expected in zip(run([frame.numpy() for frame in frames]), module(*frames), strict=True):
            differences.append(np.abs(exported - expected.numpy()).max() / max(float(expected.abs().max()), 1e-6))
    return float(np.max(differences))
