"""Print tables, JSON and progress, on a terminal or into a pipe."""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import click

from ..errors import BadInputError

ShowProgress = Callable[[str, int, int], None]
"""Called with a stage's name, bytes done and bytes in all (0 when not known)."""


_BIDI_AND_C1: Final = r"\x7f-\x9f\u2028-\u202e\u2066-\u2069"


def printable(text: str) -> str:
    """Escape control characters, so that text from users or peers cannot move the cursor or forge a line."""
    return re.sub(rf"[\x00-\x1f\ud800-\udfff{_BIDI_AND_C1}]", lambda match: ascii(match[0])[1:-1], text)


def print_result(value: Any, text: str, *, as_json: bool) -> None:
    """Print a command's result: `value` under --json, and `text` otherwise."""
    if as_json:
        print_json(value)
    else:
        click.echo(text)


def print_json(value: Any) -> None:
    """Print one JSON document to standard output: indented on a terminal, and as one line elsewhere."""
    import msgspec

    data = msgspec.json.encode(value)
    text = msgspec.json.format(data, indent=2 if sys.stdout.isatty() else -1).decode()
    click.echo(re.sub(f"[{_BIDI_AND_C1}]", lambda match: f"\\u{ord(match[0]):04x}", text).encode())


def print_columns(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a plain-text table. Cells are escaped, two spaces apart and never truncated."""
    from rich.cells import cell_len

    rows = [[printable(cell) for cell in row] for row in rows]
    widths = [max(cell_len(row[column]) for row in (headers, *rows)) for column in range(len(headers))]

    def line(row: Sequence[str]) -> str:
        return "  ".join(
            cell + " " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=True)
        ).rstrip()

    click.echo(click.style(line(headers), bold=True))
    for row in rows:
        click.echo(line(row))


def confirm(question: str, *, yes: bool) -> None:
    """Ask before a destructive action, unless `yes` is set. Raises BadInputError without a terminal."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise BadInputError("this command asks for confirmation, but standard input is not a terminal: pass --yes")
    click.confirm(question, abort=True, err=True)


def is_watched(*, quiet: bool) -> bool:
    """Return whether to show progress: standard error is a terminal and `quiet` is not set."""
    return not quiet and sys.stderr.isatty()


@contextlib.contextmanager
def progress(*, quiet: bool) -> Iterator[ShowProgress]:
    """Shows stages as bars, with rates and the time that is left, on standard error when it is a terminal."""
    if is_watched(quiet=quiet):
        with _bars() as show:
            yield show
    else:
        yield lambda _stage, _done, _total: None


@contextlib.contextmanager
def steps(*, quiet: bool) -> Iterator[Callable[[str], None]]:
    """Show the current activity on standard error if that is a terminal. Use it if progress is not measurable."""
    if not is_watched(quiet=quiet):
        yield lambda _step: None
        return
    from rich.console import Console
    from rich.text import Text

    with Console(stderr=True).status("") as status:
        yield lambda step: status.update(Text(printable(step)))


@contextlib.contextmanager
def paced_bar() -> Iterator[Callable[[str, int, int, str], None]]:
    """Shows one bar on standard error. The callback's last argument is the rate and the time left, in words."""
    from rich import progress as bars
    from rich.console import Console

    columns = (
        bars.TextColumn("{task.description:>8}", markup=False),
        bars.BarColumn(),
        bars.DownloadColumn(binary_units=True),
        bars.TextColumn("{task.fields[pace]}", markup=False),
    )
    with bars.Progress(*columns, console=Console(stderr=True), transient=True) as display:
        task = display.add_task("", visible=False, pace="")
        yield lambda stage, done, total, pace: display.update(
            task, description=stage, completed=done, total=total, pace=pace, visible=True
        )


@contextlib.contextmanager
def _bars() -> Iterator[ShowProgress]:
    from rich import progress as bars
    from rich.console import Console
    from rich.text import Text

    from ..config.units import format_size

    class Rate(bars.ProgressColumn):
        """A progress bar column that shows bytes per second, in the same units as the other output."""

        def render(self, task: bars.Task) -> Text:
            return Text("" if task.speed is None else f"{format_size(task.speed)}/s", style="progress.data.speed")

    tasks: dict[str, bars.TaskID] = {}
    columns = (
        bars.TextColumn("{task.description:>8}", markup=False),
        bars.BarColumn(),
        bars.DownloadColumn(binary_units=True),
        Rate(),
        bars.TimeRemainingColumn(compact=True),
    )
    with bars.Progress(*columns, console=Console(stderr=True), transient=True) as display:

        def show(stage: str, done: int, total: int) -> None:
            if stage not in tasks:
                tasks[stage] = display.add_task(stage, total=total or None)
            display.update(tasks[stage], completed=done, total=total or None)

        yield show
