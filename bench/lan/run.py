"""What do 2 to 16 GPU machines gain on a LAN? A small model plays the large one.

    sudo python -m bench.lan.run --machines 4 8 --ways default ddp --seeds 0 1 2

Stored runs are left out. Run nothing beside this. Needs root on Linux.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from itertools import product
from pathlib import Path
from typing import NamedTuple

import torch

from bench import stored
from bench.headline.run import invitation_of
from bench.lan import paced_script
from bench.lan.lan_page import NAME, PARAMETERS, RATE, SLOWDOWNS, STEP_SECONDS, WAYS
from bench.netlab import jobs
from bench.netlab.lab import PORT, Lab
from thinwire.cli.invitation import VARIABLE
from thinwire.cli.signals import run_program

TIMEOUT = 900.0
QUEUE_BYTES = 1 << 20
"""Of each port of the switch. Packets keep their size in the model, so their queue does, too."""


class Scaled(NamedTuple):
    """A run of the small model: its step, how many it takes, and the bits a second of its links."""

    step: paced_script.Step
    steps: int
    rate: float


def run_on_lab(way: str, N: int, seed: int, scaled: Scaled) -> tuple[list[stored.Row], str]:
    """Returns what each machine has found, and the log of all."""
    options = WAYS[way].options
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
            if options is None:
                environment |= jobs.variables(host, N, lab.address(0), PORT)
            else:
                command += [sys.executable, "-m", "thinwire.cli", "run", *options]
                command += [] if host else ["--listen", "7077", "--machines", str(N)]
                environment[VARIABLE] = invitation_of(folders[0], lab.address(0))
            running.append(jobs.start([*command, *script], environment, log))
        try:
            jobs.wait(running, TIMEOUT)
        finally:
            sys.stderr.write(log.read_text())
        return [json.loads((each / "found.json").read_text()) for each in folders], log.read_text()


def scaled_lora(way: str, N: int) -> Scaled:
    rate = RATE * paced_script.PARAMETERS / PARAMETERS / SLOWDOWNS[N]
    return Scaled(paced_script.Step(STEP_SECONDS * SLOWDOWNS[N]), WAYS[way].steps, rate)


def measure(way: str, N: int, seed: int, scaled: Scaled) -> stored.Row:
    alone = paced_script.train("alone", scaled.steps, scaled.step._replace(seconds=0.0), seed)
    found, log = run_on_lab(way, N, seed, scaled)
    seconds = max(each["seconds"] for each in found)
    return {
        "speedup": round((scaled.step.seconds + alone["seconds"]) / seconds, 2),
        "link_bits": round(8 * max(each["sent"] for each in found) / paced_script.PARAMETERS, 1),
        "learned": round(found[0]["learned"] / alone["learned"], 3),
        "bits": jobs.bits_in(log),
        "told": sorted({*jobs.speedups_in(log)}),
        "warnings": jobs.warnings_in(log),
    }


def measure_all(asked: argparse.Namespace) -> None:
    torch.set_num_threads(1)
    jobs.compile_kernels()
    stored.origin()
    for seed, N, way in product(asked.seeds, asked.machines, asked.ways):
        key = {"way": way, "machines": N, "seed": seed}
        if not stored.find(stored.reusable(NAME, asked.out), **key):
            found = measure(way, N, seed, scaled_lora(way, N))
            stored.store(NAME, "python -m bench.lan.run", key, found, asked.out)
    print("`python -m bench.pages` writes the page, and its picture")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--machines", type=int, nargs="+", choices=SLOWDOWNS, default=[*SLOWDOWNS])
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=[*WAYS])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--out", type=Path, default=stored.FOLDER, help="the folder of the results")
    asked = parser.parse_args()
    return run_program(NAME, lambda: measure_all(asked), "the same command continues")


if __name__ == "__main__":
    sys.exit(main())
