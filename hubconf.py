"""Entry points for torch.hub, such as
`torch.hub.load("org/midway", "midway_vits", trust_repo=True)`.

Entries import the package when they are called, and need only its base dependencies.
"""

import contextlib
import importlib.metadata
import sys

dependencies = ["torch", "timm", "transformers", "huggingface_hub", "safetensors", "requests"]

_MIN_VERSIONS = {  # as in pyproject.toml; torch.hub checks only that its `dependencies` exist
    "torch": "2.16",
    "torchvision": "0.29",
    "timm": "1.1",
    "transformers": "5.27",
    "huggingface-hub": "2.10",
    "safetensors": "0.8",
}

_DOC = """{summary}

    Args:
        pretrained: Load weights; if False, initialise them randomly.
        **kwargs: For `MidwayNetwork.from_pretrained` (device, dtype, heads, revision, cache_dir, local_files_only), or,
            when not pretrained, device, dtype and hyperparameters of `MidwayConfig`.

    Returns:
        A `MidwayNetwork`, in eval mode if pretrained. It takes normalised frames (B, 3, H, W) whose sides are multiples
        of the patch size; `midway_processor` prepares them.

    Examples:
        >>> repository = "org/midway"
        >>> net = torch.hub.load(repository, "{name}", trust_repo=True)
        >>> net.encode(frame).last
        >>> net.infer_motion(frame, next_frame).latents[0]
    """


@contextlib.contextmanager
def _naming_old_dependencies():
    """Replace the errors that too old a library causes by one that says what to install."""
    if sys.version_info < (3, 14):  # noqa: UP036 (torch.hub does not read requires-python)
        raise ImportError(f"midway_hub needs Python 3.14 or newer, got {sys.version.split()[0]}")
    try:
        yield
    except (ImportError, AttributeError, TypeError) as error:
        from packaging.version import Version

        outdated = {}
        for name, minimum in _MIN_VERSIONS.items():
            with contextlib.suppress(importlib.metadata.PackageNotFoundError):
                if Version(installed := importlib.metadata.version(name)) < Version(minimum):
                    outdated[f"{name} {installed}"] = f'"{name}>={minimum}"'
        if not outdated:
            raise
        raise ImportError(
            f"midway_hub does not work with {', '.join(outdated)}. Run: pip install {' '.join(outdated.values())}"
        ) from error


def _check_pretrained(pretrained):
    if pretrained not in (True, False, None):
        raise TypeError(
            f"pretrained must be True or False, got {pretrained!r}; load other weights with "
            "midway_hub.MidwayNetwork.from_pretrained(FOLDER)"
        )


def _entry(name, summary, checkpoint=None):
    """Make the entry of a registered checkpoint."""

    @_naming_old_dependencies()
    def entry(pretrained=True, **kwargs):
        from midway_hub import MidwayNetwork
        from midway_hub.models.storage.untrained import untrained_network
        from midway_hub.registry import RegisteredName, get_entry

        _check_pretrained(pretrained)
        if pretrained:
            return MidwayNetwork.from_pretrained(RegisteredName(checkpoint or name), **kwargs)
        return untrained_network(get_entry(checkpoint or name), **kwargs)

    entry.__name__ = entry.__qualname__ = name
    entry.__doc__ = _DOC.format(name=name, summary=summary)
    return entry


def _completed_entry(base, *, plugins=""):
    """Make the entry of a completed checkpoint; a plugin's checkpoint whose name matches `plugins` takes its place."""
    name = f"{base}_seg"
    summary = f"`{base}` with heads for segmentation and flow, which `midway-hub train complete {base}` makes."

    @_naming_old_dependencies()
    def entry(pretrained=True, **kwargs):
        from midway_hub import MidwayNetwork, list_models
        from midway_hub.checkpoints import resolve
        from midway_hub.models.heads.base import MissingHeadError
        from midway_hub.models.storage.untrained import untrained_network
        from midway_hub.registry import RegisteredName, UnknownModelError

        _check_pretrained(pretrained)
        if registered := list_models(plugins, task="segmentation"):
            return _entry(name, summary, registered[0])(pretrained, **kwargs)
        try:
            if pretrained:
                return MidwayNetwork.from_pretrained(RegisteredName(name), **kwargs)
            return untrained_network(resolve(RegisteredName(name)).directory, **kwargs)
        except UnknownModelError as error:
            raise MissingHeadError(str(error)) from error

    entry.__name__ = entry.__qualname__ = name
    entry.__doc__ = _DOC.format(name=name, summary=summary)
    return entry


