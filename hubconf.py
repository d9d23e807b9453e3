"""Entry points for torch.hub: `torch.hub.load("org/midway", "midway_vits")`.

Every entry imports what it needs when it is called, and needs the base dependencies alone.
"""

from functools import partial as _partial  # torch.hub lists what has no underscore

dependencies = ["torch", "timm", "transformers", "huggingface_hub", "safetensors"]

_DOC = """{summary}

    Args:
        pretrained: Load weights; otherwise initialise at random.
        **kwargs: For `MidwayNetwork.from_pretrained` (device, dtype, revision, cache_dir, local_files_only), or, when
            not pretrained, numbers of `MidwayConfig`.

    Returns:
        A `MidwayNetwork`, pretrained ones in eval mode. Frames are (B, 3, H, W), normalised, with H and W multiples of
        the patch size; `midway_processor` makes them.

    Examples:
        >>> net = torch.hub.load("org/midway", "{name}")
        >>> net.{example}
    """


def _network(name, pretrained, **kwargs):
    from midway_hub import MidwayConfig, MidwayNetwork
    from midway_hub.registry import get_entry

    if pretrained:
        return MidwayNetwork.from_pretrained(name, **kwargs)
    return MidwayNetwork(MidwayConfig(**{**get_entry(name).architecture, **kwargs}))


def _with_head(task, size, pretrained, **kwargs):
    from midway_hub import list_models
    from midway_hub.models.network import MissingHeadError

    names = list_models(f"*{size}*", task=task)
    if not names:
        have = ", ".join(list_models(task=task)) or "none yet"
        raise MissingHeadError(
            f"no {size} checkpoint with a {task} head is published; checkpoints that have one: {have}"
        )
    return _network(names[0], pretrained, **kwargs)


def _entry(name, load, *, summary, example="encode(torch.randn(1, 3, 224, 224)).last"):
    def entry(pretrained=True, **kwargs):
        return load(pretrained, **kwargs)

    entry.__name__ = entry.__qualname__ = name
    entry.__doc__ = _DOC.format(name=name, summary=summary, example=example)
    return entry


midway_vits = _entry(
    "midway_vits",
    _partial(_network, "midway_vits_bdd100k"),
    summary="ViT-S/16 Midway Network, pretrained on BDD100K (300 epochs; weights of the paper's authors, CC-BY-4.0).",
    example="infer_motion(frame, next_frame).latents[0]",
)
midway_vitb = _entry(
    "midway_vitb",
    _partial(_network, "midway_vitb_bdd100k"),
    summary="ViT-B/16 Midway Network, pretrained on BDD100K (300 epochs; weights of the paper's authors, CC-BY-4.0).",
)
midway_vits_wt = _entry(
    "midway_vits_wt",
    _partial(_network, "midway_vits_wtvenice"),
    summary="ViT-S/16 Midway Network, pretrained on Walking Tours Venice (100 epochs; authors' weights, CC-BY-4.0).",
)
midway_pico = _entry(
    "midway_pico",
    _partial(_network, "midway_pico"),
    summary="Very small Midway Network with flow and segmentation heads that ships with the code and loads offline.",
    example="flow(torch.randn(1, 3, 96, 128), torch.randn(1, 3, 96, 128)).flow",
)
midway_pico_fast = _entry(
    "midway_pico_fast",
    _partial(_network, "midway_pico_fast"),
    summary="`midway_pico` with a faster flow head and no segmentation head; ships with the code and loads offline.",
    example="flow(torch.randn(1, 3, 96, 128), torch.randn(1, 3, 96, 128)).flow",
)
midway_pico_synthetic = _entry(
    "midway_pico_synthetic",
    _partial(_network, "midway_pico_synthetic"),
    summary="Tiny Midway Network with flow and segmentation heads, the predecessor of `midway_pico`.",
)
midway_pico_untrained = _entry(
    "midway_pico_untrained",
    _partial(_network, "midway_pico_untrained"),
    summary="Small Midway Network of seeded random numbers that ships with the code, for trying the code out.",
)
midway_dinov2_small = _entry(
    "midway_dinov2_small",
    _partial(_network, "midway_dinov2_small"),
    summary="Dynamics for correspondence on real footage; they ship with the code, and fetch DINOv2-small.",
)
midway_vits_flow = _entry(
    "midway_vits_flow",
    _partial(_with_head, "flow", "vits"),
    summary="ViT-S/16 Midway Network with an optical flow head; none is published yet, and a MissingHeadError says so.",
    example="flow(frame, next_frame).flow",
)
midway_vits_seg = _entry(
    "midway_vits_seg",
    _partial(_with_head, "segmentation", "vits"),
    summary="ViT-S/16 Midway Network with a segmentation head; none is published yet, and a MissingHeadError says so.",
    example="segment(frame).logits",
)


def midway_processor(checkpoint=None, **kwargs):
    """Processor that turns frames of any kind and size into what the networks take.

    Args:
        checkpoint: Registry name, Hub repo, folder or file of the network that it is for, whose normalisation and patch
            size it takes; default: ImageNet's normalisation, which the authors' checkpoints have, and patches of 16.
        **kwargs: For `MidwayImageProcessor` (fit, size, ...); by default frames keep their size and are padded to whole
            patches.

    Returns:
        A `MidwayImageProcessor`: `processor(images)["pixel_values"]` is (B, 3, H, W).

    Examples:
        >>> processor = torch.hub.load("org/midway", "midway_processor", "midway_vits_bdd100k")
        >>> net.encode(processor(["frame.jpg"])["pixel_values"])
    """
    from midway_hub import MidwayImageProcessor

    if checkpoint is None:
        return MidwayImageProcessor(**kwargs)
    return MidwayImageProcessor.from_pretrained(checkpoint, **kwargs)
