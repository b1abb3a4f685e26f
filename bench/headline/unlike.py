"""The guide's fine-tuning on machines that round differently, over a link with one bad minute.

    sudo python -m bench.headline.unlike

The second machine has no vector instructions. Run nothing beside this. Needs root on Linux.
"""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path

from bench.headline.headline_page import ALONE, THINWIRE
from bench.headline.run import measure, script_of
from bench.netlab import jobs
from bench.netlab.lab import Lab
from thinwire.cli.signals import run_program

RATE = 1e9
SLOW_RATE = 3e6


def bad_minute(lab: Lab, log: Path) -> None:
    """Slows the link down once the machines have taken some steps together."""
    for _ in range(300):
        time.sleep(0 if "forecast" in log.read_text() else 1)
    lab.set_rate(SLOW_RATE)
    time.sleep(60)
    lab.set_rate(RATE)


def compare() -> None:
    jobs.compile_kernels()
    script = [*script_of(argparse.Namespace(job="lora", samples=None), 0), "--each-step"]
    unlike = {"on_second": ["ATEN_CPU_CAPABILITY=default"], "meanwhile": bad_minute}
    for method, more in ((THINWIRE, unlike), (ALONE, {})):
        found = measure(method, script, RATE, None, **more)
        del found["losses"]
        print(method, found, flush=True)


if __name__ == "__main__":
    sys.exit(run_program("unlike", compare, "start it again"))
