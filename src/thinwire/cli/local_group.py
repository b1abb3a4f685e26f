"""Runs a function in N processes of this machine that form one Gloo group.

Each rank is a new Python. It reads its job from standard input, and writes its messages, lines of
JSON, to a file of its own. A worker whose parent is gone ends itself.

Forked from one process that has torch loaded they would start sooner. Then Ctrl-C while it loads
ends in tracebacks, an error there loses its cause, and a script that calls the demo needs a guard.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import IO, Any

from thinwire.base.platforms import native
from thinwire.cli.launcher import TICK, Launcher
from thinwire.cli.signals import signals_deferred
from thinwire.errors import ConfigError, ThinwireError

Message = dict[str, Any]
Emit = Callable[..., None]
"""`emit(event, **message)` sends a message to the parent."""
LOST_ANOTHER = ("PeerLost", "RoundTimeout", "TransportError", "gloo")
"""Signs of an error that only follows from another worker's end."""

OTHERS = 0.5
"""Seconds to wait, once a worker has failed, for the others' reports: the first to be readable may
only have lost the one that broke."""


class LocalGroup:
    """Runs one function in N processes and yields their messages.

    The function is `module:name` and is called `(rank, N, args, emit)` with the default process
    group in place, one thread, and standard output left to the parent. On Windows there is no
    process group.

    Args:
        N: workers.
        target: the function, as "package.module:name".
        args: handed to each, as JSON; large data goes by a file.
        timeout: seconds a worker waits for another that is silent.

    Raises:
        ConfigError: N is not positive.

    Example:
        >>> with LocalGroup(2, "thinwire.cli.local_group:greet", {}) as ranks:  # doctest: +SKIP
        ...     sorted(message["rank"] for message in ranks.messages())
        [0, 1]
    """

    def __init__(self, N: int, target: str, args: dict[str, Any], timeout: float = 60.0) -> None:
        if N < 1:
            raise ConfigError(f"at least one worker is needed; got {N}")
        self.N, self.target, self.args, self.timeout = N, target, args, timeout
        self.processes: list[subprocess.Popen[bytes]] = []
        self._readers: list[_Lines] = []
        self._launcher = Launcher()

    @property
    def pids(self) -> list[int]:
        """The workers' process numbers, in rank order."""
        return [process.pid for process in self.processes]

    def __enter__(self) -> LocalGroup:
        self._folder = tempfile.TemporaryDirectory(prefix="thinwire-gang-")
        try:
            for rank in range(self.N):
                self._start(rank)
        except BaseException:
            self.end()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def messages(self, limit: float | None = None) -> Iterator[Message]:
        """Yields the workers' messages, each with its "rank", until all have done their job.

        Args:
            limit: seconds that they have for it; None for as many as they like.

        Raises:
            ThinwireError: a worker failed or died; it names the rank and the error's last line. Or
                they were not done in time.
        """
        failures: dict[int, _Failure] = {}
        until = math.inf if limit is None else time.monotonic() + limit
        deadline = math.inf
        while (
            running := [r for r in self._readers if not r.ended]
        ) and time.monotonic() < deadline:
            if time.monotonic() >= until:
                raise ThinwireError(f"not done after {limit:.0f} s")
            for lines in running:
                yield from self._receive(lines, failures)
            if failures:
                deadline = min(deadline, time.monotonic() + OTHERS)
            time.sleep(TICK)
        if failures:
            raise ThinwireError(self._blame(failures))

    def end(self) -> None:
        """Ends every worker that still runs and leaves none behind, in about a second at most."""
        with signals_deferred():
            self._launcher.close()
            for reader in self._readers:
                reader.file.close()
            self._readers.clear()
            self._folder.cleanup()

    def _start(self, rank: int) -> None:
        messages = Path(self._folder.name) / f"messages-{rank}"
        messages.touch()
        self._readers.append(_Lines(rank, messages.open("rb", buffering=0)))
        job = {
            "rank": rank,
            "N": self.N,
            "target": self.target,
            "args": self.args,
            "group": str(Path(self._folder.name) / "group"),
            "timeout": self.timeout,
            "messages": str(messages),
        }
        with self._errors(rank).open("wb") as errors:
            program = f"import {__name__} as own; own.run_rank()"
            process = self._launcher.spawn(["-c", program], stdout=errors, stderr=errors)
        self.processes.append(process)
        assert process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # it died at once: `messages` will show it
            process.stdin.write(json.dumps(job).encode() + b"\n")
            process.stdin.flush()

    def _receive(self, lines: _Lines, failures: dict[int, _Failure]) -> Iterator[Message]:
        # Asked first, so that its last messages are read.
        lines.ended = self.processes[lines.rank].poll() is not None
        for message in lines.read():
            if message["event"] == "done":
                lines.finished = True
            elif message["event"] == "error":
                failures[lines.rank] = _Failure(message["error"], message["lost_another"])
            else:
                yield {**message, "rank": lines.rank}
        if lines.ended and not lines.finished and lines.rank not in failures:
            failures[lines.rank] = _Failure(self._death(lines.rank), False)

    def _death(self, rank: int) -> str:
        code = self.processes[rank].wait()
        how = f"ended with {code}" if code >= 0 else f"killed by {signal.Signals(-code).name}"
        last = self._errors(rank).read_text(errors="replace").strip().splitlines()[-1:]
        return ": ".join((how, *last))

    def _blame(self, failures: dict[int, _Failure]) -> str:
        ranks = sorted(failures)
        causes = [r for r in ranks if not failures[r].lost_another]
        rank = (causes or ranks)[0]
        return f"worker {rank} of {self.N} failed: {failures[rank].error}"

    def _errors(self, rank: int) -> Path:
        return Path(self._folder.name) / f"errors-{rank}"


