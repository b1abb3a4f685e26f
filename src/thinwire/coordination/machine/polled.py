"""The script's side of the channel, whose steps touch no file.

One thread reads what the launcher writes, and writes the script's status. So each side sees the
other's news up to `POLL_SECONDS` late. `has` and `was_signalled` always look at the folder.
"""

from __future__ import annotations

import atexit
import os
from collections import deque
from pathlib import Path
from threading import Event, RLock
from typing import Any, NamedTuple

from thinwire.base.system import REAL
from thinwire.coordination.machine.channel import ClusterView, FolderChannel, Status

POLL_SECONDS = 0.05


class _Seen(NamedTuple):
    """The folder at the last look."""

    view: ClusterView
    is_stopping: bool
    is_notified: bool
    traffic: tuple[int, int]


class PolledChannel(FolderChannel):
    """A `FolderChannel` until `start` is called, and in a forked child."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._polling_process: int | None = None
        self._lock = RLock()  # A signal's handler sets flags, too.
        self._is_closed = Event()
        self._unwritten: deque[dict[str, Any]] = deque(maxlen=1)
        self._seen = _Seen(ClusterView({}), False, False, (0, 0))

    def start(self) -> None:
        """Starts the thread, unless it runs."""
        if self._polling_process is not None:
            return
        self._poll()
        self._polling_process = os.getpid()
        atexit.register(self.close)
        REAL.start_thread(self._run, "thinwire-channel")

    def close(self) -> None:
        """Writes the last status, and ends the thread."""
        if self._is_polling:
            atexit.unregister(self.close)
            with self._lock:
                self._poll()
                self._is_closed.set()
        super().close()

    def mark(self, flag: str, text: str = "") -> None:
        super().mark(flag, text)
        self._refresh()

    def unmark(self, flag: str) -> None:
        super().unmark(flag)
        self._refresh()

    def view(self) -> ClusterView:
        return self._seen.view if self._is_polling else super().view()

    def is_stopping(self) -> bool:
        return self._seen.is_stopping if self._is_polling else super().is_stopping()

    def is_notified(self) -> bool:
        return self._seen.is_notified if self._is_polling else super().is_notified()

    def traffic(self) -> tuple[int, int]:
        return self._seen.traffic if self._is_polling else super().traffic()

    def report(self, status: Status) -> None:
        if not self._is_polling:
            super().report(status)
            return
        with self._lock:
            self._unwritten.clear()
            super().report(status)

    def report_soon(self, status: Status) -> None:
        if self._is_polling:
            self._unwritten.append(vars(status).copy())
        else:
            super().report(status)

    @property
    def _is_polling(self) -> bool:
        return self._polling_process == os.getpid() and not self._is_closed.is_set()

    def _run(self) -> None:
        while not REAL.wait(self._is_closed, POLL_SECONDS):
            with self._lock:
                self._refresh()

    def _refresh(self) -> None:
        if self._is_polling:
            self._poll()

    def _poll(self) -> None:
        with self._lock:
            if self._unwritten:
                super().report(Status(**self._unwritten.pop()))
            self._seen = _Seen(
                super().view(), super().is_stopping(), super().is_notified(), super().traffic()
            )
