"""The command groups that the evaluation commands are added to."""

import typer

app = typer.Typer(no_args_is_help=True, help="Evaluate a checkpoint on a benchmark, following its published protocol.")
writing = typer.Typer()
