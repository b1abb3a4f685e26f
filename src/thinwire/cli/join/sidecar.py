"""The launcher of a program that calls `thinwire.connect`: its command is its parent process.

thinwire/sync/connect/sidecar.py starts this module, and documents the messages between the two.
It runs the same launcher as `thinwire run`, with its own `Host` and `Command`; see host.py.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil

from thinwire.base.log import LOG
from thinwire.base.system import REAL
from thinwire.cli.invitation import Invitation
from thinwire.cli.invite import invitation_in, key_of_listener
from thinwire.cli.join.changes import record_inputs
from thinwire.cli.join.child import has_exited
from thinwire.cli.join.command import redact_secrets
from thinwire.cli.join.fast_forward import clean_up_files
from thinwire.cli.join.host import Admission, Command
from thinwire.cli.join.machine import RealHost, RunAccess, open_run, run_machine
from thinwire.cli.join.options import JoinOptions, parse_join_options, parse_peer_port
from thinwire.cli.script_options import ScriptOptions
from thinwire.coordination.machine.channel import STOPPING, FolderChannel
from thinwire.errors import ConfigError
from thinwire.sync.connect.sidecar import Ending, Request
from thinwire.transport.listener.address import Address

PARENT_INTERVAL = 0.5
"""The seconds between two checks of whether the parent process still runs."""


def _send_to_parent(*message: Any) -> None:
    with suppress(OSError):
        os.write(sys.stdout.fileno(), json.dumps(message).encode() + b"\n")


class _ParentLog(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        _send_to_parent("log", record.levelno, record.getMessage())


class _SidecarHost(RealHost):
    """A `Host` whose command is already running, and cannot be restarted."""

    def __init__(
        self, access: RunAccess, request: Request, key: Path, invitation: Invitation
    ) -> None:
        super().__init__(access, request.experiment, ScriptOptions())
        self.parent = request.parent
        self.key = key
        self.invitation = invitation
        self._has_started = False

    @contextmanager
    def new_command(self) -> Iterator[Command]:
        if self._has_started:
            raise ConfigError("the run has changed; see the log. Call connect() again")
        self._has_started = True
        with tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True) as folder:
            yield _Parent(self, FolderChannel(Path(folder)))

    def _invite(self, options: JoinOptions, listen: Address) -> None:
        LOG.info(
            "to add a machine that reaches %s, pass the invitation to its connect(). Get it from "
            "run.invitation here, or from `thinwire invite`",
            " or ".join(address.target for address in self.invitation.addresses),
        )


class _Parent:
    """The `Command` for the parent process.

    The parent receives no real signals. Its loop ends when it sees the channel's `STOPPING` flag.
    """

    def __init__(self, host: _SidecarHost, channel: FolderChannel) -> None:
        self.channel = channel
        self.stopped_by = 0
        self.last_line = ""
        self._host = host
        self._ending = Ending("its process has ended without a word")
        self._has_ended = threading.Event()

    def run(self, admission: Admission) -> int:
        """Sends the parent its options, and waits until it reports its end, or dies."""
        host = self._host
        host.greet(admission)
        host.traffic.on_count = self.channel.publish_traffic
        join = host.join_record(admission, self.channel.folder)
        options = {"key": str(host.key.resolve()), "join": join}
        _send_to_parent("ready", options, host.invitation.text)
        REAL.start_thread(self._await_ending, "thinwire-parent")
        REAL.start_thread(self._await_death, "thinwire-parent")
        self._has_ended.wait()
        self.last_line = clean_up_files(self.channel)
        if self._ending.is_interrupted:
            self.stopped_by = signal.SIGINT
            self.signal(self.stopped_by)
        return 1 if self._ending.error else 0

    def _await_ending(self) -> None:
        with suppress(ValueError):
            self._ending = Ending(*json.loads(_read_line()))
        self._has_ended.set()

    def _await_death(self) -> None:
        # The pipe does not end with the parent if its children, such as loader workers, live on.
        with suppress(psutil.NoSuchProcess):
            parent = psutil.Process(self._host.parent)
            while not has_exited(parent):
                if self._has_ended.wait(PARENT_INTERVAL):
                    return
        self._has_ended.wait(PARENT_INTERVAL)  # It may have written its `Ending` just before.
        self._has_ended.set()

    def signal(self, number: int) -> None:
        self.channel.mark(STOPPING, str(int(number)))

    def kill(self) -> None:
        self._has_ended.set()

    def training_has_failed(self) -> bool:
        return bool(self._ending.error)

    def has_died(self, process: int) -> bool:
        return False  # `run` returns when the parent has died.

    def inputs(self) -> bytes:
        return record_inputs(self.channel.folder)

    def error(self) -> str:
        return redact_secrets(self._ending.error, self._host.words, os.environ)


def _read_line() -> bytes:
    # Unbuffered, since Python cannot exit while a thread holds the lock of `sys.stdin`.
    with open(sys.stdin.fileno(), "rb", buffering=0, closefd=False) as lines:
        return lines.readline()


def _serve(request: Request) -> None:
    """Runs the launcher: as a client if the request has an invitation, else as the listener."""
    user_invitation = None if request.invitation is None else Invitation.read(request.invitation)
    place = request.folder if user_invitation is None else user_invitation.address.target
    options = parse_join_options(place, request.listen, None, False, [""], has_invitation=True)
    peer_port = parse_peer_port(request.peer_port, "connect: peer_port", options)
    options = replace(options, is_sidecar=True, peer_port=peer_port)
    with ExitStack() as stack:
        if user_invitation is None:
            assert options.listen is not None
            key = key_of_listener(Path(options.where), options.listen, None)
        else:
            key = stack.enter_context(user_invitation.key_file())
        invitation = user_invitation or invitation_in(Path(options.where))
        access = open_run(options, key, invitation.alternatives)
        run_machine(access, _SidecarHost(access, request, key, invitation))


def _main() -> None:
    LOG.addHandler(_ParentLog())
    LOG.setLevel(logging.INFO)
    try:
        _serve(Request(*json.loads(_read_line())))
    except ConfigError as error:
        _send_to_parent("error", str(error))


if __name__ == "__main__":
    _main()
