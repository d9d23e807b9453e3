"""What features and latents record of how they were made, so that a rollout can check them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, Self, runtime_checkable

from midway_hub._utils.files.json import load_json
from midway_hub.migrations.feature_origins import checksums_of_file, has_recorded_checksum
from midway_hub.models.fingerprints import has_short_fingerprint, short_fingerprint

REGISTERED = "registry name "  # begins the `model` in a file's metadata
UNNAMED = "a network that was built in memory"
ENCODER_FINGERPRINT = "encoder_fingerprint"  # keys of a file's metadata
DYNAMICS_FINGERPRINT = "dynamics_fingerprint"


def network_name(net: Any) -> str:
    """Return what messages call a network."""
    return net.load_report.name if net.load_report else UNNAMED


def other_weights_error(what: str, model: str) -> ValueError:
    """Return the error for a file whose features, latents or state another network computed."""
    return ValueError(
        f"the stored {what} came from {model}, and this network has other weights, as after a finetuning; use the "
        f"network that computed the {what}, or compute the {what} again"
    )


@dataclass(frozen=True)
class FeatureOrigin:
    """Which features of a network these are.

    Attributes:
        network: `"student"` or `"teacher"`; None if that is unknown.
        blocks: The block of the main features, and then those of the further layers; -1 is the last.
        encoder: What a file records of the encoder: the name of its `model`, and its `fingerprint`.
        is_loaded: Whether the features were read from a file. Only then is `encoder` compared with a network.
    """

    network: str | None
    blocks: tuple[int, ...]
    encoder: Mapping[str, Any] = field(default_factory=dict)
    is_loaded: bool = False

    @classmethod
    def for_saving(cls, net: Any, network: str, blocks: Sequence[int]) -> Self:
        """Describe features that a network computes now, and that may be saved later."""
        encoder = {"model": network_name(net), "fingerprint": short_fingerprint(net.encoder(network))}
        return cls(network, tuple(blocks), encoder)

    @classmethod
    def of_file(cls, metadata: Mapping[str, str]) -> Self:
        """Describe `last` and the layers in a file of the command `features`, or the encoder behind `motion`."""
        encoder: dict[str, Any] = {"model": metadata["model"].removeprefix(REGISTERED)}
        if ENCODER_FINGERPRINT in metadata:
            encoder["fingerprint"] = metadata[ENCODER_FINGERPRINT]
        else:
            encoder["checksums"] = checksums_of_file(metadata)
        blocks = (-1, *load_json(metadata.get("layers", "[]")))
        return cls(metadata.get("network", "student"), blocks, encoder, is_loaded=True)

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> Self:
        """Restore one from what `to_dict` wrote into a file."""
        encoder = {key: value for key, value in values.items() if key not in ("network", "blocks")}
        return cls(values["network"], tuple(values["blocks"]), encoder, is_loaded=True)

    def to_dict(self) -> dict[str, Any]:
        """Return what the header of a saved result records."""
        return {"network": self.network, "blocks": self.blocks, **self.encoder}

    def check_encoder(self, net: Any) -> None:
        """Raise a ValueError if the features are from a file that another encoder than this network's wrote."""
        if not self.is_loaded:
            return
        if "fingerprint" in self.encoder:
            is_same = has_short_fingerprint(net.encoder(self.network), self.encoder["fingerprint"])
        else:
            is_same = has_recorded_checksum(net, self.encoder["checksums"])
        if not is_same:
            raise other_weights_error("features", self.encoder["model"])


@dataclass(frozen=True)
class BlockFeatures:
    """Features of B frames in the one form that a rollout reads.

    Attributes:
        maps: Tensors or arrays (B, D, h, w), one for each of `origin.blocks`; None if that block was not kept.
        cls: Their CLS tokens (B, D), likewise.
        origin: None if it was not recorded.
        remedy: The call that gives what a rollout needs, with the fields `layers` and `network`.
    """

    maps: Sequence[Any]
    cls: Sequence[Any]
    origin: FeatureOrigin | None
    remedy: str


@runtime_checkable
class HasBlocks(Protocol):
    """Features that can start a rollout: `Features`, a `FeatureResult` or a `PatchTable`."""

    def _block_features(self) -> BlockFeatures: ...


@dataclass(frozen=True)
class LatentOrigin:
    """The pairs of frames that some latents were inferred from. What was not recorded is None.

    Attributes:
        grid: The frames' patch grid (h, w).
        short_side: The shorter side of that grid, in patches. It may be known where the grid is not.
        first_break: The first row whose pair neither starts where the one before ends nor repeats it, with the frame
            numbers of that end and that start.
    """

    grid: tuple[int, int] | None = None
    short_side: float | None = None
    first_break: tuple[int, int, int] | None = None


@runtime_checkable
class HasPairs(Protocol):
    """Latents that know their pairs: an `ArrayResult`."""

    def _latent_origin(self) -> LatentOrigin: ...
