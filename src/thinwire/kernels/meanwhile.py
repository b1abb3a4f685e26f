"""Plain torch in a fresh installation, while another process compiles the fast kernels.

Compiling all kernels takes one core about a minute, and `reference` gives the same bits at once. So
until all compiled kernels are on disk, operations run in plain torch, and a separate process
compiles: a thread would delay training, since compilers hold the interpreter's lock. Of the ranks
that start on one machine, only one has such a process. Each rank switches to the compiled kernels
when it finds them on disk, in whatever round that is.

Plain torch takes too much memory for a long vector, and too much time for many millions of entropy
codes, which it reads one by one. This process compiles such an operation itself, and any that takes
longer in plain torch than compiling it does. It compiles all if it cannot start a second process.
"""

from __future__ import annotations

import atexit
import functools
import logging
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

from torch import Tensor

from thinwire.base.platforms import native
from thinwire.base.warning import log_warning
from thinwire.kernels.conventions import MarkedVector, PendingUpdate
from thinwire.kernels.readiness import OF_THIS_PROCESS, Readiness

LOG = logging.getLogger("thinwire")
PATIENCE = 5.0
"""Seconds of plain torch after which this process compiles an operation, which takes as long."""
SECONDS_PER_CODE = 5e-7
"""Seconds that plain Python takes to write or read one entropy code."""
SECONDS_PER_ENTRY = 3e-8
"""Seconds that other operations take in plain torch for one entry of a vector."""
MOST_ENTRIES = 1 << 22
"""A longer vector waits for the compiler: in plain torch it would take ten times its memory."""

PROGRAM = """
import os, sys, threading
sys.path[:] = sys.argv[2:]
from thinwire.base.platforms import native

def end_with_parent():
    native.wait_for_parent(int(sys.argv[1]))
    os._exit(1)

threading.Thread(target=end_with_parent, daemon=True).start()
native.lower_priority()
from thinwire.kernels import cpu
cpu.compile_all()
"""
"""Compiles all kernels. If training keeps all cores busy, it gets a quarter of one; at the lowest
priority it would get a hundredth, and take hours. It checks whether its parent still runs: a killed
parent does not end it, and a pipe would stay open in children that the parent has forked."""


