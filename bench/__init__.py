"""The benchmarks. Run each as a module from the repository's root: `python -m bench.kernels`."""

from __future__ import annotations

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


def package_environment() -> dict[str, str]:
    """Returns the variables with which a process in another folder finds this package."""
    folders = [str(ROOT), os.environ.get("PYTHONPATH")]
    return {"PYTHONPATH": os.pathsep.join(filter(None, folders))}
