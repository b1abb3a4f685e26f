"""Starts the commands of a test on this host's cards: the mock's, or real ones.

Several machines are several commands on this host, each with its own CUDA_VISIBLE_DEVICES.
"""

from __future__ import annotations

import functools
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.helpers import forked
from tests.helpers.unpatched import users_environment
from tests.integration.cuda import mock

CARDS = os.environ.get("TEST_CARDS")
"""Is "mock" under `make cuda`, "real" under `make gpu`, and else None."""
PATIENCE = float(os.environ.get("TEST_PATIENCE", "600"))
"""Seconds that a test waits for its commands. Lower it to look at a run that hangs."""


class Command:
    """A command that was started, with all its output in one file."""

    def __init__(self, words: Sequence[Any], environment: dict[str, str], log: Path) -> None:
        self._log = log
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                list(map(str, words)), env=environment, cwd=log.parent, start_new_session=True,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            )  # fmt: skip

    @property
    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def kill(self) -> None:
        """Ends all its processes at once, as a power cut would."""
        while writers := self._processes():
            for pid in writers:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.05)
        self.process.wait()

    def _processes(self) -> list[int]:
        """Returns all that print into its log. Forked ranks are no children of the command."""
        found = []
        for stream in Path("/proc").glob("[0-9]*/fd/2"):
            with suppress(OSError):  # The process has ended meanwhile, or is another user's.
                if stream.readlink() == self._log.resolve():
                    found.append(int(stream.parts[2]))
        return found


class Host:
    """The commands of one test.

    Attributes:
        folder: where they run and write.
    """

    def __init__(self, folder: Path) -> None:
        self.folder, self._commands = folder, []
        self._of_mock = folder / "mock"
        self._of_mock.mkdir()

    def cards(self, *sizes: int, shared: bool = False) -> list[list[str]]:
        """Returns the cards of machines of these sizes, or skips the test if there are too few.

        Args:
            sizes: the number of cards of each machine.
            shared: lets machines share real cards if they must. NCCL allows that only to ranks
                that are in no group together.
        """
        if CARDS == "mock":
            names = [str(number) for number in range(sum(sizes))]
        else:
            visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
            count = torch.cuda.device_count()
            names = visible[:count] if visible[0] else [str(number) for number in range(count)]
        if len(names) < (needed := max(sizes) if shared else sum(sizes)):
            pytest.skip(f"needs {needed} cards, and this host has {len(names)}")
        firsts = [sum(sizes[:machine]) for machine in range(len(sizes))]
        return [
            [names[(first + number) % len(names)] for number in range(size)]
            for first, size in zip(firsts, sizes, strict=True)
        ]

    def start(self, words: Sequence[Any], cards: Sequence[str], **variables: str) -> Command:
        """Starts a command that sees these cards."""
        environment = _environment(self._of_mock) | {"CUDA_VISIBLE_DEVICES": ",".join(cards)}
        log = self.folder / f"command-{len(self._commands)}.log"
        self._commands.append(Command(words, environment | variables, log))
        return self._commands[-1]

    def wait_until(self, holds: Callable[[], object], *running: Command) -> None:
        """Waits for something. Fails if one of the commands fails first, or the mock refuses."""
        end = time.monotonic() + PATIENCE
        while True:
            has_come = holds()
            assert not self.refused(), self._story()
            assert not any(each.process.poll() for each in running), self._story()
            if has_come:
                return
            assert time.monotonic() < end, f"still waiting after {PATIENCE:g} s\n{self._story()}"
            time.sleep(0.05)

    def finish(self, *commands: Command) -> None:
        """Waits until the commands have ended well."""
        self.wait_until(lambda: None not in [each.process.poll() for each in commands], *commands)

    def refused(self) -> list[str]:
        return mock.refused(self._of_mock)

    def close(self) -> None:
        for command in self._commands:
            command.kill()

    def _story(self) -> str:
        logs = (f"--- command {n}\n{each.output[-6000:]}" for n, each in enumerate(self._commands))
        return "\n".join([*self.refused(), *logs])


def _environment(folder_of_mock: Path) -> dict[str, str]:
    # So that `torchrun`, `trl` and `thinwire` are those beside this Python.
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    environment = users_environment(PATH=path, GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo")
    if CARDS == "mock":
        environment |= mock.variables(folder_of_mock, environment["PYTHONPATH"])
    return environment


@functools.cache
def python(*modules: str) -> str:
    """Returns a Python for commands. On the mock it is forked, and has imported these modules."""
    if CARDS == "real":
        return sys.executable  # Some imports start CUDA, which no fork can use afterwards.
    with pytest.MonkeyPatch.context() as patch:
        # The server opens no context, so it needs no folder.
        for name, value in _environment(Path(os.devnull)).items():
            patch.setenv(name, value)
        return forked.python("tests.integration.cuda.preloaded", *modules)


def torchrun(ranks: int, *modules: str) -> list[Any]:
    """Returns the start of a command with so many ranks."""
    options = ["--standalone", "--nproc-per-node", ranks]
    return [python(*modules), "-m", "torch.distributed.run", *options]
