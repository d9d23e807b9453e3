"""Command-line output: results to stdout, progress and errors to stderr."""

import functools
import inspect
import io
import json
import math
import os
import re
import signal
import sys
import threading
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from copy import copy
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Annotated, Any, get_args, get_type_hints

import typer
from rich import box
from rich.cells import cell_len
from rich.console import Console
from rich.markdown import Markdown
from rich.markup import escape
from rich.progress import BarColumn, MofNCompleteColumn, Progress, ProgressColumn, Task, TaskID, TextColumn
from rich.progress import TimeElapsedColumn as Elapsed
from rich.table import Table
from rich.text import Text
from safetensors import SafetensorError
from typer.core import TyperCommand

from midway_hub._utils.files.addresses import local_path
from midway_hub._utils.memory import explain_out_of_memory, is_out_of_memory
from midway_hub._utils.plugins import explained, load_plugins
from midway_hub._utils.progress import JobProgress, Pace, duration, speed, told, watched_downloads
from midway_hub._utils.urls import redact_urls

OUT, ERR = Console(), Console(stderr=True)
MAX_COLUMNS = 100_000
PATHS_AS_TEXT = ("out", "cutout")  # options in which a final slash marks a folder, which `Path` would drop

# Panels that the help of a command shows last
PAPER_PANEL = "The paper's tracker (--method dynamics)"
PROTOCOL_PANEL = "Published protocols"
ADVANCED_PANELS = (PAPER_PANEL, PROTOCOL_PANEL)

EXPECTED_ERRORS = (OSError, ValueError, TypeError, RuntimeError, ImportError, MemoryError, SafetensorError)


# -- commands ----------------------------------------------------------------------------------------------------------
class Command(TyperCommand):
    """A command that notes repeated options, and whose help shows the advanced ones last."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments, with a note if an option that takes one value is repeated."""
        _, _, occurrences = self.make_parser(ctx).parse_args(list(args))
        for option, count in Counter(occurrences).items():
            if count > 1 and not (option.multiple or getattr(option, "is_flag", False) or ctx.resilient_parsing):
                warning(f"{option.opts[0]} was given {count} times; only its last value is used")
        return super().parse_args(ctx, args)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        shown = copy(self)
        shown.params = list(self.params)
        shown.params.sort(key=lambda parameter: getattr(parameter, "rich_help_panel", None) in ADVANCED_PANELS)
        shown.help = re.sub(r"(?<=\S)\n(?=\S)", " ", self.help or "")  # let the terminal wrap what is not indented
        TyperCommand.format_help(shown, ctx, formatter)

    def get_short_help_str(self, limit: int = 45) -> str:
        """Return the summary without its example, for shell completion."""
        return (self.help or "").partition("\n")[0]


def _summary_with_example(docstring: str | None) -> str | None:
    """Return a command's entry in the list of commands, if its docstring has an `Examples:` section."""
    summary, heading, examples = inspect.cleandoc(docstring or "").partition("\nExamples:\n")
    if not heading:
        return None
    return f"\b\n{summary.splitlines()[0]}\n[dim]$ {escape(examples.splitlines()[0].strip())}[/dim]"