midway_vits = _entry("midway_vits", "The authors' ViT-S/16, pretrained on BDD100K (CC-BY-4.0).", "midway_vits_bdd100k")
midway_vitb = _entry("midway_vitb", "The authors' ViT-B/16, pretrained on BDD100K (CC-BY-4.0).", "midway_vitb_bdd100k")
midway_vits_wt = _entry(
    "midway_vits_wt", "The authors' ViT-S/16, pretrained on Walking Tours (CC-BY-4.0).", "midway_vits_wtvenice"
)
midway_pico = _entry("midway_pico", "A tiny network for synthetic scenes, with flow and segmentation; loads offline.")
midway_pico_fast = _entry("midway_pico_fast", "`midway_pico` with a faster flow head, no segmentation; loads offline.")
midway_pico_flow = _entry("midway_pico_flow", "The predecessor of `midway_pico_flow_v2`; loads offline.")
midway_pico_flow_v2 = _entry("midway_pico_flow_v2", "The predecessor of `midway_pico_flow_v3`; loads offline.")
midway_pico_flow_v3 = _entry("midway_pico_flow_v3", "Fast optical flow for real footage; loads offline.")
midway_pico_synthetic = _entry("midway_pico_synthetic", "The predecessor of `midway_pico`; loads offline.")
midway_pico_untrained = _entry("midway_pico_untrained", "Random weights, for testing code.")
midway_dinov2_small = _entry("midway_dinov2_small", "Correspondence on real footage; downloads DINOv2-small.")
midway_dinov2 = _entry("midway_dinov2", "The predecessor of `midway_dinov2_v2`; downloads DINOv2-small.")
midway_dinov2_v2 = _entry("midway_dinov2_v2", "The predecessor of `midway_dinov2_v3`; downloads DINOv2-small.")
midway_dinov2_v3 = _entry(
    "midway_dinov2_v3", "Features, motion, flow and segmentation of real footage; downloads DINOv2-small."
)
midway_dino_s16 = _entry("midway_dino_s16", "The paper's dynamics for real footage, with heads; downloads DINO.")
midway_vits_flow = _entry(
    "midway_vits_flow",
    """The authors' ViT-S/16 (BDD100K, CC-BY-4.0) with our pixel-only flow head (Apache-2.0).

    This is not the paper's DPT head, whose weights are not published. `net.flow(frame, next_frame)` uses only the
    pixels, so the paper's flow results do not apply, and its accuracy does not reflect the encoder or the dynamics.""",
)
midway_vits_flow_v2 = _entry(
    "midway_vits_flow_v2", "The authors' ViT-S/16 (CC-BY-4.0) with the pixel-only flow head of `midway_pico_flow_v2`."
)
midway_vits_seg = _completed_entry("midway_vits", plugins="*vits*")
midway_vitb_seg = _completed_entry("midway_vitb")
midway_vits_wt_seg = _completed_entry("midway_vits_wt")


@_naming_old_dependencies()
def midway_processor(checkpoint=None, **kwargs):
    """Return the processor that turns images of any type and size into network input.

    Args:
        checkpoint: Registry name, Hub repo, folder or file of the network whose normalisation and patch size to use.
            Default: ImageNet normalisation and 16-pixel patches, as in the authors' checkpoints.
        **kwargs: For `MidwayImageProcessor` (fit, size, ...); by default frames keep their size and are padded to a
            multiple of the patch size.

    Returns:
        A `MidwayImageProcessor`: `processor(images)["pixel_values"]` is (B, 3, H, W).

    Examples:
        >>> repository = "org/midway"
        >>> processor = torch.hub.load(repository, "midway_processor", "midway_vits_bdd100k", trust_repo=True)
        >>> net.encode(processor(["frame.jpg"])["pixel_values"])
    """
    from midway_hub import MidwayImageProcessor

    if checkpoint is None:
        return MidwayImageProcessor(**kwargs)
    return MidwayImageProcessor.from_pretrained(checkpoint, **kwargs)
