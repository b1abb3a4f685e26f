"""`RunLog` records a run as JSON lines that survive interruptions, and feeds other loggers."""

from __future__ import annotations

import importlib
import json
import os
import stat
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Protocol, TextIO
from weakref import WeakSet

from thinwire.base.files import (
    NoLocks,
    check_writable,
    lock,
    read_at_most,
    to_text,
    write_atomically,
)
from thinwire.base.text import one_line
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.runs.machine import machine
from thinwire.runs.read import LARGEST, entries_of
from thinwire.runs.run import Line, finite
from thinwire.version import __version__


class Sink(Protocol):
    """An extra destination for log lines: `TensorBoard`, `WeightsAndBiases`, or your own class."""

    def start(self, name: str, head: dict[str, Any]) -> None:
        """Starts the log, given its name and its first line."""

    def write(self, event: str, record: dict[str, Any]) -> None:
        """Writes one log line."""

    def close(self) -> None:
        """Ends the log: no more lines follow."""


class RunLog:
    """Writes JSON lines, each flushed, so that even an interrupted run leaves a readable log.

    The first line is a `start` with versions, machine and settings; the last an `end` whose
    status is "done", "interrupted" or "failed". Every line has `t`, seconds since the start.
    The lines between them are read by `thinwire report` (docs/reference/formats.md): one `round`
    line per round, which `Measured` writes, and an `evaluation` line for each test of the model.

    A program that is resumed passes `from_step=snapshots.step`. With the same file the log
    continues there; with another one, the report joins both.

    Args:
        command: the name of the subcommand or recipe that is run.
        seed: the run's seed; None if the run uses no random numbers.
        settings: the run's other settings, as plain data.
        file: the log's path; None for `runs/<command>-<time>.jsonl`. If another process already
            writes this file, as when all ranks pass the same path, the log goes to a file beside
            it.
        task: the name of the training task. The report plots runs of the same task together.
        method: the method's name in the report.
        parameters: the model's parameter count; None if several models or none are trained.
        from_step: the local step after which the run continues; None or 0 for a new run. The lines
            that the file has up to that step are kept.
        also: additional sinks that receive the lines.

    Attributes:
        file: the path that the log is written to.
        from_step: the `from_step` argument, or 0.
        last_round: the last `round` line that the file had up to that step; empty if there is none.

    Raises:
        ConfigError: the file cannot be written, or the run is resumed in a file that is not a log.

    Example:
        >>> import tempfile, thinwire as tw
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     file = Path(folder) / "run.jsonl"
        ...     with tw.RunLog("mine", 0, {"H": 8}, file, task="sums", method="Qsparse") as log:
        ...         log.write("evaluation", step=8, uplink=240, loss=0.5)
        ...     runs, _ = tw.runs.read_runs([file])
        >>> runs[0].method, runs[0].evaluations[0]["loss"], runs[0].status
        ('Qsparse', 0.5, 'done')
    """

    def __init__(
        self,
        command: str,
        seed: int | None,
        settings: dict[str, Any],
        file: str | Path | None = None,
        *,
        task: str = "",
        method: str = "",
        parameters: int | None = None,
        from_step: int | None = None,
        also: Sequence[Sink] = (),
    ) -> None:
        place = _place()
        rank = place.get("rank")
        name = f"{command}-{time.strftime('%Y%m%d-%H%M%S')}"
        given = new_file(name, rank) if file is None else Path(file)
        self.file, self._lines, kept = open_log(given, from_step, rank)
        self.from_step = from_step or 0
        rounds = (line for line in reversed(kept) if line["event"] == "round")
        self.last_round: dict[str, Any] = next(rounds, {})
        self._also = list(also)
        self._began = time.monotonic()
        head = {
            "thinwire": __version__,
            "command": command,
            "task": task or command,
            "method": method or command,
            "parameters": parameters,
            "machine": machine(),
            "seed": seed,
            "settings": settings,
            "time": time.strftime("%Y-%m-%dT%H:%M:%S%z"),
            **place,
        }
        for sink in self._also:
            sink.start(self.file.stem, head)
        if not kept:
            self.write("start", **head)
        if kept or from_step:
            self.write("resumed", step=from_step, time=head["time"])

    def write(self, event: str, **record: Any) -> None:
        """Appends one line, which is in the file even if the program dies right after."""
        t = round(time.monotonic() - self._began, 3)
        self._lines.write(json.dumps({"event": event, "t": t, **record}) + "\n")
        self._lines.flush()
        if event not in ("start", "end"):
            for sink in self._also:
                sink.write(event, record)

    def close(self) -> None:
        """Ends the log with the status "done", as the end of a `with` block does."""
        self._end(status="done")

    def __enter__(self) -> RunLog:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is None:
            self.close()
        elif isinstance(error, Exception):
            self._end(status="failed", error=str(error))
        else:
            self._end(status="interrupted")

    def _end(self, **record: Any) -> None:
        if self._lines.closed:
            return
        self.write("end", **record)
        self._lines.close()
        for sink in self._also:
            sink.close()


