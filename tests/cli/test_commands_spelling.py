"""Both command lines, word by word: an option that changes or goes breaks somebody's script.

Where that is meant, say so in CHANGELOG.md and write the list again: `python tests/cli/test_commands_spelling.py`.
"""

import subprocess
import sys
from pathlib import Path

import pytest
from commands import run_cli
from typer.main import get_command

from midway_hub.cli import app

LIST = Path(__file__).with_name("command_line.txt")


def words() -> list[str]:
    from midway_hub.training.__main__ import app as training

    return [
        *described("midway-hub", get_command(app)),
        *described("python -m midway_hub.training", get_command(training)),
    ]


def described(name, command):
    """A line for each command below one: its arguments, then its options by name."""
    if hasattr(command, "commands"):
        return [line for word, inner in sorted(command.commands.items()) for line in described(f"{name} {word}", inner)]
    arguments = [each.name.upper() for each in command.params if each.param_type_name == "argument"]
    options = sorted("|".join(each.opts) for each in command.params if each.param_type_name == "option")
    return [" ".join([name, *arguments, *options])]


def test_no_word_of_the_command_lines_changes_unnoticed():
    assert words() == LIST.read_text(encoding="utf-8").splitlines()


def test_the_shell_completes_names_of_checkpoints():
    typed = {"COMP_WORDS": "midway-hub flow --model midway_vits_b", "COMP_CWORD": "3"}
    said = run_cli(env={"_MIDWAY_HUB_COMPLETE": "complete_bash", **typed}, prog_name="midway-hub")
    assert said.output.split() == ["midway_vits_bdd100k"]


@pytest.mark.whole
def test_package_runs_as_a_module():
    result = subprocess.run([sys.executable, "-m", "midway_hub", "list", "--json"], capture_output=True, check=True)
    assert b"midway_dinov2_v3" in result.stdout


if __name__ == "__main__":
    LIST.write_text("\n".join(words()) + "\n", encoding="utf-8")
    sys.stdout.write(f"wrote {LIST}\n")
