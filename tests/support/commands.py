"""Run the two command lines in this process, where everything is imported already."""

import logging

import typer
from typer.testing import CliRunner, Result


def invoke(app: typer.Typer, *arguments: object, **options) -> Result:
    """Run a command line. An exception that a user would see as a traceback fails the test."""
    logger = logging.getLogger("midway_hub")
    handlers, level = [*logger.handlers], logger.level
    try:
        return CliRunner().invoke(app, [str(argument) for argument in arguments], catch_exceptions=False, **options)
    finally:  # a training command logs to the stream of this call, which is closed now
        logger.handlers = handlers
        logger.setLevel(level)


def run_cli(*arguments: object, **options) -> Result:
    """Run `midway-hub`."""
    from midway_hub.cli import app

    return invoke(app, *arguments, **options)


def run_training(*arguments: object, **options) -> Result:
    """Run `python -m midway_hub.training`."""
    from midway_hub.training.__main__ import app

    return invoke(app, *arguments, **options)
