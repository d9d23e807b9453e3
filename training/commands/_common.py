"""What the commands share: options, and the log."""

import logging
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from midway_hub._utils import console

if TYPE_CHECKING:
    from midway_hub.training.configuration.settings import Settings

Recipe = Annotated[str, typer.Argument(help="Name of a recipe (see `recipes`) or path of a YAML file.")]
Overrides = Annotated[
    list[str] | None,
    typer.Argument(help="Any number of section.key=value overrides, e.g. engine.precision=bf16.", show_default=False),
]
RunDir = Annotated[Path, typer.Argument(help="The run directory.", show_default=False)]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON document instead of tables.")]

Options = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        "-s",
        help="A dataset option (-s encoding=train_ids) or a setting of the synthetic scenes (-s objects=[1,2]).",
        show_default=False,
    ),
]


def parsed_options(options: list[str] | None, root: type[Settings] | None = None) -> dict[str, Any]:
    """Read name=value as overrides are read; `root` says which values are text."""
    from midway_hub.training.configuration.text import overridden

    for option in options or ():
        if "=" not in option:
            raise ValueError(f"--set expects NAME=VALUE, got {option!r}")
    return overridden({}, options or (), root)


class _RepeatedWarningFilter(logging.Filter):
    """Drops a warning that equals the previous one. A run opens its data several times, and each time may warn."""

    _previous: str | None = None

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno != logging.WARNING:
            return True
        is_new = record.getMessage() != self._previous
        self._previous = record.getMessage()
        return is_new


def _log_to_stderr() -> None:
    logger = logging.getLogger("midway_hub")
    if not logger.handlers:
        handler = logging.StreamHandler()
        handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s", "%H:%M:%S"))
        handler.addFilter(_RepeatedWarningFilter())
        logger.addHandler(handler)
        logger.setLevel(logging.INFO)


command = partial(console.command, before=_log_to_stderr)
