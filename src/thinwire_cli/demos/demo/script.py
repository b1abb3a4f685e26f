"""`make demo`: runs a script alone, then on two joined machines with a slow link between them."""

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
from typing import TYPE_CHECKING, NamedTuple

from thinwire.base import units
from thinwire.base.link import Link
from thinwire.errors import ConfigError, ThinwireError
from thinwire.port.address import Address
from thinwire_cli.demos.demo.line import SlowLine
from thinwire_cli.invitation import VARIABLE
from thinwire_cli.invite import invitation_in, key_of_listener
from thinwire_cli.launcher import Launcher, environment
from thinwire_cli.signals import run_program

if TYPE_CHECKING:
    from torch import Tensor

LINK = Link(bandwidth=100e6, latency=0.001)
LINE = f"{units.format_rate(LINK.bandwidth or 0)} and a round trip of {2e3 * LINK.latency:g} ms"
GRACE = 10.0
"""Seconds that a machine gets to end its script."""
RESULT = r"test accuracy (\S+%) after ([\d.]+) s, loss (\S+)"
SUMMARY = """\
                        time   accuracy   test loss   bytes on the link
one machine        {alone.seconds:7.1f} s   {alone.accuracy:>8}   {alone.loss:>9}
two, thinwire      {joined.seconds:7.1f} s   {joined.accuracy:>8}   {joined.loss:>9}   {sent:>17}
two, DDP         {ddp_time:>9} s                          {ddp_sent:>17}

Measured: the first two rows. Each machine is a process with one thread, so two cores must be free.
Limited: the link, to {line}.
Counted: the bytes of the busier direction, without the packet headers that the log includes.
Computed: DDP's row, as the bytes of its gradients, and the time that this link needs for them.
To run it on two real machines, see the commands at the top of README.md.

Rounded gradients leave the two models {apart:.1%} apart in their weights.
Two machines were {speed_up:.2f} times as fast as one, with {loss:.3f} times its test loss."""


class Result(NamedTuple):
    """What a script has printed at its end."""

    accuracy: str
    seconds: float
    loss: str

    @staticmethod
    def of(printed: str) -> Result:
        """Returns it; raises a ThinwireError if there is no such line."""
        accuracy, seconds, loss = _found(RESULT, printed, "accuracy and time").groups()
        return Result(accuracy, float(seconds), loss)


def compare(script: Sequence[str]) -> None:
    """Runs a script alone and joined, and prints time, scores and bytes beside DDP's.

    Args:
        script: its file and its arguments. It must take `--save FILE`, and print "test accuracy
            98.3% after 21.4 s, loss 0.0712".

    Raises:
        ThinwireError: there is no such file, or a run has failed.
    """
    if not Path(script[0]).is_file():
        raise ConfigError(f"there is no file {script[0]}; run `make demo` in a clone of thinwire")
    command = shlex.join(["python", *script])
    with tempfile.TemporaryDirectory() as folder:
        files = [Path(folder, f"{name}.pt") for name in ("alone", "first", "second")]
        saving = [[*script, "--save", str(file)] for file in files]
        alone = _run(f"1. On one machine: {command}", saving[0])
        joined, sent = _run_joined(command, saving[1], saving[2], Path(folder, "run"))
        one, two = map(_weights_in, files[:2])
    print(summary(alone, joined, sent, one.nbytes, float((two - one).norm() / one.norm())))


def _run_joined(
    command: str, first: Sequence[str], second: Sequence[str], run: Path
) -> tuple[str, int]:
    """Returns the first machine's output, and the bytes on the link."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with closing(SlowLine(port, LINK)) as line:
        listen = Address("127.0.0.1", port)
        key_of_listener(run, listen, None)  # Ahead of the listener, so that both start at once.
        invitation = replace(invitation_in(run), address=replace(listen, port=line.port))
        # On a very fast host the steps are so short that this link would get local ones.
        prefix = ["-m", "thinwire_cli", "run", "--sync", "gradients"]
        listens = ["--listen", listen.target, "--join", str(run), "--machines", "2"]
        joined = _run(
            f"2. On two machines with {LINE}: thinwire run ... {command}",
            [*prefix, *listens, sys.executable, *first],
            [*prefix, sys.executable, *second],
            invitation.text,
        )
    return joined, max(line.carried)


def _weights_in(file: Path) -> Tensor:
    import torch  # Only now, so that the demo begins at once.

    return torch.cat([each.flatten() for each in torch.load(file, weights_only=True).values()])


def summary(alone: str, joined: str, sent: int, model_bytes: int, apart: float) -> str:
    """Returns the comparison.

    Args:
        alone: the output of one machine.
        joined: that of the first of two.
        sent: the bytes on the link.
        model_bytes: those of a gradient under DDP.
        apart: the norm of the difference of both models, over that of the first.
    """
    steps = _found(r"after ([\d,]+) synchronous steps", joined, "count of its steps")[1]
    of_ddp = int(steps.replace(",", "")) * model_bytes
    one = Result.of(alone)
    two = Result.of(joined)
    return SUMMARY.format(
        alone=one,
        joined=two,
        sent=units.format_size(sent),
        ddp_sent=units.format_size(of_ddp),
        ddp_time=f"over {LINK.seconds(of_ddp):.0f}",
        line=LINE,
        speed_up=one.seconds / two.seconds,
        apart=apart,
        loss=float(two.loss) / float(one.loss),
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