class Compiler:
    """The process that compiles for this one, and whether it is still needed.

    Args:
        readiness: where it notes that it is done; by default a flag of its own.
    """

    def __init__(self, readiness: Readiness | None = None) -> None:
        self._readiness = readiness or Readiness()
        self._process: subprocess.Popen[bytes] | None = None
        self._folder: Path | None = None
        self._temporary = ""
        self._starting = threading.Lock()

    @property
    def done(self) -> bool:
        """Whether this process uses the compiled kernels from now on."""
        return self._readiness.done

    @done.setter
    def done(self, done: bool) -> None:
        self._readiness.done = done

    def compiled(self) -> bool:
        """Returns whether all kernels are on disk, or can only be compiled in this process."""
        # Not checked while our own process compiles: polling it until it ends leaves no zombie.
        if not self.done and not self._compiling():
            self.done = _support().complete()
        return self.done

    def attend(self) -> None:
        """Makes sure that a process compiles the kernels, started by this rank or by another."""
        if self.compiled() or self._compiling():
            return
        with self._starting:
            if self.compiled() or self._compiling():
                return
            if self._process is not None:
                self._give_up(f"exit code {self._process.returncode}")
                return
            try:
                self._start()
            except BlockingIOError:
                pass  # Another rank's process compiles. If it ends too early, a later call retries.
            except OSError as error:
                self._give_up(str(error))

    def _compiling(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def _start(self) -> None:
        from thinwire.kernels import cpu
        from thinwire.kernels.cpu import cache

        self._folder = self._folder or cache.writable(cache.HOME)
        if self._folder is None:
            # Kernels that are compiled for this process alone are deleted when it ends.
            self._temporary = tempfile.mkdtemp(prefix="thinwire-")
            self._folder = Path(self._temporary, "thinwire")
            cache.add_temporary(self._folder)
        env = {"NUMBA_CACHE_DIR": self._temporary} if self._temporary else {}
        turn = cpu.take_turn(self._folder, wait=False)
        try:
            if self.compiled():  # Another rank has finished since the last check.
                return
            # Not a fork, since the program may have threads; apart, so that Ctrl-C reaches only
            # this process. Its errors appear when this one compiles instead.
            self._process = native.start_apart(
                [sys.executable or "", "-c", PROGRAM, str(os.getpid()), *sys.path],
                env={**os.environ, **env}, locked=turn,
                stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            )  # fmt: skip
        finally:
            os.close(turn)  # The new process holds the lock now, until it ends.

    def _give_up(self, problem: str) -> None:
        self.done = True
        log_warning(
            "slow-kernels",
            "kernels cannot be compiled in a second process (%s), so this process compiles each "
            "one before its first use, which takes about a minute in all: `thinwire doctor "
            "--warm` shows what is wrong", problem,
        )  # fmt: skip

    def end(self) -> None:
        """Ends the process; the kernels that it has finished stay on disk."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        if self._temporary:
            shutil.rmtree(self._temporary, ignore_errors=True)


_compiler = Compiler(OF_THIS_PROCESS)
atexit.register(_compiler.end)


def _forked() -> None:
    """Resets a forked child: only the parent may end the process and delete its folder."""
    vars(_compiler).update(vars(Compiler(OF_THIS_PROCESS)))


native.after_fork(_forked)


def _support() -> Any:
    # Imported late because Numba costs some time.
    return import_module("thinwire.kernels.cpu.support")


def compiled() -> bool:
    """Returns whether this process uses the compiled kernels from now on."""
    return _compiler.compiled()


@functools.cache
def _explain() -> None:
    """Logs once why the first rounds take long."""
    LOG.info(
        "the first rounds are slower, until the kernels of this installation are compiled, which "
        "happens once and takes a few minutes at most. `thinwire doctor --warm` compiles them "
        "before a run"
    )


def first_calls(
    operation: str, plain: Callable[..., Any], fast: Callable[..., Any]
) -> Callable[..., Any]:
    """Returns an operation that runs in plain torch until it is compiled.

    Args:
        operation: its name in the table.
        plain: the operation in plain torch.
        fast: the same in Numba, which compiles it on its first call if it is not on disk.
    """
    spent = waited = 0.0

    def call(*given: Any) -> Any:
        nonlocal spent, waited
        _compiler.attend()
        if _compiler.done:
            return fast(*given)
        # In processor time, since on a busy machine compiling takes longer, too.
        too_slow = spent + expected_seconds(operation, given) > PATIENCE
        too_long = max(map(_entries, given), default=0) > MOST_ENTRIES
        if waited > PATIENCE or too_slow or too_long:
            _explain()
        if too_slow or too_long:
            return fast(*given)
        clocks = time.thread_time(), time.perf_counter()
        try:
            return plain(*given)
        finally:
            spent += time.thread_time() - clocks[0]
            waited += time.perf_counter() - clocks[1]

    return call


def expected_seconds(operation: str, given: tuple[Any, ...]) -> float:
    """Returns about how long plain torch takes for a call.

    Args:
        operation: its name in the table.
        given: its arguments.
    """
    if operation in ("encode_codes", "decode_codes"):
        return SECONDS_PER_CODE * int(given[1])
    return SECONDS_PER_ENTRY * max(map(_entries, given), default=0)


def _entries(given: Any) -> int:
    if isinstance(given, PendingUpdate):
        return given.anchor.numel()
    if isinstance(given, MarkedVector):
        return given.x.numel()
    if isinstance(given, tuple):
        return max(map(_entries, given), default=0)
    return given.numel() if isinstance(given, Tensor) else 0