def _place() -> dict[str, int]:
    """Returns this process's rank among several, from the process group or its launcher."""
    dist = sys.modules.get("torch.distributed")  # Not imported here: that takes a second.
    if dist is not None and dist.is_available() and dist.is_initialized():
        rank, ranks = dist.get_rank(), dist.get_world_size()
    else:
        given = [os.environ.get(name, "") for name in ("RANK", "WORLD_SIZE")]
        rank, ranks = map(int, given) if all(map(str.isdecimal, given)) else (0, 1)
    return {"rank": rank, "ranks": ranks} if ranks > 1 else {}


class TensorBoard:
    """Writes every number of a run's lines as a scalar that TensorBoard shows, by local step.

    Args:
        folder: the folder for event files. Each run gets a subfolder with the run's name.

    Raises:
        ConfigError: the extra is not installed.

    Example:
        >>> import thinwire as tw
        >>> log = tw.RunLog("mine", 0, {}, also=[tw.TensorBoard("runs/tb")])  # doctest: +SKIP
    """

    def __init__(self, folder: str | Path) -> None:
        self._folder = Path(folder)
        _needs("tensorboard")
        self._writer: Any = None

    def start(self, name: str, head: dict[str, Any]) -> None:
        from torch.utils.tensorboard.writer import SummaryWriter

        self._writer = SummaryWriter(str(self._folder / name))
        # A four-space indent makes Markdown show the text verbatim, if each value is on one line.
        lines = (f"    {one_line(f'{key}: {value}')}" for key, value in head.items())
        self._writer.add_text("run", "\n".join(lines))

    def write(self, event: str, record: dict[str, Any]) -> None:
        for key, value in numbers(record).items():
            self._writer.add_scalar(f"{event}/{key}", value, record.get("step"))

    def close(self) -> None:
        self._writer.close()


class WeightsAndBiases:
    """Writes every number of a run's lines for Weights & Biases, by default offline.

    Offline, nothing leaves the machine until you send the run with `wandb sync FOLDER`.

    Args:
        project: the project's name.
        folder: the folder for the wandb files.
        mode: "offline" or "online".

    Raises:
        ConfigError: the extra is not installed.

    Example:
        >>> import thinwire as tw
        >>> log = tw.RunLog("mine", 0, {}, also=[tw.WeightsAndBiases()])  # doctest: +SKIP
    """

    def __init__(
        self, project: str = "thinwire", folder: str | Path = "runs", mode: str = "offline"
    ) -> None:
        if mode not in ("offline", "online"):
            raise ConfigError(f"WeightsAndBiases(mode={mode!r}): choose offline or online")
        _needs("wandb")
        self._project, self._folder, self._mode = project, Path(folder), mode
        self._run: Any = None

    def start(self, name: str, head: dict[str, Any]) -> None:
        wandb = importlib.import_module("wandb")
        self._folder.mkdir(parents=True, exist_ok=True)
        # The log's own first line describes the machine, without its name.
        quiet = wandb.Settings(
            silent=True, console="off", disable_git=True, disable_code=True, host="",
            x_disable_stats=True, x_disable_meta=True, x_disable_machine_info=True,
        )  # fmt: skip
        self._run = wandb.init(
            project=self._project, name=name, config=head, dir=self._folder, mode=self._mode,
            settings=quiet,
        )  # fmt: skip
        self._run.define_metric("step")
        self._run.define_metric("*", step_metric="step")

    def write(self, event: str, record: dict[str, Any]) -> None:
        info = {f"{event}/{key}": value for key, value in numbers(record).items()}
        self._run.log({"step": record.get("step", 0), **info})

    def close(self) -> None:
        self._run.finish()


def numbers(record: dict[str, Any]) -> dict[str, float]:
    """Returns the numeric fields of a log line that can be plotted.

    Example:
        >>> numbers({"loss": 0.5, "repaired": False, "dropped": (), "step": 3})
        {'loss': 0.5}
    """
    return {
        key: value
        for key, value in record.items()
        if key not in ("step", "rank")
        and isinstance(value, (int, float))
        and not isinstance(value, bool)
    }


def _needs(package: str) -> None:
    try:
        importlib.import_module(package)
    except ImportError as error:
        raise ConfigError(f"this logger needs {package}: pip install {package}") from error


# Opens the file of a log: a new one, or one to continue; only one process writes it.

RUNS = Path("runs")
MOST = 1000
"""The maximum number of file names that are tried for one log."""
_OURS: WeakSet[TextIO] = WeakSet()
"""Logs that this process has open."""


