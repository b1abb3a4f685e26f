"""Starts loops.py on one machine or on two, and lets it take steps when its turn has come."""

from __future__ import annotations

import socket
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench.gpu import protocol
from bench.gpu.protocol import Order, Report
from bench.netlab import jobs
from bench.netlab.lab import Lab
from thinwire.cli.invitation import VARIABLE
from thinwire.cli.invite import invitation_in, key_of_listener
from thinwire.transport.listener.address import Address

TRAIN = Path(__file__).with_name("loops.py")
ALONE = "alone"
THINWIRE = "thinwire"
PATIENCE = 600.0
"""Seconds for which a run may take the steps of one order."""


class Script(NamedTuple):
    """The arguments of loops.py."""

    model: str
    loop: str
    steps: int
    options: Sequence[str] = ()

    def command(self, data: Path) -> list[str]:
        arguments = self.model, self.loop, str(self.steps), f"--data={data.resolve()}"
        return [sys.executable, str(TRAIN), *arguments, *self.options]


class Run:
    """The machines of one training, which run until `stack` is closed.

    Args:
        stack: ends them.
        folder: a new folder, for theirs.
        command: starts loops.py.
        way: `ALONE`, `THINWIRE`, or one of `baselines.NAMES`.
        has_link: whether each machine has a network namespace, which needs root.
        options: those of `thinwire run`.

    Attributes:
        lab: the link between the machines, if they have one. It begins without a limit.
    """

    def __init__(
        self,
        stack: ExitStack,
        folder: Path,
        command: Sequence[str],
        way: str,
        has_link: bool = False,
        options: Sequence[str] = (),
    ) -> None:
        self.folder = folder
        self.lab = stack.enter_context(Lab(2, None)) if has_link and way != ALONE else None
        self._processes = stack.enter_context(jobs.together())
        self._disks = [folder / str(number) for number in range(1 if way == ALONE else 2)]
        with socket.create_server(("127.0.0.1", 0)) as free:
            first = Address(self.lab.address(0) if self.lab else "127.0.0.1", free.getsockname()[1])
        for number, disk in enumerate(self._disks):
            disk.mkdir(parents=True)
            words = ["env", f"--chdir={disk}", *command]
            variables = {
                "XDG_CACHE_HOME": str(disk),
                "GLOO_SOCKET_IFNAME": "eth0" if self.lab else "lo",
                "HF_HUB_OFFLINE": "1",
            }
            if way == THINWIRE:
                store = folder / "run"
                key_of_listener(store, first, None)  # So that both machines can start at once.
                own = (
                    []
                    if number
                    else [f"--listen={first.target}", f"--join={store}", "--machines=2"]
                )
                words[2:2] = sys.executable, "-m", "thinwire.cli", "run", *own, *options
                variables[VARIABLE] = invitation_in(store).text
            elif way != ALONE:
                words.append(f"--baseline={way}")
                variables |= jobs.variables(number, 2, first.host, first.port)
            if self.lab:
                words[:0] = "ip", "netns", "exec", self.lab.names[number]
            self._processes.append(jobs.start(words, variables, disk / "log"))

    @property
    def log(self) -> str:
        """All that the machines have printed."""
        return "\n".join((disk / "log").read_text(errors="replace") for disk in self._disks)

    def advance(self, steps: int, step_bytes: int = 0) -> Report:
        """Lets the machines take steps until they have so many, and returns the first's report."""
        protocol.write(self.folder / protocol.ORDER, Order(steps, step_bytes))
        end = time.monotonic() + PATIENCE
        while True:
            codes = [process.poll() for process in self._processes]
            reports = [protocol.read(disk / protocol.REPORT, Report) for disk in self._disks]
            # A machine that has stood by may end without having taken the steps.
            pairs = zip(reports, codes, strict=True)
            if all(code == 0 or (each and len(each.seconds) >= steps) for each, code in pairs):
                assert reports[0] is not None, self.log
                return reports[0]
            if any(codes) or time.monotonic() > end:
                raise jobs.JobFailed(f"{self.folder.name} has the exit codes {codes}:\n{self.log}")
            time.sleep(protocol.POLL_SECONDS)

    def finish(self) -> list[Report]:
        """Waits until the machines have ended, and returns their reports."""
        try:
            jobs.wait(self._processes, PATIENCE)
        except jobs.JobFailed as error:
            raise jobs.JobFailed(f"{self.folder.name}: {error}\n{self.log}") from None
        reports = (protocol.read(disk / protocol.REPORT, Report) for disk in self._disks)
        return [report for report in reports if report is not None]
