"""Options agree across commands, earlier spellings keep working, and the help's examples are valid."""

import inspect
import shlex

import pytest
from commands import run_cli
from typer.main import get_group

from midway_hub.cli import app
from midway_hub.cli.options import short_side

COMMANDS = get_group(app).commands


def parsed(line):
    name, *arguments = shlex.split(line)
    return COMMANDS[name].make_context(name, arguments).params


def test_original_size_turns_resizing_off():
    assert [short_side(text, default=224) for text in ("original", "64", None)] == [None, 64, 224]


@pytest.mark.parametrize("name", COMMANDS)
def test_a_command_needs_no_output_and_has_examples_that_parse(name):
    assert [each.name for each in COMMANDS[name].params if each.required and "-o" in each.opts] == []
    examples = inspect.cleandoc(COMMANDS[name].help).partition("Examples:\n")[2].splitlines()
    assert examples[0].split()[:2] == ["midway-hub", name]
    for example in examples:
        parsed(example.strip().removeprefix("midway-hub "))  # raises a usage error


def test_the_list_of_commands_starts_with_the_main_ones_and_shows_an_example_of_each():
    shown = run_cli("--help-all", env={"COLUMNS": "200"}).stdout
    examples = [line.split("$ midway-hub ")[1].split()[0] for line in shown.splitlines() if "$ midway-hub " in line]
    assert examples[:5] == ["demo", "app", "flow", "segment", "track"]
    assert sorted(examples) == sorted(COMMANDS)