@dataclass(frozen=True)
class _Failure:
    error: str
    lost_another: bool


class _Lines:
    """Cuts one worker's file into messages."""

    def __init__(self, rank: int, file: IO[bytes]) -> None:
        self.rank = rank
        self.file = file
        self.finished = self.ended = False
        self._rest = b""

    def read(self) -> list[Message]:
        *lines, self._rest = (self._rest + self.file.read()).split(b"\n")
        return [json.loads(line) for line in lines]


def run_rank() -> None:
    """Takes a job from standard input, does it, and reports how it ended."""
    # The parent ends all workers: a signal of the terminal is its business.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    job = json.loads(os.fdopen(os.dup(0), "rb", buffering=0).readline())
    threading.Thread(target=_leave_with_parent, daemon=True).start()
    messages = Path(job["messages"]).open("ab")  # noqa: SIM115

    def emit(event: str, **message: Any) -> None:
        messages.write(json.dumps({"event": event, **message}).encode() + b"\n")
        messages.flush()

    code = 1
    try:
        _work(job, emit)
        code = 0
        emit("done")
    except BaseException as error:
        traceback.print_exc()
        text = str(error).strip()
        lost_another = any(sign in f"{type(error).__name__} {text}" for sign in LOST_ANOTHER)
        # torch puts its own stack after the first line.
        first = (text.splitlines() or [""])[0]
        emit("error", error=f"{type(error).__name__}: {first}", lost_another=lost_another)
    sys.stderr.flush()
    # Nothing is left to tidy after a job, and after an error the others may be gone already:
    # leaving the group in order could wait for them.
    os._exit(code)


def greet(rank: int, N: int, args: dict[str, Any], emit: Emit) -> None:
    """Emits "hello": the smallest job there is."""
    emit("hello", rank=rank, N=N, **args)


def _work(job: dict[str, Any], emit: Emit) -> None:
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)
    rank, N = job["rank"], job["N"]
    module, _, name = job["target"].partition(":")

    def work() -> None:
        getattr(importlib.import_module(module), name)(rank, N, job["args"], emit)

    if native.GLOO_ON_LOOPBACK is None:
        work()
        return
    dist.init_process_group(
        "gloo",
        init_method=f"file://{job['group']}",
        rank=rank,
        world_size=N,
        timeout=timedelta(seconds=job["timeout"]),
    )
    work()
    dist.barrier()  # no rank leaves while another still talks
    gc.collect()
    dist.destroy_process_group()


def _leave_with_parent() -> None:
    # The parent writes no more: the pipe is closed when the parent ends.
    native.wait_for_end_of_input()
    os._exit(3)
