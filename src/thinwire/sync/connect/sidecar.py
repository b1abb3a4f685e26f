"""Starts a launcher beside this process, for the port and the heartbeats.

So `thinwire status`, `stop` and `export` find the same run as under `thinwire run`. The other side
is thinwire/cli/join/sidecar.py. Both write lines of JSON:

    to the launcher      a `Request`; at the end an `Ending`
    from the launcher    ["log", level, text], ["ready", options, invitation], ["error", text]
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
import threading
from contextlib import suppress
from typing import Any, NamedTuple

from thinwire.base.log import LOG
from thinwire.base.platforms import native
from thinwire.base.system import POLL_INTERVAL, REAL
from thinwire.errors import ConfigError

END_TIMEOUT = 10.0
"""Seconds in which a launcher must tell the others that this program has failed."""


class Request(NamedTuple):
    """The arguments of `connect`.

    `experiment` holds strings that identify the training, and `parent` is the caller's process ID.
    """

    listen: str | None
    invitation: str | None
    folder: str | None
    experiment: list[str]
    peer_port: bool | int | str = True
    parent: int = 0


class Ending(NamedTuple):
    """How the training has ended; `error` is "" if it has not failed."""

    error: str = ""
    is_interrupted: bool = False


class Sidecar:
    """A launcher subprocess. The constructor returns once the launcher has admitted this machine.

    Attributes:
        options: the options that `command_options` would return under `thinwire run`.
        invitation: the invitation with which other machines join the run.

    Raises:
        ConfigError: the launcher has refused.
    """

    def __init__(self, request: Request) -> None:
        self.options: dict[str, Any] = {}
        self.invitation = ""
        self._error = ""
        self._has_answered = threading.Event()
        self._process = native.start_apart(
            [sys.executable, "-m", "thinwire.cli.join.sidecar"],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        )  # fmt: skip
        self._reader = threading.Thread(target=self._read, name="thinwire-launcher", daemon=True)
        self._reader.start()
        try:
            self._write(request._replace(parent=os.getpid()))
            while not self._has_answered.wait(POLL_INTERVAL):  # Windows cannot interrupt a wait.
                pass
            self.check()
        except BaseException:
            self._kill()
            raise

    def check(self) -> None:
        """Raises a ConfigError if the launcher has ended."""
        if self._error:
            raise ConfigError(self._error)

    def close(self, ending: Ending) -> None:
        """Ends the launcher. After a complete training, a listener first serves other machines."""
        try:
            self._write(ending)
            timeout = END_TIMEOUT if ending.error else math.inf
            REAL.wait(None, timeout, unless=lambda: self._process.poll() is not None)
        finally:
            self._kill()

    def _kill(self) -> None:
        self._process.kill()
        self._process.wait()
        self._reader.join()
        assert self._process.stdin is not None
        with suppress(OSError):
            self._process.stdin.close()

    def _write(self, message: Request | Ending) -> None:
        assert self._process.stdin is not None
        with suppress(OSError):
            self._process.stdin.write(json.dumps(message).encode() + b"\n")
            self._process.stdin.flush()

    def _read(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                with suppress(ValueError, TypeError):  # A sitecustomize.py may print, too.
                    self._handle_message(*json.loads(line))
        self._error = self._error or (
            "this machine's launcher has ended, for the reason in the log. Call connect() again"
        )
        self._has_answered.set()

    def _handle_message(self, kind: str, *values: Any) -> None:
        if kind == "log":
            LOG.log(values[0], "%s", values[1])
        elif kind == "error":
            (self._error,) = values
        elif kind == "ready":
            self.options, self.invitation = values
            self._has_answered.set()
