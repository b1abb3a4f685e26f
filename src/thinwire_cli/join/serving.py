"""Keeps a listener's port open for as long as other machines need it.

The launcher serves while its command runs, and after a normal end. If the command fails or is
preempted, the launcher must exit, so that a loop can start it again. Then a successor serves: this
module, as a program.

It also stays for a while to tell absent machines that the run has ended, so that their
loops end, too. It exits when a new listener on its port removes its file.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections.abc import Callable, Container
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.base.encryption import read_key_file
from thinwire.base.log import LOG
from thinwire.base.store import open_store
from thinwire.errors import ConfigError
from thinwire.port import loading_grpc
from thinwire.port.address import Address
from thinwire.script.joined.channel import RUNNING, State
from thinwire_cli.join import registry as names
from thinwire_cli.join.heartbeat import BY_REQUEST, Heartbeat
from thinwire_cli.join.registry import Registry
from thinwire_cli.join.supervisor import SILENCE_TIMEOUT

if TYPE_CHECKING:
    from thinwire.port.listener import Listener

LINGERS = 600.0
"""Seconds for which a successor waits for absent machines of a run that has ended."""
LAST_RECORDS = 0.8
"""Seconds for which a port stays open at its end, while the last records are read and answered."""
TOGETHER = 3.0
"""Seconds within which the machines of a run usually end; the log names only a longer wait."""
HANDOVER = 10.0
"""Seconds in which one listener must have given port and folder to the next."""


class Server:
    """The listener of a launcher.

    Args:
        folder: where the run is kept.
        address: where to listen.
        key: the run's key file.
        machine: the launcher's.
    """

    def __init__(self, folder: Path, address: Address, key: Path, machine: int) -> None:
        self._folder, self._address, self._key = folder, address, key
        self._machine, self._roster = machine, Registry(open_store(folder, key=key))
        user = os.getuid()
        self._claim = Path(tempfile.gettempdir()) / f"thinwire-{user}-port-{address.port}"
        self._listener: Listener | None = None

    def open(self, is_successor: bool = False) -> None:
        """Opens the port, after an earlier listener has left it.

        Raises:
            ConfigError: the port or the folder is in use.
        """
        with loading_grpc():
            from thinwire.port.listener import Listener
        follows, key = is_successor or self._claim.exists(), read_key_file(self._key)
        if is_successor:
            os.dup2(
                sys.stderr.fileno(), sys.stdout.fileno()
            )  # Now the launcher may close the port.
        else:
            with suppress(OSError):
                self._claim.unlink()
        end = time.monotonic() + HANDOVER * follows
        while self._listener is None:
            try:
                self._listener = Listener(self._folder, self._address, key)
            except ConfigError:
                if time.monotonic() > end:
                    raise
                time.sleep(0.05)

    def close(self) -> None:
        """Closes the port."""
        if self._listener is not None:
            self._listener.close()
        self._listener = None

    def find_run(self) -> None:
        """Reads which run the folder holds; the methods below are about that one."""
        self._roster.seed = self._roster.stored_seed() or 0

    def _others(self) -> dict[int, Heartbeat]:
        self._roster.look()
        return {
            m: r for m, r in self._roster.records(SILENCE_TIMEOUT).items() if m != self._machine
        }

    def running(self, states: Container[State] = (*RUNNING, "stopping")) -> list[int]:
        """Returns the other machines that need the port now."""
        return [machine for machine, record in self._others().items() if record.state in states]

    def is_stopped(self) -> bool:
        """Returns whether `thinwire stop` was called, which reads the records to their end."""
        return self._roster.stop

    def unstarted(self) -> list[int]:
        """Returns the other machines without a record, which may be calling just now."""
        return sorted({*range(self._roster.N)} - self._others().keys() - {self._machine})

    def uninformed(self) -> list[int]:
        """Returns the other machines that do not know yet that the run has ended."""
        others = self._others()
        if not (self._roster.stop or self._roster.finisher() is not None):
            return []
        return [m for m, r in others.items() if r.state != "finished" and r.reason != BY_REQUEST]

    def serve_while(self, is_needed: Callable[[], object], longest: float = float("inf")) -> None:
        """Returns when a function says no, when the folder is gone, or after so many seconds."""
        end = time.monotonic() + longest
        with suppress(OSError):
            while self._folder.is_dir() and time.monotonic() < end and is_needed():
                time.sleep(names.HEARTBEAT_INTERVAL / 10)

    def hand_over(self, machines: list[int]) -> None:
        """Leaves a successor behind, for these machines."""
        with suppress(OSError):
            os.close(os.open(self._claim, os.O_CREAT | os.O_WRONLY | os.O_NOFOLLOW, 0o600))
            given = self._folder, self._address.target, self._key, self._machine
            # It stays in this process group, and so ends with the job.
            words = [sys.executable, "-m", __name__, *map(str, given)]
            ready, writing = os.pipe()
            with open(ready, "rb") as pipe:
                null = [(os.POSIX_SPAWN_OPEN, n, os.devnull, os.O_RDWR, 0) for n in (0, 2)]
                actions = [*null, (os.POSIX_SPAWN_DUP2, writing, 1)]
                successor = os.posix_spawn(sys.executable, words, os.environ, file_actions=actions)
                os.close(writing)
                pipe.read()
            LOG.info(
                "process %d keeps the port open for machines %s. It ends when they have, or when "
                "this command is run again", successor, machines,
            )  # fmt: skip

    def succeed(self) -> None:
        """Serves as the successor of a launcher."""
        self.find_run()
        self.open(is_successor=True)
        try:
            began = time.monotonic()
            end = began + LINGERS

            def is_needed() -> bool:
                nonlocal end
                if not self._claim.exists():
                    return False
                if self.running() or (
                    time.monotonic() - began < SILENCE_TIMEOUT and self.unstarted()
                ):
                    end = time.monotonic() + LINGERS
                    return True
                return time.monotonic() < end and bool(self.uninformed())

            self.serve_while(is_needed)
            self.serve_while(self._claim.exists, LAST_RECORDS)
        finally:
            is_own = self._claim.exists()
            self.close()
            if is_own:
                self._claim.unlink(missing_ok=True)


def _main(folder: str, address: str, key: str, machine: str) -> None:
    Server(Path(folder), Address.of(address), Path(key), int(machine)).succeed()


if __name__ == "__main__":
    _main(*sys.argv[1:])
