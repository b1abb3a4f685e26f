"""Starts a script on several machines with `thinwire run`, and judges how it has ended."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.helpers.ports import free_port
from tests.integration.cuda.host import Command, Host, python, torchrun
from thinwire.base.encryption import make_key_file

SCRIPTS = Path(__file__).with_name("scripts")
ON_TIME_AND_LATE = ("--H", "((0, 4, 0, 0), (2, 4, 4, 1), (5, 4, 0, 1))")
"""Rounds of 4 steps. Rounds 2 to 4 run beside the next steps; the 32nd step ends one on time."""
LIBRARIES = ("tests.integration.cuda.preloaded_libraries",)
OF_THE_CLOCK = ("is slow for its part", r"round \d+: waits for machine")
"""Warnings that any run may give on a busy host."""
OF_LIBRARIES = (
    r"barrier\(\): using the device under current context",
    "(all_gather_into|reduce_scatter)_tensor` is deprecated",
    "The AccumulateGrad node's stream does not match",  # Lightning makes DDP on another stream.
    r"site-packages/(lightning|transformers|accelerate|deepspeed)/",
)
"""Warnings that DeepSpeed and the trainers cause without thinwire, too."""


class Run:
    """Machines on one host that run the same script.

    Args:
        host: their host.
        way: "prefix" for one torchrun over all machines; "join" or "listen" for one on each.
            "default" is like "listen", without numbers for the machines or `--batch split`.
        sizes: the number of ranks of each machine.
        script: a file in `scripts/`, and its arguments after the folder.
        options: of `thinwire run`.
        imports: `LIBRARIES`, if the script needs one of them.
    """

    def __init__(
        self, host: Host, way: str, sizes: Sequence[int], script: Sequence[Any],
        options: Sequence[str] = ON_TIME_AND_LATE, imports: Sequence[str] = (),
    ) -> None:  # fmt: skip
        self.host, self._way, self._sizes = host, way, sizes
        self._script, self._options, self._imports = script, options, imports
        self.cards, self._port = host.cards(*sizes, shared=way != "prefix"), free_port()
        self.commands: list[Command] = []

    def out(self, machine: int) -> Path:
        return self.host.folder / f"machine-{machine}"

    def start(self, machine: int, *arguments: Any) -> Command:
        """Starts a machine's command, with further arguments for the script."""
        N, ranks, own = len(self._sizes), self._sizes[machine], python(*self._imports)
        prefix = [own, "-m", "thinwire.cli", "run", *self._options]
        launcher = torchrun(ranks, *self._imports)
        if self._way == "join":
            prefix += ["--join", self.host.folder / "run", "--machine", f"{machine}/{N}"]
        elif self._way in ("listen", "default"):
            key = self.host.folder / "run.key"
            if not key.exists():
                make_key_file(key)
            prefix += ["--join" if machine else "--listen", f"127.0.0.1:{self._port}", "--key", key]
            if self._way == "listen":
                prefix += ["--machine", f"{machine}/{N}", "--batch", "split"]
            elif not machine:
                prefix += ["--machines", N]
        elif N > 1:
            launcher.remove("--standalone")
            launcher += ["--nnodes", N, "--node-rank", machine]
            launcher += ["--master-addr", "127.0.0.1", "--master-port", self._port]
        self.out(machine).mkdir(exist_ok=True)
        file, *given = self._script
        script = [SCRIPTS / file, self.out(machine), *given, *arguments]
        self.commands.append(self.host.start([*prefix, *launcher, *script], self.cards[machine]))
        return self.commands[-1]

    def start_all(self, *arguments: Any) -> list[Command]:
        return [self.start(machine, *arguments) for machine in range(len(self._sizes))]

    def kill_when_paused(self, machine: int, command: Command) -> None:
        self.host.wait_until((self.out(machine) / "paused").exists, command)
        command.kill()

    def kill_and_resume(self, *arguments: Any) -> None:
        """Kills machine 1 amid a round; machine 0, with these arguments, pauses until it is back.

        Else that one would finish alone, and no round would follow the resume.
        """
        first = self.start(0, "--pause-at", 18, *arguments)
        self.kill_when_paused(1, self.start(1, "--pause-at", 18))
        second = self.start(1, "--resume")
        self.host.wait_until(lambda: "continues the run" in second.output, first, second)
        (self.out(0) / "released").touch()
        self.host.finish(first, second)

    def ends(self) -> list[dict[str, Any]]:
        """Returns what each rank has reported."""
        files = sorted(self.host.folder.glob("machine-*/end-*.json"))
        assert len(files) == sum(self._sizes)
        return [json.loads(file.read_text()) for file in files]

    def check(self, places: Sequence[str] = ("GPU",), expected: Sequence[str] = ()) -> str:
        """Asserts that all ranks have learned one model, without a warning; returns its digest.

        Args:
            places: where the log must say that rounds run: "GPU", "host" or both.
            expected: patterns of the warnings that the run may give.
        """
        output = "\n".join(command.output for command in self.commands)
        expected = [*expected, *(OF_LIBRARIES if self._imports else ())]
        assert faults(self.ends(), output, places, expected) == [], output
        return self.ends()[0]["model"]


def faults(
    ends: list[dict[str, Any]], output: str, places: Sequence[str], expected: Sequence[str]
) -> list[str]:
    """Returns what is wrong with a run, given the reports of its ranks and all that it printed."""
    found = []
    if len({end["model"] for end in ends}) > 1:
        found.append("the ranks end with different models")
    if not all(end["scores"][-1] < end["scores"][0] / 2 for end in ends):
        found.append(f"the loss has not halved: {[end['scores'] for end in ends]}")
    if (named := places_in(output)) != set(places):
        found.append(f"rounds have run on {sorted(named)}")
    for line in re.findall(
        r"^.*(?:(?:WARNING|ERROR) thinwire|Warning: |Traceback).*", output, re.M
    ):
        if not any(re.search(pattern, line) for pattern in (*OF_THE_CLOCK, *expected)):
            found.append(line)
    return found


def places_in(output: str) -> set[str]:
    """Returns where the log says that the state of the rounds is."""
    return set(re.findall(r"The global model .*?(?:is|are) on the (GPU|host)", output))
