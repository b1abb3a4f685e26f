"""The last part of `thinwire doctor --gpu`: a script alone, and under the README's two commands.

The two machines must reach the loss of the lone script, and the times in their log must agree with
the script's own clock. See parts.py for how a part is called.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import torch

from thinwire.base.units import seconds
from thinwire.cli.dev.gpu import plain_script
from thinwire.cli.dev.gpu.parts import Args, Emit
from thinwire.cli.invitation import VARIABLE
from thinwire.cli.invite import invitation_in, key_of_listener
from thinwire.errors import ThinwireError
from thinwire.transport.listener.address import Address

MAX_LOSS_ERROR = 0.02
"""The largest difference of the two runs' losses, as a share of what the lone script has gained."""
MAX_TIME_RATIO = 1.3
"""The largest factor between a logged time or speedup and the stopwatch's."""
THINWIRE = (sys.executable, "-m", "thinwire.cli", "run")


class Result(NamedTuple):
    """What `plain_script` writes. `times` has the start, and the end of each step."""

    times: list[float]
    first_loss: float
    loss: float
    digest: str

    def seconds_of(self, steps: Sequence[int]) -> float:
        """Returns the duration of some steps, which count from 1."""
        return sum(self.times[step] - self.times[step - 1] for step in steps)


class _Command:
    """Runs the script behind a prefix, in a new folder, until `stack` is closed."""

    def __init__(
        self, stack: ExitStack, folder: Path, words: Sequence[str], variables: Mapping[str, str]
    ) -> None:
        self._folder = folder
        folder.mkdir()
        shutil.copyfile(plain_script.__file__, folder / "train.py")
        environment = {name: value for name, value in os.environ.items() if name != VARIABLE}
        with (folder / "output").open("wb") as output:
            self._process = stack.enter_context(
                subprocess.Popen(
                    words, cwd=folder, env=environment | {**variables}, stdout=output, stderr=output
                )
            )
        stack.callback(self._process.terminate)

    @property
    def output(self) -> str:
        return (self._folder / "output").read_text(errors="replace")

    def has_ended(self) -> bool:
        """Waits for a moment; raises a ThinwireError if the command has failed."""
        try:
            code = self._process.wait(0.1)
        except subprocess.TimeoutExpired:
            return False
        if code:
            ending = " ".join(self.output.splitlines()[-5:])
            raise ThinwireError(f"the {self._folder.name} script exits with {code}: {ending}")
        return True

    def result(self) -> Result:
        return Result(**json.loads((self._folder / "result.json").read_text()))


def training(rank: int, N: int, args: Args, emit: Emit) -> None:
    """Trains alone and on two machines with default settings, and compares the runs."""
    width, steps = (64, 60) if args["small"] else (384, 200)
    script = [sys.executable, "train.py", args["device"], str(width), str(steps)]
    with tempfile.TemporaryDirectory(prefix="thinwire-") as name, ExitStack() as stack:
        folder = Path(name)
        alone = _Command(stack, folder / "lone", script, _gpu_of(0))
        _wait_for(alone)
        with socket.create_server(("127.0.0.1", 0)) as free:
            listen = Address("127.0.0.1", free.getsockname()[1])
        run = folder / "run"
        key_of_listener(run, listen, None)  # Ahead of the listener, so that both start at once.
        options = ["--listen", listen.target, "--join", str(run), "--machines", "2"]
        log = folder / "log.jsonl"
        words = [*THINWIRE, *options, "--log", str(log), *script]
        first = _Command(stack, folder / "first", words, _gpu_of(0))
        invitation = {VARIABLE: invitation_in(run).text}
        second = _Command(stack, folder / "second", [*THINWIRE, *script], _gpu_of(1) | invitation)
        try:
            _wait_for(first, second)
        finally:
            for line in re.findall(r"^thinwire: (.*)", first.output, re.MULTILINE):
                emit("row", log=line)
        compare(alone.result(), first.result(), _shared_steps(log), first.output, emit)
        for machine in (first, second):
            emit("end", digest=machine.result().digest)


def compare(alone: Result, together: Result, shared: Sequence[int], log: str, emit: Emit) -> None:
    """Emits a row for the loss, and for each figure that a run has logged about its speed.

    Args:
        alone: the result of the lone script.
        together: the result of the first of two machines.
        shared: the steps that the two machines have taken together.
        log: the first machine's output.
        emit: sends a row.
    """

    def check(figure: str, found: float, expected: float, is_near: bool) -> None:
        fault = "" if is_near else f"{figure} is {found:.4g}, but should be near {expected:.4g}"
        numbers = {"found": round(found, 4), "expected": round(expected, 4)}
        emit("row", figure=figure, **numbers, ok=is_near, fault=fault)

    def check_time(figure: str, found: float, expected: float) -> None:
        check(figure, found, expected, 1 / MAX_TIME_RATIO < found / expected < MAX_TIME_RATIO)

    gain = alone.first_loss - alone.loss
    is_near = abs(together.loss - alone.loss) < MAX_LOSS_ERROR * gain
    check("the held-out loss", together.loss, alone.loss, is_near)
    if not shared:
        emit("row", ok=False, fault="the two machines have taken no synchronous step together")
        return
    stopwatch = together.seconds_of(shared)
    if took := re.search(r"Training took (\S+ \w+) and was ([\d.]+) times as fast", log):
        check_time(f"the logged time of {len(shared)} steps", seconds(took[1]), stopwatch)
        check_time("the logged speedup", float(took[2]), alone.seconds_of(shared) / stopwatch)
    elif (took := re.search(r"A step took (\S+ \w+)", log)) and len(shared) > 1:
        later = together.seconds_of(shared[1:]) / len(shared[1:])  # The first one connects.
        check_time("the logged time of a step", seconds(took[1]), later)
    else:
        emit("row", ok=False, fault="the run has not logged how long its steps took")


def _shared_steps(log: Path) -> list[int]:
    records = map(json.loads, log.read_text().splitlines())
    return [record["step"] for record in records if record.get("machines", 1) > 1]


def _wait_for(*commands: _Command) -> None:
    running = [*commands]
    while running := [command for command in running if not command.has_ended()]:
        pass


def _gpu_of(machine: int) -> dict[str, str]:
    """Returns the variable that gives a machine its own GPU, if there are two."""
    count = torch.cuda.device_count()
    names = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1").split(",")
    return {"CUDA_VISIBLE_DEVICES": names[machine]} if count > 1 else {}
