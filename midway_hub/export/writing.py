"""Export parts of a network to ONNX, OpenVINO and torch.export, and compare their outputs with PyTorch."""

import io
import logging
import warnings
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.export import Dim, ExportedProgram

from midway_hub._utils.files.atomic import publish, whole_file
from midway_hub._utils.files.shared_paths import shown_name
from midway_hub._utils.progress import Progress, no_progress
from midway_hub._utils.telemetry import disable_telemetry
from midway_hub.export.parts import PartOfNetwork
from midway_hub.export.runtime import KEY, About, format_of, load
from midway_hub.hub.credits import encoder_origin, merged
from midway_hub.inference.core.file_guards import keeping_user_files, model_files
from midway_hub.media.outputs import check_not_inputs
from midway_hub.models.network import MidwayNetwork

TOLERANCE = 1e-3  # largest difference from PyTorch, relative to the largest value
TOLERANCE_INT8 = 0.05  # the same with 8-bit weights
BLOCK = 32  # number of 8-bit weights that share a scale
MIN_PATCHES = 5  # per side of a dynamic input
MAX_PATCHES = 512  # per side of a dynamic input
MAX_OPTIMIZED_NODES = 1000  # larger graphs only have their constants folded: onnxscript's rewrites take quadratic time
TRACED = (14, 20)  # the patch grid that a dynamic export is traced at
COMPARED = ((9, 21), (16, 12), (14, 14))  # the patch grids that it is compared with PyTorch at
DEBUG_METADATA = ("stack_trace", "from_node", "nn_module_stack", "torch_fn")  # of the nodes of a program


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
        size: Height and width of the frames, which the file then takes one by one, and treats as the tasks do.
            None: batches of any size, which flow and segmentation of the recommended checkpoints do not support.
        int8: Store the weights of matrix products in 8 bits (ONNX only).
        source: The checkpoint's name, recorded in the file.
        progress: Called with the stage, the number of steps completed and the total.

    Returns:
        The file's path and size, its inputs and outputs, and its largest difference from PyTorch.

    Raises:
        ValueError: The part, extension or size is invalid, the part needs a static size, or the exported outputs differ
            from PyTorch's.

    Note:
        The outputs may differ from PyTorch's by 0.1% of their largest value, and by 5% with `int8`, which makes the
        file a third of the size. A .pt2 file contains the weights of the whole network.

        A file with a `size` resizes, pads and tiles the frame as its task does. It refuses frames of another size,
        unless they are smaller and have the same grid of patches. Without a `size`, the network runs once on the whole
        frame.
    """
    out = Path(out)
    form = format_of(out)
    module = PartOfNetwork(net, part, is_static=size is not None, file_format=form)
    patch = net.config.patch_size
    _check(net, part, size, form, int8=int8)
    disable_telemetry()  # torch's exporter may import ONNX Runtime too
    about = describe(module, size, source)
    files = [out, out.with_suffix(".bin")] if form == "openvino" else [out]
    check_not_inputs(model_files(source), files)
    with torch.no_grad(), warnings.catch_warnings(), whole_file(out) as finished:
        partial = finished.with_suffix(out.suffix)  # the runtimes choose the format by it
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
        off = _difference(PartOfNetwork(net, part, is_static=size is not None), partial, patch, size)
        if not off <= (TOLERANCE_INT8 if int8 else TOLERANCE):
            why = (
                "int8 is too inaccurate for this part (export it without int8)"
                if int8
                else (f"the {form} export does not match PyTorch")
            )
            raise ValueError(f"{why}: the error is {off:.2g} of the largest output value")
        if form == "openvino":
            with keeping_user_files(files[1]):
                publish(partial.with_suffix(".bin"), files[1])
        partial.rename(finished)
        progress("exporting", 3, 3)
    return {
        "out": str(out),
        "megabytes": round(sum(file.stat().st_size for file in files) / 1e6, 1),
        "takes": f"{about.frames} frame(s), " + ("any size" if size is None else f"{size[0]}x{size[1]}"),
        "gives": ", ".join(about.outputs),
        "differs_from_torch_by": float(f"{off:.2g}"),
    }


def describe(module: PartOfNetwork, size: tuple[int, int] | None, source: str = "") -> About:
    """Return the metadata of a part's file; the other arguments are those of `export_part`."""
    net = module.net
    part = module.part
    patch = net.config.patch_size
    normalisation = net.image_processor.normalisation
    encoder = net.config.encoder["source"] if net.config.encoder else net.config.encoder_source
    processor = net.image_processor
    resizes = part == "segmentation" and size is None
    return About(
        part=part,
        source=shown_name(source),
        frames=module.frames,
        outputs=module.names,
        multiple=1 if size is not None and (part == "flow" or any(side % patch for side in size)) else patch,
        mean=tuple(normalisation.mean),
        std=tuple(normalisation.std),
        size=size,
        classes=net.segmentation_head.config.class_set().names if part == "segmentation" else (),
        origins=tuple(map(asdict, merged(net.origins, [encoder_origin(encoder)] if encoder else []))),
        patch_size=patch,
        resample=net.image_processor.resample,
        scale=net.segmentation_head.config.scale if resizes else None,
        resizing=(processor.fit, *target) if resizes and processor.scale and (target := processor.target) else None,
    )


