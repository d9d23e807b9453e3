"""The methods of point tracking, their hyperparameters and their limits."""

from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Literal, get_args

from midway_hub._utils.validation import check_integer

if TYPE_CHECKING:
    from midway_hub.models.network import MidwayNetwork


Method = Literal["flow", "dynamics", "similarity"]
WhenLost = Literal["search", "stop", "ignore"]

MAX_POINTS = 250_000  # each takes about 10 kB
MAX_SIZE = 8192  # pixels of the short side
NO_FRAMES = "there are no frames to track points in"


@dataclass(frozen=True)
class TrackOptions:
    """How points are tracked. The options from `level` to `chunk` are for the patch-level methods.

    Attributes:
        method: `"flow"`: optical flow, see `flow_tracking`. `"dynamics"`, the paper's rule: of the `top` target patches
            of highest heatmap score, the one whose feature is most similar. `"similarity"`: of all target patches, the
            one whose feature is most similar. Default: flow if the network has a flow head and no patch-level option
            is set, otherwise dynamics.
        when_lost: `"search"`: look for a lost point in the following frames, and resume its track once it is found.
            `"stop"`: it stays lost. `"ignore"`: always report points as visible.
        level: Encoder block whose prediction the heatmaps use; default: the finest.
        top: Number of candidate patches.
        draws: Random directions per heatmap.
        seed: Seed of the directions; each pair of frames has its own.
        refine: Estimate sub-patch motion from the similarities around both ends. Otherwise points move by whole
            patches, as in the paper.
        lost_below: Confidence below which a point is lost and stays at its last position.
        found_above: Confidence at which a lost point counts as found.
        occluded_beyond: Forward-backward error in patches above which a point is occluded. It replaces `lost_below`,
            and doubles the time of `"dynamics"`. Default: off.
        chunk: Directions pushed through the predictor at once; bounds memory. Default: chosen for speed.
        keyframes: For flow, as for `midway_hub.track`.
    """

    method: Method | None = None
    level: int | None = None
    top: int = 5
    draws: int = 8
    seed: int = 0
    refine: bool = False
    lost_below: float = 0.3
    when_lost: WhenLost = "search"
    found_above: float = 0.6
    occluded_beyond: float | None = None
    chunk: int | None = None
    keyframes: int | None = None

    def __post_init__(self) -> None:
        if self.method not in (None, *get_args(Method)):
            raise ValueError(f"method must be 'flow', 'dynamics' or 'similarity', got {self.method!r}")
        if self.when_lost not in get_args(WhenLost):
            raise ValueError(f"when_lost must be 'search', 'stop' or 'ignore', got {self.when_lost!r}")
        if self.keyframes is not None:
            check_integer("keyframes", self.keyframes, minimum=1)
        for name in ("top", "draws"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, got {getattr(self, name)}")
        for name in ("lost_below", "found_above"):
            if not 0 <= getattr(self, name) <= 1:
                raise ValueError(f"{name} must be from 0 to 1, got {getattr(self, name)}")
        if self.occluded_beyond is not None and not self.occluded_beyond >= 0:
            raise ValueError(f"occluded_beyond must be at least 0 patches, got {self.occluded_beyond}")

    @property
    def asks_for_patches(self) -> bool:
        """Whether they select a patch-level method, by its name or by one of its options."""
        return self.method not in (None, "flow") or bool(self._patch_options)

    @property
    def _patch_options(self) -> list[str]:
        """The names of the patch-level options that differ from their defaults."""
        general = ("method", "when_lost", "keyframes")
        return [
            each.name for each in fields(self) if each.name not in general and getattr(self, each.name) != each.default
        ]

    def for_network(self, net: MidwayNetwork) -> TrackOptions:
        """Return the options with `method` resolved for a network.

        Raises:
            MissingHeadError: The method is flow, and the network has no flow head.
            ValueError: An option does not apply to the method, or the network has no dynamics or no such level.
        """
        patch_options = self._patch_options
        method = self.method or ("flow" if net.has_flow_head and not patch_options else "dynamics")

        if method == "flow":
            net.require_head("flow")
            if patch_options:
                raise ValueError(
                    f"{patch_options[0]} applies only to the methods 'dynamics' and 'similarity', not to 'flow'"
                )
        elif self.keyframes not in (None, 1):
            raise ValueError(f"keyframes={self.keyframes} applies only to the method 'flow', not to {method!r}")
        if method == "dynamics" and not net.config.dynamics:
            raise ValueError(
                "this checkpoint has only an encoder and no dynamics; track points with method='similarity'"
            )
        if method == "dynamics" and self.level is not None and self.level not in net.config.levels:
            raise ValueError(f"level {self.level} is not one of the network's levels {tuple(net.config.levels)}")
        return replace(self, method=method)
