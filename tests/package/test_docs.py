"""The text of the documentation: links and anchors lead somewhere, and the commands and options that it shows exist."""

import json
import re
from functools import cache
from pathlib import Path

import pytest
import typer
from doc_pages import PAGES, blocks_of, commands_of
from locations import ROOT

from midway_hub.cli import app
from midway_hub.training.__main__ import app as training_app

TEXTS = [*PAGES, *sorted(ROOT.glob("model_cards/**/*.md")), *sorted(ROOT.glob("examples/*.ipynb"))]
PROGRAMS = {"midway-hub": app, "python -m midway_hub.cli": app, "python -m midway_hub.training": training_app}

every_text = pytest.mark.parametrize("page", TEXTS, ids=lambda page: page.relative_to(ROOT).as_posix())


def cells_of(notebook: Path, kind: str) -> list[str]:
    cells = json.loads(notebook.read_text(encoding="utf-8"))["cells"]
    return ["".join(cell["source"]) for cell in cells if cell["cell_type"] == kind]


def prose_of(page: Path) -> str:
    if page.suffix == ".ipynb":
        return "\n".join(cells_of(page, "markdown"))
    return re.sub(r"(?ms)^```.*?^```", "", page.read_text(encoding="utf-8"))


def anchors_of(page: Path) -> set[str]:
    """Return the anchors of a page's headings, as GitHub makes them."""
    headings = re.findall(r"(?m)^#+ (.+)$", prose_of(page))
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def command_lines_of(page: Path) -> list[str]:
    """Return the page's inline code and its shell commands."""
    if page.suffix == ".ipynb":
        code = "\n".join(cells_of(page, "code")).replace("\\\n", " ")
        shell = re.findall(r"(?m)^!([^|\n]+)", code)
    else:
        shell = [block.code for block in blocks_of(page) if block.language.startswith("bash")]
    inline = re.findall(r"`([^`\n]+)`", prose_of(page))
    return [*inline, *(" ".join(words) for code in shell for words in commands_of(code))]


@cache
def command_tree(program: str):
    return typer.main.get_command(PROGRAMS[program])


@every_text
def test_links_lead_to_files_and_headings(page):
    links = [link for link in re.findall(r"\]\(([^)]+)\)", prose_of(page)) if "://" not in link]
    for file, _, anchor in (link.partition("#") for link in links):
        target = page.parent / file if file else page
        assert target.exists(), file
        assert not anchor or anchor in anchors_of(target), f"{file}#{anchor}"


@every_text
def test_commands_and_their_options_exist(page):
    for line in command_lines_of(page):
        expanded = line.replace("midway-hub train ", "python -m midway_hub.training ")
        if not (match := re.search(rf"({'|'.join(PROGRAMS)}) ([a-z].*)", expanded)):
            continue
        command = command_tree(match[1])
        words = match[2].split()
        while hasattr(command, "commands") and words and words[0].islower():
            assert words[0] in command.commands, line
            command = command.commands[words.pop(0)]
        known = {name for parameter in command.params for name in (*parameter.opts, *parameter.secondary_opts)}
        assert {word for word in words if re.match(r"--?[a-z]", word)} <= {*known, "--help"}, line


@every_text
def test_files_of_the_repository_that_are_named_exist(page):
    for line in command_lines_of(page):
        for name in re.findall(r"(?<![\w/])(?:benchmarks|docs|midway_hub|tests|training)/[\w/]+\.\w+", line):
            assert (ROOT / name).exists(), name


def test_readme_quotes_the_figures_of_the_results():
    (table,) = re.findall(r"(?ms)^\| task \| measure.*?^$", prose_of(ROOT / "README.md"))
    scores = " ".join(cell for row in table.splitlines()[2:] for cell in row.split("|")[-3:-1])
    figures = set(re.findall(r"\b\d\d?\.\d+|\b\d\d\b", scores))
    assert len(figures) > 10
    assert figures <= set(re.findall(r"\d+(?:\.\d+)?", prose_of(ROOT / "docs/numbers.md")))


def test_every_benchmark_is_cited_or_used():
    scripts = {path: path.read_text(encoding="utf-8") for path in ROOT.glob("benchmarks/*/*.py")}
    citing = [
        *TEXTS,
        ROOT / "Makefile",
        ROOT / "benchmarks/gpu_day.sh",
        ROOT / "midway_hub/inference/flow/reliability.py",
    ]
    cited = "\n".join(path.read_text(encoding="utf-8") for path in citing)
    for path in scripts:
        siblings = "\n".join(code for other, code in scripts.items() if other.parent == path.parent and other != path)
        name = rf"(?:{path.parent.name}/|`){path.stem}\.py"
        used = rf'(?m)^\s*(?:from|import) {path.stem}\b|"{path.name}'
        assert re.search(name, cited) or re.search(used, siblings), path