def new_file(name: str, rank: int | None) -> Path:
    """Creates an empty log in `runs`, under a name that is free, and returns its path.

    Args:
        name: the prefix of the file name.
        rank: this process's rank; None if it is the only process.

    Raises:
        ConfigError: the file cannot be created.
    """
    whose = f"-rank{rank}" if rank else ""
    first = RUNS / f"{name}{whose}.jsonl"
    try:
        RUNS.mkdir(exist_ok=True)
        for path in _names(first):
            try:
                path.open("x").close()  # Two processes may pick the same name at once.
                return path
            except FileExistsError:
                continue
    except OSError as error:
        raise ConfigError(
            f"the folder {RUNS} could not be made here: {error.strerror}; name a log file with "
            "--log FILE"
        ) from error
    raise ConfigError(f"{first} and {MOST} names like it are taken; name another file")


def open_log(
    file: Path, from_step: float | None, rank: int | None
) -> tuple[Path, TextIO, list[Line]]:
    """Opens a log to append lines to it.

    Args:
        file: the requested path.
        from_step: the local step after which its last run continues; None to begin a new file.
        rank: this process's rank; None if it is the only process.

    Returns:
        The actual path, the open file, and the existing lines that are kept.

    Raises:
        ConfigError: the file cannot be written, or the run is resumed in a file that is not a log.
    """
    check_writable(file)
    own = file if rank is None else file.with_name(f"{file.stem}-rank{rank}{file.suffix}")
    for path in (file, *_names(own)):
        # A file of another name that is not empty is another program's log.
        if path not in (file, own) and path.exists() and path.stat().st_size:
            continue
        lines = _opened(path)
        if lines is None:
            continue
        try:
            kept, content = ([], b"") if from_step is None else _lines_up_to(path, from_step)
        except ConfigError:
            lines.close()
            raise
        if kept:
            write_atomically(Path(os.path.realpath(path)), content)
            lines.close()
            lines = _opened(path)
            if lines is None:
                continue
        elif stat.S_ISREG(os.fstat(lines.fileno()).st_mode):
            lines.truncate(0)
        if path != file:
            log_warning(
                "other-writer",
                "another process writes the log %s, so this process writes %s",
                one_line(file),
                one_line(path.name),
            )
        return path, lines, kept
    raise ConfigError(f"other processes write {file} and {MOST} files beside it; name another file")


def _names(first: Path) -> Iterator[Path]:
    yield first
    yield from (first.with_name(f"{first.stem}-{n}{first.suffix}") for n in range(2, MOST))


def _opened(file: Path) -> TextIO | None:
    """Opens a file for appending; returns None if another process is writing it."""
    try:
        while True:
            lines = file.open("a", encoding="utf-8")
            if _taken(lines):
                lines.close()
                return None
            # The path may have been replaced with a new file since it was opened.
            if not os.path.exists(file) or os.path.samestat(
                os.fstat(lines.fileno()), os.stat(file)
            ):
                _OURS.add(lines)
                return lines
            lines.close()
    except OSError as error:
        raise ConfigError(f"{file} could not be written: {error.strerror}") from error


def _taken(lines: TextIO) -> bool:
    """Whether another process has this file open as a log; if not, locks it for this one."""
    about = os.fstat(lines.fileno())
    try:
        if not stat.S_ISREG(about.st_mode) or lock(lines.fileno()):
            return False
    except NoLocks:
        return False
    # A notebook may open its log again before it has closed the first.
    open_ = (ours for ours in list(_OURS) if not ours.closed)
    return not any(os.path.samestat(os.fstat(ours.fileno()), about) for ours in open_)


def _lines_up_to(file: Path, step: float) -> tuple[list[Line], bytes]:
    """Returns the log lines to keep when the last run resumes after `step`, parsed and as bytes.

    This drops the lines of steps that will be repeated, the run's `end` line, and a truncated last
    line. The bytes are UTF-8, whatever encoding the file has.

    Raises:
        ConfigError: the file holds something other than a log, which would be lost.
    """
    data = read_at_most(file, LARGEST) if file.is_file() else b""
    try:
        # A power cut may leave zeros. Bytes that are not UTF-8 stay: they may be a user's text.
        text = to_text(data.lstrip(b"\0"), "surrogateescape")
    except UnicodeDecodeError as error:
        raise ConfigError(
            f"{file} is not valid {error.encoding.upper()}; save it with the encoding UTF-8"
        ) from None
    entries = list(entries_of(text))
    if entries and entries[-1][2] is None and entries[-1][1].startswith("{"):
        del entries[-1]
    starts = [n for n, (_, _, line) in enumerate(entries) if line and line["event"] == "start"]
    if entries and not starts:
        raise ConfigError(
            f"{file} holds no log that this run could resume, and it would be overwritten; name "
            "another file, or move it away"
        )
    rows, kept, repeated = [], [], False
    for place, (_, row, line) in enumerate(entries):
        if line and place > starts[-1]:
            at = line.get("step")
            repeated = repeated or (finite(at) and at > step)
            # Lines are in chronological order, so an evaluation without a step that follows a
            # repeated step will be repeated, too.
            later = at > step if finite(at) else repeated and line["event"] == "evaluation"
            if later or line["event"] == "end":
                continue
        if line and place >= starts[-1]:
            kept.append(line)
        rows.append(row + "\n")
    return kept, "".join(rows).encode(errors="surrogateescape")
