"""`thinwire demo-lan`: runs a script alone, then on two machines with each method."""

from __future__ import annotations

import argparse
import math
import re
import shlex
import socket
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from thinwire.base import units
from thinwire.cli.demos.demo import check_installed
from thinwire.cli.invitation import VARIABLE
from thinwire.cli.invite import invitation_in, key_of_listener
from thinwire.cli.launcher import Launcher, environment
from thinwire.cli.signals import run_program
from thinwire.errors import ConfigError, ThinwireError
from thinwire.transport.listener.address import Address

if TYPE_CHECKING:
    from torch import Tensor

DEFAULT_LINK = "100mbit"
UNDER_THINWIRE = "thinwire.cli.demos.demo.under_thinwire"
UNDER_DDP = "thinwire.cli.demos.demo.under_ddp"
GRACE = 10.0
"""Seconds that a machine gets to end its script."""
RESULT = r"test accuracy (\S+%) after ([\d.]+) s, loss (\S+)"
SENT = r"(?:synchronous steps:|the rank has) sent ([\d.]+ \w+)"
NOT_SHOWN = re.compile(
    rf"thinwire: (this is machine|to add a machine) |on Windows, in |.*{VARIABLE}="
    r"|the rank has sent "
)
"""Output lines to hide. The demo starts both machines itself, so nobody needs an invitation."""
MAKES_OPTIMIZER = "\noptimizer = "
"""DDP wraps the script's `model`, and halves its `loader`, before this line."""
HEAD = f"{'':24}{'time':>8}{'speedup':>10}{'accuracy':>11}{'test loss':>12}{'bytes sent':>13}"
NOTES = """\
Each machine is a process with one thread, so two cores must be free. The link is emulated in the
same way for all methods, at {rate}. Times include the first step. The last row is DDP without
that link, and shows what two processes can gain on this computer.
Rounded gradients leave thinwire's weights {distance:.1%} away from one machine's. The papers'
methods take local steps, which give another model."""


class RankRun(NamedTuple):
    """A run of two ranks: its row in the table, its title, and the METHOD of under_ddp.py."""

    row: str
    title: str
    method: str
    has_link: bool = True


RANK_RUNS = (
    RankRun("two, DDP", "with DistributedDataParallel", "ddp"),
    RankRun("two, Qsparse-local-SGD", "with --preset qsparse_local_sgd", "qsparse_local_sgd"),
    RankRun("two, QPRSGD", "with --preset qprsgd_ring", "qprsgd_ring"),
    RankRun("two, with a free link", "with DDP over a link that costs no time", "ddp", False),
)


class Result(NamedTuple):
    """The test accuracy, training time and test loss that a script prints when it ends."""

    accuracy: str
    seconds: float
    loss: str

    @staticmethod
    def of(printed: str) -> Result:
        """Parses a script's output; raises a ThinwireError if it has no result line."""
        accuracy, seconds, loss = _found(RESULT, printed, "accuracy and time").groups()
        return Result(accuracy, float(seconds), loss)

    def row(self, name: str, alone: Result, sent: str = "") -> str:
        """Formats this result as a table row under `HEAD`, with its speedup over `alone`."""
        time = f"{self.seconds:6.1f} s{alone.seconds / self.seconds:9.2f}x"
        return f"{name:24}{time}{self.accuracy:>11}{self.loss:>12}{sent:>13}".rstrip()


def demo_lan(
    epochs: Annotated[int, typer.Option(min=1, help="The number of epochs to train.")] = 10,
    link: Annotated[
        str, typer.Option(metavar="RATE", help="The speed of the link, such as 1gbit.")
    ] = DEFAULT_LINK,
) -> None:
    """Train a small script alone, then on two emulated machines with each method.

    The methods are thinwire's default, DDP, Qsparse-local-SGD and QPRSGD.
    The machines are processes on this computer, with an emulated link
    between them. The demo needs two free cores, and no network.
    """
    bandwidth = units.rate(link)
    check_installed("sklearn")
    # A wheel contains a copy of the example; a git clone has the original.
    here = Path(__file__)
    file = here.with_name("examples") / "train.py"
    if not file.is_file():
        file = here.parents[5] / "examples" / "train.py"
    print("Checking the kernels. The first time, compiling them takes a minute or two.", flush=True)
    _run("", ["-c", "from thinwire.kernels import cpu; cpu.warm()"])
    compare([str(file), "--epochs", str(epochs)], bandwidth)


