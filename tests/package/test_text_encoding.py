"""Text is read and written as UTF-8 whatever the locale, and printed wherever it is printed to."""

import ast
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import midway_hub

PACKAGE = Path(midway_hub.__file__).parent
TRAINING = Path(__import__("midway_hub.training").training.__file__).parent
FILES = sorted({*PACKAGE.rglob("*.py"), *TRAINING.rglob("*.py")})
ASCII = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
LATIN = {"PYTHONIOENCODING": "latin-1"}
IN_TURN = """
import ast, runpy, sys
for module, runs in ast.literal_eval(sys.argv[1]).items():
    for arguments in runs:
        sys.argv = [module, *arguments]
        try:
            runpy.run_module(module, run_name="__main__")
        except SystemExit as end:
            print("END", end.code or 0, flush=True)
"""
"""Commands one after the other in a process, which imports torch once."""


def without_encoding(source: str) -> list[int]:
    """Return the lines of calls that read or write text by the locale's encoding."""
    if not re.search(r"(read_text|write_text|open|run|check_output)\(", source):  # most files; parsing takes longer
        return []
    return [call.lineno for call in ast.walk(ast.parse(source)) if isinstance(call, ast.Call) and _by_locale(call)]


def _by_locale(call: ast.Call) -> bool:
    name = call.func.attr if isinstance(call.func, ast.Attribute) else getattr(call.func, "id", "")
    keywords = {keyword.arg for keyword in call.keywords}
    if "encoding" in keywords or None in keywords:
        return False
    if name in ("read_text", "write_text"):
        return isinstance(call.func, ast.Attribute)  # a method of paths; the package's own function writes UTF-8
    if name in ("run", "Popen", "check_output") and {"text", "universal_newlines"} & keywords:
        return True
    if name != "open":
        return False
    place = 0 if isinstance(call.func, ast.Attribute) else 1  # of the mode: path.open(mode), open(path, mode)
    modes = [*call.args[place : place + 1], *(keyword.value for keyword in call.keywords if keyword.arg == "mode")]
    texts = [mode.value for mode in modes if isinstance(mode, ast.Constant) and isinstance(mode.value, str)]
    return any(set(text) <= set("rwax+t") for text in texts) or (place == 1 and not modes)


def test_the_search_finds_what_depends_on_the_locale():
    found = "p.read_text()\np.write_text(t)\np.open('a')\nopen(p, 'r+')\nrun(c, text=True)\nopen(p)\n"
    fine = "p.read_text(encoding='utf-8')\np.open('rb')\nrun(c)\nav.open(name, 'w')\nrun(c, encoding='utf-8')\n"
    assert without_encoding(found) == [1, 2, 3, 4, 5, 6]
    assert without_encoding(fine) == []


@pytest.mark.whole
@pytest.mark.parametrize("folder", [PACKAGE, TRAINING], ids=lambda folder: folder.name)
def test_nothing_reads_or_writes_text_by_the_locale(folder):
    files = [file for file in FILES if file.is_relative_to(folder)]
    found = {str(file): lines for file in files if (lines := without_encoding(file.read_text(encoding="utf-8")))}
    assert files
    assert not found


@pytest.mark.slow
@pytest.mark.parametrize("environment", [ASCII, LATIN], ids=["ascii", "latin-1"])
def test_commands_read_utf_8_and_print_what_the_output_can_show(tmp_path, environment):
    (tmp_path / "r.yaml").write_text("base: smoke\ndescription: Straße – Übung\n", encoding="utf-8")
    commands = {
        "midway_hub.cli": [["list"], ["info", "midway_vits_bdd100k"], ["verify", "midway_pico_untrained"]],
        "midway_hub.training": [["recipes"], ["pretrain", "r.yaml", "--dry-run"]],
    }
    ran = subprocess.run(
        [sys.executable, "-c", IN_TURN, repr(commands)],
        capture_output=True,
        cwd=tmp_path,
        env={**os.environ, "COLUMNS": "200", "OMP_NUM_THREADS": "1", **environment},
    )
    assert ran.returncode == 0, ran.stderr.decode("latin-1")
    shown = ran.stdout.decode("latin-1").split("END 0\n")
    for words, output in zip(("midway_pico", "midway_vits_bdd100k", "", "smoke", "learning rate"), shown, strict=False):
        assert words in output
    assert len(shown) == 6
