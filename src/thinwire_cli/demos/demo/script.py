"""`make demo`: runs examples/ddp.py under DDP, then under `thinwire run`, and compares the two."""

from __future__ import annotations

import argparse
import re
import shlex
import socket
import subprocess
import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path

from thinwire.errors import ConfigError, ThinwireError
from thinwire_cli.launcher import Launcher, environment
from thinwire_cli.signals import run_program

RANKS = ("--nproc-per-node", "2")
GRACE = 10.0
"""Seconds that torchrun gets to end its ranks: they have sessions of their own."""
SIZE = r"[\d.]+ [kMGT]?B"
SUMMARY = """\
                        DDP   thinwire run
test accuracy    {accuracies[0]:>10}   {accuracies[1]:>12}
a worker sent    {ddp:>10}   {sent:>12}   {saving}

thinwire's bytes are counted. DDP's are computed: the model once, and the gradients of each step.
Fewer bytes save time on a slow link; on one machine they do not.

To run it yourself, with this script or your own:

{commands}

docs/two-machines.md adds a second machine, and `thinwire demo` compares more methods."""


def compare(script: Sequence[str]) -> None:
    """Runs a script twice, and prints accuracy and bytes of both runs.

    Args:
        script: its file and its arguments. It must print "test accuracy 53.2%".

    Raises:
        ThinwireError: there is no such file, or a run has failed.
    """
    if not Path(script[0]).is_file():
        raise ConfigError(f"there is no file {script[0]}; run `make demo` in a clone of thinwire")
    # By module, since the environment need not be on the PATH.
    torchrun = ["-m", "torch.distributed.run", *RANKS, *script]
    command = shlex.join(["torchrun", *RANKS, *script])
    plain = _run(f"1. With DDP: {command}", torchrun)
    prefixed = _run(
        f"2. The same script with the prefix: thinwire run {command}",
        ["-m", "thinwire_cli", "run", sys.executable, *torchrun],
    )
    print(summary(plain, prefixed, f"thinwire run {command}"))


def summary(plain: str, prefixed: str, command: str) -> str:
    """Returns the comparison, given the output of both runs and the second one's command."""
    in_venv = Path(sys.prefix).resolve() == Path(".venv").resolve()
    return SUMMARY.format(
        accuracies=[_last(r"test accuracy (\S+%)", text, "accuracy") for text in (plain, prefixed)],
        sent=_last(rf"sent ({SIZE})", prefixed, "bytes sent"),
        ddp=_last(rf"DDP \(({SIZE})", prefixed, "bytes of DDP"),
        saving=_last(r"([\d.]+ times \w+ bytes|as many bytes)", prefixed, "saving"),
        commands=textwrap.indent(". .venv/bin/activate\n" * in_venv + command, "    "),
    )


def _last(pattern: str, printed: str, what: str) -> str:
    if not (found := re.findall(pattern, printed)):
        raise ThinwireError(f"a run has printed no {what}, so there is nothing to compare")
    return str(found[-1])


def _run(title: str, arguments: Sequence[str]) -> str:
    """Runs Python, shows its output line by line, and returns that output."""
    print(title, flush=True)
    # torchrun's usual port may belong to a real run on this machine.
    with socket.create_server(("127.0.0.1", 0)) as free:
        more = {"PET_MASTER_PORT": str(free.getsockname()[1]), "PYTHONUNBUFFERED": "1"}
    launcher, lines = Launcher(), []
    try:
        process = launcher.spawn(
            arguments, env=environment() | more, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True,
        )  # fmt: skip
        assert process.stdout is not None
        for line in process.stdout:
            lines.append(line)
            shown = textwrap.fill(line, 100, initial_indent="   ", subsequent_indent="     ")
            print(shown, flush=True)
        if code := process.wait():
            raise ThinwireError(f"this run failed with exit code {code}; its error is above")
    finally:
        launcher.close(GRACE)
    print()
    return "".join(lines)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        "python -m thinwire_cli.demos.demo.script", description=__doc__
    )
    parser.add_argument("script", help="the file examples/ddp.py; its own arguments may follow")
    given, its_own = parser.parse_known_args()
    sys.exit(run_program("demo", lambda: compare([given.script, *its_own])))
