"""How an encoder of another library is named and identified. This module does not import torch."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path, PureWindowsPath
from typing import Any, ClassVar, Self

from midway_hub._utils.messages import shown
from midway_hub.models.rules import PartConfig, Rule, is_number, several
from midway_hub.registry import ENCODERS, IMAGENET_MEAN, IMAGENET_STD, looks_like_path

MAKERS = ("timm", "transformers", "midway")  # libraries that load encoders
FOLDER_OF_TIMMS = "local-dir:"  # prefix of timm's name for a model in a folder
UNTRAINED = "untrained"  # revision of a timm model with random weights, for tests and trials


@dataclass(frozen=True)
class FrozenEncoderConfig(PartConfig):
    """An encoder of another library that a network reads and never changes, told by the hash of its weights."""

    source: str = ""  # `timm:NAME`, `transformers:ID` (Hub repository or folder), `midway:NAME` (a checkpoint of ours)
    revision: str | None = None  # of a Hub repository; `untrained` for random weights of timm's architecture
    sha256: str | None = None  # hash of its weights; None: they were never loaded
    image_mean: tuple[float, ...] = IMAGENET_MEAN  # mean that its frames are normalised by, per RGB channel
    image_std: tuple[float, ...] = IMAGENET_STD  # standard deviation, per RGB channel

    rules: ClassVar[Mapping[str, Rule]] = {
        "sha256": (
            "64 hexadecimal digits, or None",
            lambda value: value is None or re.fullmatch(r"[0-9a-f]{64}", str(value)) is not None,
        ),
        **dict.fromkeys(("image_mean", "image_std"), several(3, ("one number per RGB channel", is_number))),
    }

    @classmethod
    def of(cls, values: Self | Mapping[str, Any] | str) -> Self:
        """Make it of keywords, or of a source or a short name of one, after which `@REVISION` may stand.

        A folder is called by its full path, under which it is found from any other.
        """
        if not isinstance(values, str):
            return super().of(values)
        short, at, revision = values.partition("@")
        values = ENCODERS.get(short, short) + at + revision
        library, _, name = values.partition(":")
        kind = FOLDER_OF_TIMMS if library == "timm" else ""
        if name.startswith(kind) and name != kind and (place := Path(name.removeprefix(kind))).exists():
            return cls(source=f"{library}:{kind}{place.absolute()}")
        name, at, revision = name.rpartition("@")
        if not at or (library == "timm" and revision != UNTRAINED):  # `timm:hf-hub:org/repo@revision` is timm's own
            return cls(source=values)
        return cls(source=f"{library}:{name}", revision=revision)

    @property
    def library(self) -> str:
        """The library that loads it: one of `MAKERS`."""
        return self.source.partition(":")[0]

    @property
    def name(self) -> str:
        """What it is called there."""
        return self.source.partition(":")[2]

    @property
    def trained(self) -> bool:
        return self.revision != UNTRAINED

    @property
    def is_local(self) -> bool:
        """Whether it is given by a local path, which other machines cannot load."""
        if self.library == "timm":
            return self.name.startswith(FOLDER_OF_TIMMS)
        return looks_like_path(self.name) or Path(self.name).exists()

    def without_folder(self) -> str:
        """Return its name for publication: of a path, only the last part is shown."""
        name = self.name.removeprefix(FOLDER_OF_TIMMS)
        path = PureWindowsPath(name)  # which reads the paths of both systems
        return f"{self.library}:PATH/{path.name}" if path.root or name.startswith((".", "~")) else str(self)

    def __str__(self) -> str:
        return self.source + (f"@{self.revision}" if self.revision else "")

    def _check(self) -> None:
        if not isinstance(self.source, str) or self.library not in MAKERS or not self.name:
            raise ValueError(
                f"an encoder must be given as timm:NAME, transformers:ID or midway:NAME, got {shown(self.source)}; "
                "for example timm:vit_small_patch14_dinov2"
            )
