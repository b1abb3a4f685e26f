"""Runs paced_script.py on machines that share a switch. Needs root on Linux."""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from bench import stored
from bench.headline.run import invitation_of
from bench.lan import paced_script
from bench.netlab import jobs
from bench.netlab.lab import PORT, Lab
from thinwire.cli.invitation import VARIABLE

TIMEOUT = 900.0
QUEUE_BYTES = 1 << 20
"""Of each port of the switch. Packets keep their size in the model, so their queue does, too."""


class Scaled(NamedTuple):
    """A run of the small model: its step, how many it takes, and the bits a second of its links."""

    step: paced_script.Step
    steps: int
    rate: float


def run_on_lab(way: str, N: int, seed: int, scaled: Scaled) -> tuple[list[stored.Row], str]:
    """Returns what each machine has found, and the log of all. `way` is "ddp" or "default"."""
    rate = scaled.rate
    arguments = way, scaled.steps, json.dumps(scaled.step), seed
    script = [sys.executable, paced_script.__file__, *map(str, arguments)]
    with tempfile.TemporaryDirectory() as top, Lab(N, None) as lab, jobs.together() as running:
        lab.set_rate(rate, queue_seconds=8 * QUEUE_BYTES / rate)
        folders = [Path(top, str(host)) for host in range(N)]
        log = Path(top, "log")
        for host, folder in enumerate(folders):
            folder.mkdir()
            command = ["ip", "netns", "exec", lab.names[host], "env", f"--chdir={folder}"]
            environment = {"XDG_CACHE_HOME": str(folder), "GLOO_SOCKET_IFNAME": "eth0"}
            if way == "ddp":
                environment |= jobs.variables(host, N, lab.address(0), PORT)
            else:
                command += [sys.executable, "-m", "thinwire.cli", "run"]
                command += [] if host else ["--listen", "7077", "--machines", str(N)]
                environment[VARIABLE] = invitation_of(folders[0], lab.address(0))
            running.append(jobs.start([*command, *script], environment, log))
        try:
            jobs.wait(running, TIMEOUT)
        finally:
            sys.stderr.write(log.read_text())
        return [json.loads((each / "found.json").read_text()) for each in folders], log.read_text()
