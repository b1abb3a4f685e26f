"""Estimates a machine's speed before its first step, from one second of matrix multiplications.

The benchmark runs in a subprocess, so that it does not initialize CUDA in the script's process: the
script may still fork, or select its GPU.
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

from thinwire.base.platforms import native
from thinwire.runs.machine import processor

BENCHMARK_SECONDS = 1.0
"""How long the matrix multiplications run."""
TIMEOUT_SECONDS = 90.0
"""How long the benchmark's subprocess may take."""


def hardware() -> str:
    """Returns a name that equally fast ranks share; "" if only `measured` can find it."""
    if not torch.cuda.device_count() and torch.backends.mps.is_available():
        return f"{processor()}, {native.cores()} cores, mps"
    if not torch.cuda.device_count():
        return f"{processor()}, {torch.get_num_threads()} threads"
    if not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return ""  # Asking for the GPU's name would initialize CUDA.
    return str(torch.cuda.get_device_name())


def measured() -> tuple[str, float]:
    """Returns this rank's `hardware` and its FLOP/s; ("", 0.0) if the benchmark fails."""
    command = [sys.executable, "-m", __name__, str(torch.get_num_threads())]
    with suppress(OSError, ValueError, IndexError, subprocess.SubprocessError):
        result = subprocess.run(command, capture_output=True, timeout=TIMEOUT_SECONDS, check=True)
        name, flops = json.loads(result.stdout.splitlines()[-1])
        return name, flops
    return "", 0.0


def _measure_flops() -> float:
    gpus = torch.cuda.device_count()
    if gpus:
        torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", "0")) % gpus)
    device = "cuda" if gpus else "mps" if torch.backends.mps.is_available() else "cpu"
    size = 384 if device == "cpu" else 4096
    dtype = torch.float32 if device == "cpu" else torch.float16
    matrix = torch.linspace(-1, 1, size * size, device=device).view(size, size).to(dtype)
    # The shortest time is used, so that other programs on the machine do not affect the result.
    shortest = math.inf
    repeats = 0
    deadline = time.perf_counter() + BENCHMARK_SECONDS
    while True:
        start = time.perf_counter()
        if start >= deadline and repeats >= 2:
            return 2 * size**3 / shortest  # size**3 multiplications, and as many additions.
        (matrix @ matrix)[0, 0].item()  # `item` waits for the GPU.
        shortest = min(shortest, time.perf_counter() - start)
        repeats += 1


if __name__ == "__main__":
    torch.set_num_threads(int(sys.argv[1]))
    measured_flops = _measure_flops()
    sys.stdout.write(f"\n{json.dumps([hardware(), measured_flops])}\n")
