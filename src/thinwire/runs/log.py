"""RunLog: writes what a run did as JSON lines, readable whenever it stops, and to other loggers."""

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
    encoding_of,
    lock,
    read_at_most,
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
    """Another place for the same lines: `TensorBoard`, `WeightsAndBiases`, or one of your own."""

    def start(self, name: str, head: dict[str, Any]) -> None:
        """Takes the log's name and its first line."""

    def write(self, event: str, record: dict[str, Any]) -> None:
        """Takes one more line."""

    def close(self) -> None:
        """Ends the log: no more lines follow."""


class RunLog:
    """Writes JSON lines, each flushed, so that even an interrupted run leaves a readable log.

    The first line is a `start` with versions, machine and settings; the last an `end` whose
    status is "done", "interrupted" or "failed". Every line has `t`, seconds since the start.
    Between them go what `thinwire report` reads (docs/reference/formats.md): a `round` line a round
    (`Measured` makes them) and an `evaluation` line whenever the model was tested.

    A program that is resumed passes `from_step=snapshots.step`. With the same file the log
    continues there; with another one, the report joins both.

    Args:
        command: what was run: a subcommand or a recipe.
        seed: of the run; None if nothing in it is random.
        settings: the run's other settings, as plain data.
        file: where to write; None for `runs/<command>-<time>.jsonl`. If another process writes this
            file already, as when all ranks name the same, the log goes to a file beside it.
        task: what was learned; the report draws runs of one task together.
        method: the method's name in the report.
        parameters: d; None if several models or none are trained.
        from_step: the local step after which the run continues; None or 0 for a new run. The lines
            that the file has up to that step are kept.
        also: where else the lines go.

    Attributes:
        file: where the lines are.
        from_step: as it was passed, or 0.
        last_round: the last `round` line that the file had up to that step, or nothing.

    Raises:
        ConfigError: the file cannot be written; or the run is resumed in a file that is no log.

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
        folder: of event files; each run gets a folder of its name in it.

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
        # Four spaces make it text in Markdown, as long as each value keeps to its line.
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
        folder: where its files go.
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
    """Returns the entries of a line that a curve can be drawn of.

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
"""Names that are tried for one log."""
_OURS: WeakSet[TextIO] = WeakSet()
"""Logs that this process has open."""


def new_file(name: str, rank: int | None) -> Path:
    """Creates an empty log in `runs`, under a name that is free, and returns its path.

    Args:
        name: the first part of its name.
        rank: of this process among several.

    Raises:
        ConfigError: it cannot be created.
    """
    whose = f"-rank{rank}" if rank else ""
    first = RUNS / f"{name}{whose}.jsonl"
    try:
        RUNS.mkdir(exist_ok=True)
        for path in _names(first):
            try:
                path.open("x").close()  # Two processes may come to the same name at once.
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
        file: where the caller wants it.
        from_step: the local step after which its last run continues; None to begin a new file.
        rank: of this process among several.

    Returns:
        Where it is, the open file, and the lines that it keeps.

    Raises:
        ConfigError: it cannot be written, or the run is to continue in a file that is no log.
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
    """Returns the file, open to append; None if another process writes it."""
    try:
        while True:
            lines = file.open("a", encoding="utf-8")
            if _taken(lines):
                lines.close()
                return None
            # Its name may have gone to a new file since it was opened.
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
    """Returns what a log keeps if its last run is resumed after that step: the lines, and as bytes.

    That is all but the lines of steps that will be taken again, the line with the run's end, and a
    last line that was cut short. The bytes are UTF-8, whatever encoding the file has.

    Raises:
        ConfigError: the file holds something other than a log, which would be lost.
    """
    data = read_at_most(file, LARGEST) if file.is_file() else b""
    encoding = encoding_of(data)
    # Bytes that are no UTF-8 stay as they are: they may be a user's text.
    errors = "surrogateescape" if encoding.startswith("utf-8") else "replace"
    entries = list(entries_of(data.decode(encoding, errors)))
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
            # Lines stand in the order of time: a test without a step that follows such a line will
            # be made again, too.
            later = at > step if finite(at) else repeated and line["event"] == "evaluation"
            if later or line["event"] == "end":
                continue
        if line and place >= starts[-1]:
            kept.append(line)
        rows.append(row + "\n")
    return kept, "".join(rows).encode(errors="surrogateescape")
