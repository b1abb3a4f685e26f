"""A second of matrix products, from which a machine's speed is estimated before its first step.

They run in a process of their own, since a script may fork, or choose its card, only later.
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
import time
from contextlib import suppress

import torch

from thinwire.runs.machine import processor

SECONDS, PATIENCE = 1.0, 90.0
"""How long the products run, and how long their process may take."""


def hardware() -> str:
    """Returns a name that is equal for equally fast ranks; "" if only `measured` can tell."""
    if not torch.cuda.device_count():
        return f"{processor()}, {torch.get_num_threads()} threads"
    return str(torch.cuda.get_device_name()) if torch.cuda.is_initialized() else ""  # type: ignore[no-untyped-call]


def measured() -> tuple[str, float]:
    """Returns this rank's `hardware`, and its operations a second; 0 if the products fail."""
    command = [sys.executable, "-m", __name__, str(torch.get_num_threads())]
    with suppress(OSError, ValueError, IndexError, subprocess.SubprocessError):
        ended = subprocess.run(command, capture_output=True, timeout=PATIENCE, check=True)
        name, rate = json.loads(ended.stdout.splitlines()[-1])
        return name, rate
    return "", 0.0


def _operations_a_second() -> float:
    cards = torch.cuda.device_count()
    if cards:
        torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", "0")) % cards)
    side, device, dtype = (4096, "cuda", torch.float16) if cards else (384, "cpu", torch.float32)
    matrix = torch.linspace(-1, 1, side * side, device=device).view(side, side).to(dtype)
    # The shortest, so that other programs on the machine do not count.
    shortest, products, end = math.inf, 0, time.perf_counter() + SECONDS
    while (began := time.perf_counter()) < end or products < 2:
        (matrix @ matrix)[0, 0].item()
        shortest, products = min(shortest, time.perf_counter() - began), products + 1
    return 2 * side**3 / shortest


if __name__ == "__main__":
    torch.set_num_threads(int(sys.argv[1]))
    found = _operations_a_second()
    sys.stdout.write(f"\n{json.dumps([hardware(), found])}\n")
