"""`python -m midway_hub.training`: train Midway Networks and manage the runs."""

import typer

from midway_hub._utils import console
from midway_hub.training.commands import comparing, data, evaluating, running

app = typer.Typer(
    no_args_is_help=True,
    add_completion=False,
    help="Train Midway Networks: pretrain on videos, finetune for flow and segmentation, evaluate and export.",
    epilog=(
        "Check the installation: python -m midway_hub.training pretrain smoke\n\n"
        "Learn from your videos: python -m midway_hub.training pretrain nano data.path=FOLDER\n\n"
        "Reproduce a checkpoint: python -m midway_hub.training reproduce midway_vits --scale smoke"
    ),
)
# --help lists the commands, and their panels, in this order.
app.add_typer(running.app)
app.add_typer(comparing.app)
app.add_typer(evaluating.app, name="evaluate", rich_help_panel="Results")
app.add_typer(data.app)
app.add_typer(evaluating.writing)
app.add_typer(running.more_app)


def main() -> None:
    console.run(app)


if __name__ == "__main__":
    main()
