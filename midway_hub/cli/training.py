"""The commands that pass their arguments to `python -m midway_hub.training`."""

import typer


def train(context: typer.Context) -> None:
    """Pretrain, finetune, resume and inspect training runs.

    Examples:
      midway-hub train pretrain smoke
    """
    _forward(context)


def evaluate(context: typer.Context) -> None:
    """Evaluate a model with the published protocols.

    Examples:
      midway-hub evaluate flow --dataset world -m midway_pico
    """
    _forward(context, "evaluate")


def pack(context: typer.Context) -> None:
    """Pack videos into a format that is faster to train on.

    Examples:
      midway-hub pack videos/ -o packed
    """
    _forward(context, "pack")


def _forward(context: typer.Context, name: str | None = None) -> None:
    """Run the training command line, or its subcommand of a name, with the remaining arguments."""
    from typer.main import get_command, get_group

    from midway_hub.training.__main__ import app

    command = get_command(app) if name is None else get_group(app).commands[name]
    command.main(context.args, prog_name=context.command_path)
