"""Output helpers for all commands: messages, the JSON format, and progress on standard error."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import typer
from rich.console import Console
from rich.progress import (
    BarColumn,
    Progress,
    TaskID,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)

from thinwire.base.busiest import format_times, times_fewer
from thinwire.base.files import check_writable, write_atomically
from thinwire.base.text import for_rich, one_line
from thinwire.base.units import format_size
from thinwire.cli.signals import Interrupted
from thinwire.errors import ConfigError
from thinwire.runs import RunLog, machine
from thinwire.version import __version__


def echo(text: str, err: bool = False) -> None:
    """Prints a message as one line, even if it contains user-chosen names.

    Args:
        text: the message.
        err: whether to print to standard error.
    """
    typer.echo(one_line(text), err=err)


def document(command: str, seed: int | None, results: list[dict[str, Any]]) -> dict[str, Any]:
    """Returns a command's results in the format that all `--json` options share.

    Args:
        command: the subcommand's name.
        seed: the run's seed; None if the command uses no random numbers.
        results: one plain record per result.
    """
    return {
        "thinwire": __version__,
        "command": command,
        "machine": machine(),
        "seed": seed,
        "results": results,
    }


def write_json(file: Path, data: dict[str, Any]) -> None:
    """Writes a JSON file atomically."""
    write_atomically(file, (json.dumps(data, indent=2) + "\n").encode())


def check_picture(file: Path | None) -> None:
    """Checks a picture's output path before any work is done.

    Raises:
        ConfigError: the file cannot be written, or its suffix is not .png.
    """
    check_writable(file)
    if file is not None and file.suffix.lower() != ".png":
        raise ConfigError(f"{file}: pictures are PNG; name one such as {file.with_suffix('.png')}")


@contextmanager
def logged(
    command: str, seed: int | None, settings: dict[str, Any], file: Path | None = None, **more: Any
) -> Iterator[RunLog]:
    """Yields a command's `RunLog`; if the user stops it, a last line names the file."""
    with RunLog(command, seed, settings, file, **more) as run:
        try:
            yield run
        except Interrupted as stop:
            stop.notes.append(f"the log so far is {run.file}")
            raise


class Bars:
    """Shows one progress bar per task on a terminal; otherwise prints a line as each task ends."""

    def __init__(self, console: Console, progress: Progress | None) -> None:
        self._console, self._progress = console, progress
        self._tasks: dict[str, tuple[TaskID | None, int]] = {}
        self._done: dict[str, int] = {}

    def add(self, name: str, total: int) -> None:
        """Adds a task with `total` steps. A total of 0 means that the length is unknown."""
        task = None
        if self._progress is not None:
            task = self._progress.add_task(for_rich(name), total=total or None, note="")
        self._tasks[name], self._done[name] = (task, total), 0

    def advance(self, name: str, note: str = "") -> None:
        """Counts one step done and shows a note beside the bar."""
        task, total = self._tasks[name]
        self._done[name] += 1
        if self._progress is not None and task is not None:
            self._progress.update(task, advance=1, note=for_rich(note))
        elif self._done[name] == total:
            self._console.print(for_rich(f"{name}: {note}"), highlight=False)

    def finish(self, name: str, note: str = "") -> None:
        """Marks a task of unknown length as done."""
        task, _ = self._tasks[name]
        if self._progress is not None and task is not None:
            self._progress.update(task, total=1, completed=1, note=for_rich(note))
        else:
            self._console.print(for_rich(f"{name}: {note or 'done'}"), highlight=False)


@contextmanager
def bars() -> Iterator[Bars]:
    """Yields progress bars on standard error, so that standard output stays a clean result."""
    console = Console(stderr=True)
    if not console.is_terminal:
        yield Bars(console, None)
        return
    progress = Progress(
        TextColumn("{task.description:<25}"),
        BarColumn(bar_width=24),
        TimeElapsedColumn(),
        TextColumn("{task.fields[note]}"),
        console=console,
    )
    with progress:
        yield Bars(console, progress)


LINES = 10
"""The number of progress lines that a run prints if there is no terminal."""


class RunProgress:
    """The progress display of one run on a `Board`.

    Args:
        name: the run's name.
        steps: the total number of local steps.
        console: the console for periodic progress lines, if there is no bar.
        bar: the progress bars on a terminal, or None.
    """

    def __init__(self, name: str, steps: int, console: Console, bar: Progress | None) -> None:
        self._name, self._steps = name, steps
        self._console, self._bar = console, bar
        self._task: TaskID | None = None
        if bar is not None:
            self._task = bar.add_task(for_rich(name), total=steps, note="")
        self._began: tuple[float, int, int] | None = None
        self._line = 0

    def update(self, step: int, round: int, loss: float, link: int, ddp: int) -> None:
        """Shows the run's current progress.

        Args:
            step: the number of completed local steps.
            round: the number of completed rounds.
            loss: the latest loss.
            link: bytes on one worker's link so far, as `Stats.link` counts them.
            ddp: bytes that DDP would have put on that link; 0 if unknown.
        """
        now = time.monotonic()
        since, first, before = self._began = self._began or (now, step, link)
        seconds = max(now - since, 1e-9)
        times = times_fewer(link, ddp)
        beside = "" if times is None else f" (DDP: {format_times(times)}x)"
        note = (
            f"round {round}, loss {loss:.3f}, {format_size(link)} on this link{beside}, "
            f"{format_size((link - before) / seconds if step > first else 0)}/s"
        )
        if self._bar is not None and self._task is not None:
            self._bar.update(self._task, completed=step, note=note)
        elif step * LINES // self._steps > self._line:
            self._line = step * LINES // self._steps
            left = seconds * (self._steps - step) / max(1, step - first)
            self._console.print(
                for_rich(f"{self._name}: step {step} of {self._steps}, {note}, {left:.0f} s left"),
                highlight=False,
            )

    def end(self) -> None:
        """Removes the bar of a finished run."""
        if self._bar is not None and self._task is not None:
            self._bar.remove_task(self._task)


class Board:
    """Shows the progress of runs: as bars on a terminal, otherwise as periodic lines."""

    def __init__(self, console: Console, bar: Progress | None) -> None:
        self._console, self._bar = console, bar

    def add(self, name: str, steps: int) -> RunProgress:
        """Adds a run with `steps` local steps, and returns its progress display."""
        return RunProgress(name, steps, self._console, self._bar)

    def echo(self, text: str) -> None:
        """Prints a line above the bars."""
        console = self._console if self._bar is None else self._bar.console
        console.print(for_rich(text), highlight=False)


@contextmanager
def board() -> Iterator[Board]:
    """Yields a board on standard error."""
    console = Console(stderr=True)
    if not console.is_terminal:
        yield Board(console, None)
        return
    bar = Progress(
        TextColumn("{task.description}"),
        BarColumn(bar_width=20),
        TextColumn("step {task.completed:.0f}/{task.total:.0f}, {task.fields[note]}"),
        TimeRemainingColumn(),
        console=console,
    )
    with bar:
        yield Board(console, bar)
