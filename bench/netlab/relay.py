"""Builds, starts and controls relay.c, which carries the packets of a lab with delay and loss."""

from __future__ import annotations

import contextlib
import math
import subprocess
import tempfile
import threading
from pathlib import Path
from typing import NamedTuple

from thinwire.errors import ConfigError, ThinwireError

SOURCE = Path(__file__).with_suffix(".c")


class Packets(NamedTuple):
    """What became of the packets of all hosts, each of at most 1500 bytes.

    Args:
        delivered: they arrived.
        lost: the line's random loss dropped them.
        overflowed: a link's queue was full.
        blocked: a cut line, the size limit or the firewall dropped them.
    """

    delivered: int
    lost: int
    overflowed: int
    blocked: int


class Relay:
    """A running relay. Every fault drops packets silently, and holds when its method returns.

    Args:
        namespace: where it runs, and makes the devices port0, port1, ...
        hosts: how many devices it makes.
        rate: bits per second of each host's link, each way; None for unlimited.
        trip: seconds of a round trip between two hosts.
        loss: the share of packets that are dropped at random, each way.
        seed: decides which of each host's packets are lost.

    Raises:
        ThinwireError: the relay could not be compiled, or the kernel has no tun devices.
    """

    def __init__(
        self, namespace: str, hosts: int, rate: float | None, trip: float, loss: float, seed: int
    ) -> None:
        self._hosts = hosts
        self._asking = threading.Lock()
        with tempfile.TemporaryDirectory(prefix="netlab-") as folder:
            program = _compile(Path(folder))
            arguments = map(str, (hosts, rate or 0, trip / 2, loss, seed))
            self.process = subprocess.Popen(
                ["ip", "netns", "exec", namespace, program, *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                start_new_session=True,
            )
            try:
                self._answer()
            except BaseException:
                self.close()
                raise

    def cut(self, host: int) -> None:
        """Drops all packets from and to a host, until `restore`."""
        self._ask("cut", self._checked(host))

    def restore(self, host: int) -> None:
        """Carries the packets of a host again."""
        self._ask("restore", self._checked(host))

    def drop_above(self, size: int | None) -> None:
        """Drops IP packets of more than `size` bytes, as a tunnel with a wrong MTU; None: none."""
        self._ask("largest", math.inf if size is None else size)

    def forget_idle(self, seconds: float | None) -> None:
        """Drops for good each TCP connection that is idle so long, as a firewall; None: no more."""
        self._ask("idle", math.inf if seconds is None else seconds)

    def packets(self) -> Packets:
        """Returns what has become of all packets so far.

        Raises:
            ThinwireError: the relay has ended.
        """
        return self._ask("count", 0)

    def close(self) -> None:
        """Ends the relay, which removes its devices."""
        self.process.kill()
        # A command that found the relay dead is still in the pipe's buffer.
        with contextlib.suppress(BrokenPipeError), self.process:
            pass

    def _checked(self, host: int) -> int:
        if host not in range(self._hosts):
            raise ConfigError(f"this lab has no host {host}; choose 0 to {self._hosts - 1}")
        return host

    def _ask(self, word: str, value: float) -> Packets:
        with self._asking:
            with contextlib.suppress(BrokenPipeError):  # The answer says why it has ended.
                print(word, value, file=self.process.stdin, flush=True)
            return self._answer()

    def _answer(self) -> Packets:
        line = self.process.stdout.readline().strip()
        if not line[:1].isdigit():
            raise ThinwireError(f"the lab's relay has ended: {line or 'it was killed'}")
        return Packets(*map(int, line.split()))


def _compile(folder: Path) -> Path:
    program = folder / "relay"
    command = ["cc", "-O2", "-fno-strict-aliasing", "-o", program, SOURCE, "-lm"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ThinwireError(
            f"{SOURCE} does not compile; apt-get install gcc libc6-dev\n{done.stderr.strip()}"
        )
    return program
