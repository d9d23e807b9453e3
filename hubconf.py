"""Entry points for torch.hub: `torch.hub.load("org/midway", "midway_vits")`.

Every entry imports what it needs when it is called, and needs the base dependencies alone.
"""

dependencies = ["torch", "timm", "transformers", "huggingface_hub", "safetensors"]

_DOC = """{summary}

    Args:
        pretrained: Load weights; otherwise initialise at random.
        **kwargs: For `MidwayNetwork.from_pretrained` (device, dtype, heads, revision, cache_dir, local_files_only), or,
            when not pretrained, hyperparameters of `MidwayConfig`.

    Returns:
        A `MidwayNetwork`, pretrained ones in eval mode. Frames are (B, 3, H, W), normalised, with H and W multiples of
        the patch size; `midway_processor` makes them.

    Examples:
        >>> net = torch.hub.load("org/midway", "{name}")
        >>> net.encode(frame).last
        >>> net.infer_motion(frame, next_frame).latents[0]
    """


def _entry(name, summary, checkpoint=None, *, head=None):
    """Make the entry of a registered checkpoint, or of the first ViT-S that has a head."""

    def entry(pretrained=True, **kwargs):
        from midway_hub import MidwayConfig, MidwayNetwork, list_models
        from midway_hub.models.network import MissingHeadError
        from midway_hub.registry import get_entry, head_configs

        names = list_models("*vits*", task=head) if head else [checkpoint or name]
        if not names:
            have = ", ".join(list_models(task=head))
            raise MissingHeadError(f"no vits checkpoint with a {head} head is published; these have one: {have}")
        if pretrained:
            return MidwayNetwork.from_pretrained(names[0], **kwargs)
        registered = get_entry(names[0])
        return MidwayNetwork(MidwayConfig(**{**registered.architecture, **head_configs(registered), **kwargs}))

    entry.__name__ = entry.__qualname__ = name
    entry.__doc__ = _DOC.format(name=name, summary=summary)
    return entry


midway_vits = _entry("midway_vits", "The authors' ViT-S/16, pretrained on BDD100K (CC-BY-4.0).", "midway_vits_bdd100k")
midway_vitb = _entry("midway_vitb", "The authors' ViT-B/16, pretrained on BDD100K (CC-BY-4.0).", "midway_vitb_bdd100k")
midway_vits_wt = _entry("midway_vits_wt", "The authors' ViT-S/16 of Walking Tours (CC-BY-4.0).", "midway_vits_wtvenice")
midway_pico = _entry("midway_pico", "A very small network with flow and segmentation heads; loads offline.")
midway_pico_fast = _entry("midway_pico_fast", "`midway_pico` with a faster flow head and no other; loads offline.")
midway_pico_flow = _entry("midway_pico_flow", "Fast optical flow for real footage; loads offline.")
midway_pico_synthetic = _entry("midway_pico_synthetic", "The predecessor of `midway_pico`; loads offline.")
midway_pico_untrained = _entry("midway_pico_untrained", "Seeded random numbers, for trying the code out.")
midway_dinov2_small = _entry("midway_dinov2_small", "Correspondence on real footage; fetches DINOv2-small.")
midway_dinov2 = _entry("midway_dinov2", "Features, motion and accurate flow for real footage; fetches DINOv2-small.")
midway_vits_flow = _entry(
    "midway_vits_flow",
    """The authors' ViT-S/16 (BDD100K, CC-BY-4.0) with our pixel-only flow head (Apache-2.0).

    This is not the paper's DPT head, whose weights are not published. `net.flow(frame, next_frame)` reads the pixels
    alone, so the paper's flow results do not apply to it, and it says nothing about the encoder or the dynamics.""",
)
midway_vits_seg = _entry("midway_vits_seg", "ViT-S/16 that segments; none is published yet.", head="segmentation")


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
