"""`make demo`: runs a script alone, then on two joined machines with a slow line between them."""

from __future__ import annotations

import argparse
import re
import shlex
import socket
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from thinwire.base import units
from thinwire.base.link import Link
from thinwire.errors import ConfigError, ThinwireError
from thinwire.port.address import Address
from thinwire_cli.demos.demo.line import SlowLine
from thinwire_cli.invitation import VARIABLE
from thinwire_cli.invite import invitation_in, key_of_listener
from thinwire_cli.launcher import Launcher, environment
from thinwire_cli.signals import run_program

LINK = Link(bandwidth=20e6, latency=0.025)
LINE = f"{units.format_rate(LINK.bandwidth or 0)} and a round trip of {2e3 * LINK.latency:g} ms"
GRACE = 10.0
"""Seconds that a machine gets to end its script."""
RESULT = r"test accuracy (\S+%) after ([\d.]+) s"
SUMMARY = """\
                        time   accuracy   bytes on the link
one machine        {alone.seconds:7.1f} s   {alone.accuracy:>8}
two, thinwire      {joined.seconds:7.1f} s   {joined.accuracy:>8}   {sent:>17}
two, DDP         {ddp_time:>9} s              {ddp_sent:>17}

Measured: the first two rows. Each machine is a process with one thread, so two cores must be free.
Limited: the link, to {line}. Bytes are counted the busier way.
Computed: DDP's row, as the bytes of its gradients, and the time that this link needs for them.

To run it on two real machines, see the commands at the top of README.md."""


class Result(NamedTuple):
    """What a script has printed at its end."""

    accuracy: str
    seconds: float

    @staticmethod
    def of(printed: str) -> Result:
        """Returns it; raises a ThinwireError if there is no such line."""
        accuracy, seconds = _found(RESULT, printed, "accuracy and time").groups()
        return Result(accuracy, float(seconds))


def compare(script: Sequence[str]) -> None:
    """Runs a script alone and joined, and prints time, accuracy and bytes beside DDP's.

    Args:
        script: its file and its arguments. It must print "test accuracy 98.3% after 21.4 s".

    Raises:
        ThinwireError: there is no such file, or a run has failed.
    """
    if not Path(script[0]).is_file():
        raise ConfigError(f"there is no file {script[0]}; run `make demo` in a clone of thinwire")
    command = shlex.join(["python", *script])
    alone = _run(f"1. On one machine: {command}", script)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with tempfile.TemporaryDirectory() as folder, closing(SlowLine(port, LINK)) as line:
        run = Path(folder, "run")
        listen = Address("127.0.0.1", port)
        key_of_listener(run, listen, None)  # Ahead of the listener, so that both start at once.
        invitation = replace(invitation_in(run), address=replace(listen, port=line.port))
        # It shows what a slow link needs, also on a host so slow that this link would do for more.
        prefix = ["-m", "thinwire_cli", "run", "--sync", "updates"]
        first = [*prefix, "--listen", listen.target, "--join", str(run), sys.executable, *script]
        second = [*prefix, sys.executable, *script]
        title = f"2. On two machines with {LINE}: thinwire run --sync updates ... {command}"
        joined = _run(title, first, second, invitation.text)
    print(summary(alone, joined, max(line.carried)))


def summary(alone: str, joined: str, sent: int) -> str:
    """Returns the comparison, given the output of both runs and the bytes on the link."""
    of_ddp = units.size(_found(r"would have sent ([\d.]+ \w+)", joined, "bytes of DDP")[1])
    return SUMMARY.format(
        alone=Result.of(alone),
        joined=Result.of(joined),
        sent=units.format_size(sent),
        ddp_sent=units.format_size(of_ddp),
        ddp_time=f"over {LINK.seconds(of_ddp):.0f}",
        line=LINE,
    )


def _found(pattern: str, printed: str, what: str) -> re.Match[str]:
    if (found := re.search(pattern, printed)) is None:
        raise ThinwireError(f"a run has printed no {what}, so there is nothing to compare")
    return found


def _run(title: str, shown: Sequence[str], beside: Sequence[str] = (), invitation: str = "") -> str:
    """Runs Python, shows its output line by line, and returns that; a second one may run beside."""
    print(title, flush=True)
    launcher = Launcher()
    lines = []
    env = environment() | {"PYTHONUNBUFFERED": "1"}
    env.pop(VARIABLE, None)
    with tempfile.TemporaryFile("w+") as hidden, ExitStack() as ending:
        ending.callback(launcher.close, GRACE)
        process = launcher.spawn(
            shown, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        env = env | {VARIABLE: invitation}
        others = [launcher.spawn(beside, env=env, stdout=hidden, stderr=hidden)] if beside else []
        assert process.stdout is not None
        for line in process.stdout:
            lines.append(line)
            _show(line)
        for each in (process, *others):
            if code := each.wait():
                hidden.seek(0)
                for line in hidden if each is not process else ():
                    _show(line)
                raise ThinwireError(f"this run failed with exit code {code}; its error is above")
    print()
    return "".join(lines)


def _show(line: str) -> None:
    print(textwrap.fill(line, 100, initial_indent="   ", subsequent_indent="     "), flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        "python -m thinwire_cli.demos.demo.script", description=__doc__
    )
    parser.add_argument("script", help="the file examples/train.py; its own arguments may follow")
    given, its_own = parser.parse_known_args()
    sys.exit(run_program("demo", lambda: compare([given.script, *its_own])))
