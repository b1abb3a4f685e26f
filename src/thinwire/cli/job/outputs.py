"""Remembers which ignored files a job has written on this machine, so that the hosts get them.

In a DDP script, only the first rank saves the checkpoint from which all ranks must resume.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from thinwire.cli.hosts.files import LOGS, Listing
from thinwire.coordination.machine.inputs import has_output_name

RECORD = Path(LOGS, "outputs.json")
CHECKPOINT_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".bin", ".tar")


def earlier_outputs() -> list[Path]:
    """Returns the outputs of earlier jobs in the working folder that still exist."""
    with suppress(OSError, ValueError):
        return [path for path in map(Path, json.loads(RECORD.read_bytes())) if path.exists()]
    return []


@contextmanager
def recording_outputs() -> Iterator[None]:
    """Adds what this machine writes during a block to the `earlier_outputs`."""
    start_time = time.time()
    try:
        yield
    finally:
        listing = Listing()
        listing.add_project(Path.cwd())
        new = (path for path in listing.ignored if _has_new_checkpoint(path, start_time))
        names = {*earlier_outputs(), *(path.relative_to(Path.cwd()) for path in new)}
        with suppress(OSError):
            RECORD.write_text(json.dumps(sorted(map(str, names))))


def _has_new_checkpoint(path: Path, since: float) -> bool:
    if path.is_dir() and not has_output_name(path):  # A dataset would take long to search.
        return False
    with suppress(OSError):
        files = (file for file in (path, *path.rglob("*")) if file.suffix in CHECKPOINT_SUFFIXES)
        return any(file.stat().st_mtime >= since for file in files)
    return False
