"""The environment of a user's program, without what `programs/sitecustomize.py` does to torch."""

from __future__ import annotations

import os
from pathlib import Path

PATCH = Path(__file__).with_name("programs")


def users_environment(**more: str) -> dict[str, str]:
    """Returns this process's environment for a program with one thread, on an unpatched torch."""
    folders = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    path = os.pathsep.join(folder for folder in folders if folder and Path(folder) != PATCH)
    own = {k: v for k, v in os.environ.items() if k not in ("RANK", "WORLD_SIZE")}
    return {**own, "PYTHONPATH": path, "OMP_NUM_THREADS": "1", **more}
