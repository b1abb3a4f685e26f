"""Runs a Python program, and records the time and the bytes at each line it prints, and its memory.

    python measure.py FOLDER train.py --its --arguments

Writes FOLDER/RANK.json. `run.py` starts it on each host, so that train.py measures nothing itself.
"""

from __future__ import annotations

import builtins
import json
import os
import runpy
import sys
import time
from pathlib import Path


def age() -> float:
    """Returns the seconds since the kernel started this process."""
    ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    return time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")


def peak_memory() -> int:
    """Returns the largest resident memory that this process has had, in bytes."""
    # getrusage would count the parent's memory, too: its maximum survives exec.
    return 1024 * int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])


def link() -> list[list[int]]:
    """Returns the bytes and packets that eth0 has received, and those it has sent; [] without."""
    for line in Path("/proc/net/dev").read_text().splitlines():
        name, _, counts = line.partition(":")
        if name.strip() == "eth0":
            return [[int(count) for count in counts.split()[at : at + 2]] for at in (0, 8)]
    return []


def main() -> None:
    _, folder, *sys.argv = sys.argv
    rank, lines = os.environ["RANK"], {}

    def record(line: str) -> None:
        name, _, value = line.partition(": ")
        lines[name] = {"value": float(value), "seconds": age(), "link": link()}
        if rank == "0":
            builtins.print(f"{age():7.1f} s  {line}", file=sys.stderr, flush=True)

    runpy.run_path(sys.argv[0], {"print": record}, "__main__")
    found = {"lines": lines, "seconds": age(), "memory": peak_memory()}
    Path(folder, f"{rank}.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main()