def compare(script: Sequence[str], bandwidth: float = units.rate(DEFAULT_LINK)) -> None:
    """Runs a script alone, in join mode and as two ranks, and prints times, scores and bytes.

    Args:
        script: the script's path and arguments. It must accept `--save FILE`, and print "test
            accuracy 98.3% after 21.4 s, loss 0.0712". See also `MAKES_OPTIMIZER`.
        bandwidth: the link's speed in bits per second.

    Raises:
        ThinwireError: the script does not exist, or a run has failed.
    """
    if not Path(script[0]).is_file():
        raise ConfigError(f"there is no file {script[0]}; `thinwire demo-lan` runs its own")
    command = shlex.join(["python", Path(script[0]).name, *script[1:]])
    with tempfile.TemporaryDirectory() as folder:
        files = [Path(folder, f"{name}.pt") for name in ("alone", "first", "second")]
        saving = [[*script, "--save", str(file)] for file in files]
        alone = _run(f"1. On one machine: {command}", saving[0])
        joined = _run_joined(command, saving[1], saving[2], Path(folder, "run"), bandwidth)
        outputs = {"two, thinwire": joined}
        for number, run in enumerate(RANK_RUNS, 3):
            rate = bandwidth if run.has_link else math.inf
            shared = [str(Path(folder, f"store-{number}")), str(rate), run.method, *script]
            first, second = (["-m", UNDER_DDP, rank, *shared] for rank in "01")
            outputs[run.row] = _run(f"{number}. On the same machines, {run.title}", first, second)
        one, two = map(_weights_in, files[:2])
    print(summary(alone, outputs, bandwidth, float((two - one).norm() / one.norm())))


def _run_joined(
    command: str, first: Sequence[str], second: Sequence[str], run: Path, bandwidth: float
) -> str:
    """Runs two machines with these scripts and arguments, and returns the first one's output."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        listen = Address("127.0.0.1", free.getsockname()[1])
    key_of_listener(run, listen, None)  # Ahead of the listener, so that both start at once.
    prefix = ["-m", "thinwire.cli", "run", "--max-bandwidth", f"{bandwidth:f}bit"]
    listens = ["--listen", listen.target, "--join", str(run), "--machines", "2"]
    python = [sys.executable, "-m", UNDER_THINWIRE, str(bandwidth)]
    return _run(
        f"2. On two machines with {units.format_rate(bandwidth)}: thinwire run ... {command}",
        [*prefix, *listens, *python, *first],
        [*prefix, *python, *second],
        invitation_in(run).text,
    )


def _weights_in(file: Path) -> Tensor:
    import torch  # Only now, so that the demo begins at once.

    return torch.cat([each.flatten() for each in torch.load(file, weights_only=True).values()])


def summary(alone: str, outputs: Mapping[str, str], bandwidth: float, distance: float) -> str:
    """Returns the table that compares the runs, followed by its notes.

    Args:
        alone: the output of the single-machine run.
        outputs: the output of the first machine of each other run, by the name of its row.
        bandwidth: the link's speed in bits per second.
        distance: the relative distance between thinwire's weights and one machine's.
    """
    one = Result.of(alone)
    rows = [one.row("one machine", one)]
    for name, printed in outputs.items():
        sent = _found(SENT, printed, "count of its bytes")[1]
        rows.append(Result.of(printed).row(name, one, sent))
    notes = NOTES.format(rate=units.format_rate(bandwidth), distance=distance)
    return "\n".join([HEAD, *rows, "", notes])


def _found(pattern: str, printed: str, what: str) -> re.Match[str]:
    if (found := re.search(pattern, printed)) is None:
        raise ThinwireError(f"a run has printed no {what}, so there is nothing to compare")
    return found


def _run(title: str, shown: Sequence[str], beside: Sequence[str] = (), invitation: str = "") -> str:
    """Runs Python, and prints and returns its output. `beside` starts a second, hidden process."""
    if title:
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
            if not NOT_SHOWN.match(line):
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
        "python -m thinwire.cli.demos.demo.script", description=__doc__
    )
    parser.add_argument("script", help="the file examples/train.py; its own arguments may follow")
    given, its_own = parser.parse_known_args()
    sys.exit(run_program("demo", lambda: compare([given.script, *its_own])))