def command(
    app: typer.Typer,
    *,
    panel: str | None = None,
    name: str | None = None,
    before: Callable[[], None] = lambda: None,
    passes_on: bool = False,
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Register functions as subcommands; expected errors are one line, and Ctrl+C says how to resume.

    A parameter annotated with a dataclass is a group of options: each field becomes an option of the command, listed in
    `--help` under the dataclass's `panel`, if it has one. The first line under `Examples:` in a docstring is also
    shown in the list of commands. An option's further long names are hidden aliases.

    Args:
        panel: Heading in the help.
        name: Name of the command; default: the function's, with dashes.
        before: Called before a command runs.
        passes_on: Leave all arguments, `--help` too, in `typer.Context.args` for another command line.
    """
    loose = {"allow_extra_args": True, "allow_interspersed_args": False, "ignore_unknown_options": True}
    settings = {**loose, "help_option_names": []} if passes_on else None

    def register(function: Callable[..., None]) -> Callable[..., None]:
        signature, groups = _with_fields(function)

        @functools.wraps(function)
        def guarded(**values: Any) -> None:
            before()
            try:
                values = {key: _checked_paths(key, value) for key, value in values.items()}
                for key, group in groups.items():
                    values[key] = group(**{field.name: values.pop(field.name) for field in fields(group)})
                function(**values)
            except typer.Exit:  # a RuntimeError of typer's own
                raise
            except KeyboardInterrupt:
                error("interrupted; finished files are kept, and a resumable job continues when you run it again")
                raise typer.Exit(130) from None
            except EXPECTED_ERRORS as problem:
                if os.environ.get("MIDWAY_HUB_DEBUG"):
                    raise
                reason = explain_out_of_memory(problem) if is_out_of_memory(problem) else explained(problem)
                error(f"{reason}\n(set MIDWAY_HUB_DEBUG=1 for a traceback)")
                raise typer.Exit(1) from None

        guarded.__signature__ = signature  # type: ignore[attr-defined]
        guarded.__annotations__ = {key: each.annotation for key, each in signature.parameters.items()}
        summary = _summary_with_example(function.__doc__)
        return app.command(name, cls=Command, short_help=summary, rich_help_panel=panel, context_settings=settings)(
            guarded
        )

    return register


def _checked_paths(name: str, value: Any) -> Any:
    """Refuse addresses where an option takes paths, and expand `~`, which shells leave behind `=` and in quotes."""
    if isinstance(value, list):
        return [_checked_paths(name, item) for item in value]
    if name in PATHS_AS_TEXT and isinstance(value, str):
        local_path(value)
        return os.path.expanduser(value)  # noqa: PTH111  # keeps the slash
    return local_path(value) if isinstance(value, Path) else value


def _with_fields(function: Callable[..., None]) -> tuple[inspect.Signature, dict[str, Any]]:
    """Return a signature in which groups of options are replaced by their fields, and the groups by parameter."""
    groups, parameters = {}, []
    hints = get_type_hints(function, include_extras=True)
    for each in inspect.signature(function).parameters.values():
        group = hints.get(each.name, each.annotation)
        if not is_dataclass(group):
            parameters.append(each.replace(kind=each.KEYWORD_ONLY, annotation=group))
            continue
        groups[each.name], inner = group, get_type_hints(group, include_extras=True)
        for field in fields(group):
            kind, option = get_args(inner[field.name])
            if panel := getattr(group, "panel", None):
                option = copy(option)
                option.rich_help_panel = panel
            annotation: Any = Annotated[kind, option]  # type: ignore[valid-type]
            parameters.append(
                inspect.Parameter(field.name, each.KEYWORD_ONLY, default=field.default, annotation=annotation)
            )
    return inspect.Signature(parameters), groups


def run(app: typer.Typer) -> None:
    """Run a command line with all plugins; characters that the output cannot show become `?`."""
    # torch's idle threads spin for milliseconds, which starves a busy machine. It reads this when it is imported.
    if "OMP_WAIT_POLICY" not in os.environ:
        os.environ.setdefault("GOMP_SPINCOUNT", "1000")

    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")
    warnings.showwarning = lambda message, *_, **__: warning(str(message))  # without a line of source code
    try:
        load_plugins()
    except ImportError as problem:
        error(str(problem))
        sys.exit(1)
    try:
        app()
    except KeyboardInterrupt:
        error("interrupted")
        sys.exit(130)


@contextmanager
def stop_signals() -> Iterator[threading.Event]:
    """Turn SIGINT and SIGTERM into an event: finish the current step, save, exit."""
    stopped, before = threading.Event(), {}
    for number in (signal.SIGINT, signal.SIGTERM):
        with suppress(ValueError):  # not the main thread, which alone receives signals
            before[number] = signal.signal(number, lambda *_: stopped.set())
    try:
        yield stopped
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


# -- text --------------------------------------------------------------------------------------------------------------
def say(text: str) -> None:
    OUT.print(text, markup=False, highlight=False, soft_wrap=True)


def error(text: str) -> None:
    ERR.print(Text.assemble(("error: ", "bold red"), redact_urls(text)), soft_wrap=True)


def warning(text: str) -> None:
    """Print a note to stderr."""
    ERR.print(Text.assemble(("note: ", "bold yellow"), redact_urls(text)), soft_wrap=True)


def markdown(text: str) -> None:
    """Print Markdown without its YAML header and comment lines."""
    body = text.split("---\n", 2)[-1] if text.startswith("---\n") else text
    body = "".join(line for line in body.splitlines(keepends=True) if not line.startswith("<!--")).lstrip()
    OUT.print(Markdown(body) if OUT.is_terminal else body, soft_wrap=not OUT.is_terminal, markup=False)


def print_json(value: Any) -> None:
    """Print one JSON document; NaN and infinity, which JSON lacks, become null."""
    OUT.file.write(json.dumps(_finite(value), indent=2, default=str, allow_nan=False) + "\n")


def _finite(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _finite(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(inner) for inner in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def facts(values: Mapping[str, Any], *, title: str | None = None, as_json: bool = False) -> None:
    """Print names and values; nested ones on one line."""
    if as_json:
        print_json(dict(values))
        return
    if title:
        OUT.print(Text(title, style="bold"))
    width = max(map(len, values), default=0)
    for name, value in values.items():
        if isinstance(value, Mapping):
            value = ", ".join(f"{key} {inner}" for key, inner in value.items())
        elif isinstance(value, list | tuple):
            value = ", ".join(map(str, value)) or "none"
        say(f"  {name:<{width}}  {'-' if value is None else value}")


def table(title: str, header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print rows under a header without cutting any word.

    A terminal too narrow for the longest words gets a table without borders, then one value per line. Files and pipes
    get every row on one line.
    """
    rows = list(rows)
    options = OUT.options.update(max_width=MAX_COLUMNS)
    for style in ({}, {"box": box.SIMPLE, "padding": 0}):
        drawn = Table(title=title, title_justify="left", **style)  # type: ignore[arg-type]
        for column, name in enumerate(header):
            words = " ".join([name, *(row[column] for row in rows)]).split()
            drawn.add_column(name, min_width=max(map(cell_len, words), default=1))
        for row in rows:
            drawn.add_row(*map(Text, row))
        width = drawn.__rich_measure__(OUT, options)
        if not OUT.is_terminal:
            Console(file=OUT.file, width=width.maximum).print(drawn)
            return
        if width.minimum <= OUT.width:
            OUT.print(drawn)
            return
    OUT.print(Text(title, style="italic"), soft_wrap=True)
    longest = max(map(cell_len, header))
    for row in rows:
        OUT.print(Text(f"{header[0]:<{longest}}    {row[0]}", style="bold"), soft_wrap=True)
        for name, value in zip(header[1:], row[1:], strict=True):
            say(f"  {name:<{longest}}  {value}")


def text_table(
    header: Sequence[str], rows: Iterable[Sequence[object]], *, title: str | None = None, width: int = 120
) -> str:
    """Return rows as a plain-text table of at most `width` characters a line."""
    drawn = Table(*header, title=title, title_justify="left", box=box.SIMPLE_HEAD, pad_edge=False)
    for row in rows:
        drawn.add_row(*(Text(str(cell)) for cell in row))
    file = io.StringIO()
    Console(file=file, width=width, color_system=None).print(drawn)
    return "\n".join(line.rstrip() for line in file.getvalue().splitlines())


# -- progress ----------------------------------------------------------------------------------------------------------
@contextmanager
def step_bars(*, enabled: bool = True) -> Iterator[Callable[..., None]]:
    """Show progress on stderr: a bar per step on a terminal, elsewhere a line now and then.

    Yields:
        A function to call with the step's name, how much of it is done, and the total (0: unknown).
    """
    with _bars(enabled) as bars, told(_line) if enabled and bars is None else nullcontext() as lines:
        tasks: dict[str, TaskID] = {}
        reported = time.monotonic()

        def update(what: str, done: int, total: int, detail: str = "") -> None:
            nonlocal reported
            since = reported if done == 1 else None  # a step that announces no start began after the previous report
            reported = time.monotonic()
            if lines:
                lines.update(what, done, total, detail, since=since)
            elif bars:
                if what not in tasks:
                    tasks[what] = bars.add_task(what, total=total or None)
                _advance(bars, tasks[what], what, done, total, since)

        yield update


@contextmanager
def job_bars() -> Iterator[Callable[[JobProgress], None]]:
    """Show how many files are done, and the progress of the current one, as `step_bars` does."""
    with _bars(enabled=True) as bars, told(_line) if bars is None else nullcontext() as lines:
        tasks = [bars.add_task("files", total=None), bars.add_task("", total=None)] if bars else []
        reported = time.monotonic()

        def update(event: JobProgress) -> None:
            nonlocal reported
            since = reported  # a job reports a source only when its first batch has been computed
            reported = time.monotonic()
            name, files = Path(event.name).name, event.file - (event.state == "working")
            if bars:
                _advance(bars, tasks[0], "files", files, event.files, since)
                _advance(bars, tasks[1], name, event.done, event.total, since)
            elif lines and event.files > 1:
                lines.update("files", files, event.files, f"{name}: {event.done} of {event.total}", since=since)
            elif lines:
                lines.update(name, event.done, event.total, since=since)

        yield update


@contextmanager
def download_bars() -> Iterator[None]:
    """Show the progress of downloads, as `step_bars` does."""
    with step_bars() as bars, watched_downloads(bars):
        yield


@contextmanager
def download_lines() -> Iterator[None]:
    """Show the progress of downloads from the Hub where there is no terminal, on which huggingface_hub draws bars."""
    with nullcontext() if ERR.is_terminal else download_bars():
        yield


@contextmanager
def _bars(enabled: bool) -> Iterator[Progress | None]:
    if not (enabled and ERR.is_terminal):
        yield None
        return
    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        MofNCompleteColumn(),
        _Speed(),
        Elapsed(),
        _Remaining(),
    )
    with Progress(*columns, console=ERR) as progress:
        yield progress


def _advance(bars: Progress, task_id: TaskID, what: str, done: int, total: int, since: float | None) -> None:
    """Update a bar and its `Pace`, since rich's own estimate is wrong for results that come in batches."""
    task = next(task for task in bars.tasks if task.id == task_id)
    pace = task.fields.get("pace")
    if pace is None or what != task.description or done < task.completed:
        pace = Pace(done, time.monotonic(), since=since)
    pace.update(done, time.monotonic())
    bars.update(task_id, description=what, completed=done, total=total or None, pace=pace)


def _rate(task: Task) -> float | None:
    pace: Pace | None = task.fields.get("pace")
    return None if pace is None else pace.rate(time.monotonic())


class _Speed(ProgressColumn):
    def render(self, task: Task) -> Text:
        """Return steps per second, or seconds per step."""
        rate = _rate(task)
        return Text(speed(rate) if rate else "")


class _Remaining(ProgressColumn):
    def render(self, task: Task) -> Text:
        rate = _rate(task)
        return Text(f"{duration(task.remaining / rate)} left" if rate and task.remaining else "", "progress.remaining")


def _line(text: str) -> None:
    ERR.print(text, markup=False, highlight=False, soft_wrap=True)
