"""The questions that a machine answers before it takes part in a job; see cli/job/."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from thinwire.cli.probes import Target, failure_to_reach


def count_gpus() -> int:
    """Returns the number of GPUs that torch finds. It is imported in a process of its own."""
    words = [sys.executable, "-c", "import torch; print(torch.cuda.device_count())"]
    output = subprocess.run(words, capture_output=True, text=True, check=False).stdout.split()
    return int(output[-1]) if output and output[-1].isdecimal() else 0


def failures_to_reach(targets: Sequence[Sequence[Any]]) -> list[str | None]:
    """Returns why this machine cannot connect to each `Target`, or None where it can."""
    with ThreadPoolExecutor(len(targets)) as pool:
        return list(pool.map(failure_to_reach, (Target(*target) for target in targets)))