def _check(net: MidwayNetwork, part: str, size: tuple[int, int] | None, form: str, *, int8: bool) -> None:
    """Refuse combinations that cannot be exported, or would be inaccurate."""
    head = net.heads.get(part)
    if int8 and form != "onnx":
        raise ValueError(f"int8 is supported only for ONNX, got the format {form}; omit int8 or export to .onnx")
    if int8 and head is not None and not head.exports_int8:
        raise ValueError(f"int8 is too inaccurate for the {head.config.kind} head; export {part} without int8")
    if size is not None and min(size) < 1:
        raise ValueError(f"height and width must be positive, got {size}")
    if part == "motion":  # OpenVINO's compiler has no matrix product for dynamic sizes
        any_size = form != "openvino" and not net.config.has_warp_dynamics
    else:
        any_size = head is None or head.exports_any_size(form)
    if size is None and not any_size:
        raise ValueError(
            f"exporting {part} of this checkpoint to {form} needs a fixed size; pass that of your frames, such as "
            "--size 480x640"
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
    buffer = io.BytesIO()  # torch's own writer does not report a full disk
    torch.export.save(program, buffer, extra_files={KEY: about.to_json()})
    path.write_bytes(buffer.getbuffer())


def _write_onnx(program: ExportedProgram, about: About, path: Path) -> None:
    from onnxscript import optimizer

    logging.getLogger("onnxscript").setLevel(logging.ERROR)  # it logs every constant that it does not fold
    optimize = len(program.graph.nodes) <= MAX_OPTIMIZED_NODES
    made = torch.onnx.export(program, dynamo=True, verbose=False, optimize=optimize, output_names=list(about.outputs))
    assert made is not None
    if not optimize:
        optimizer.inline(made.model)
        optimizer.remove_unused_nodes(made.model)
        optimizer.fold_constants(made.model, onnx_shape_inference=True)
        optimizer.remove_unused_nodes(made.model)
    for node in made.model.graph.all_nodes():  # stack traces, which take far more space than the weights
        node.metadata_props.clear()
    made.model.metadata_props[KEY] = about.to_json()
    made.save(path)


def _write_openvino(program: ExportedProgram, about: About, path: Path) -> None:
    import openvino

    between = path.with_suffix(".onnx")
    _write_onnx(program, about, between)
    model = openvino.convert_model(between)
    model.set_rt_info(about.to_json(), KEY)
    openvino.save_model(model, path, compress_to_fp16=False)


def _quantize(path: Path) -> None:
    import onnx
    from onnxruntime.quantization.matmul_nbits_quantizer import MatMulNBitsQuantizer

    logging.getLogger(MatMulNBitsQuantizer.__module__).setLevel(logging.WARNING)  # it logs every node
    work = MatMulNBitsQuantizer(onnx.load(path), bits=8, block_size=BLOCK, is_symmetric=True)
    work.process()
    work.model.save_model_to_file(str(path))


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
