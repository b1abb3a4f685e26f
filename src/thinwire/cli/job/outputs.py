"""Finds the ignored checkpoints that jobs have written on this machine, so that the hosts get them.

In a DDP script, only the first rank saves the checkpoint from which all ranks must resume. This is
a guess from the disk: a rank that still lacks a file is refused; see script/ddp_mode/inputs.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from thinwire.cli.hosts.files import FIRST_USE, Listing
from thinwire.coordination.machine.file_kinds import is_checkpoint

MAX_ENTRIES = 1000
"""A folder with more entries is a dataset, which would take long to search."""


def earlier_outputs() -> list[Path]:
    """Returns the ignored paths that hold a checkpoint from after the first use of `--hosts`."""
    if not FIRST_USE.exists():
        return []
    since = FIRST_USE.stat().st_mtime
    listing = Listing()
    listing.add_project(Path.cwd())
    outputs = (path for path in sorted(listing.ignored) if any(_new_checkpoints(path, since)))
    return [path.relative_to(Path.cwd()) for path in outputs]


def _new_checkpoints(path: Path, since: float) -> Iterator[Path]:
    with suppress(OSError):
        if path.is_dir():
            entries = [*islice(path.iterdir(), MAX_ENTRIES + 1)]
            for entry in entries if len(entries) <= MAX_ENTRIES else ():
                if not entry.is_symlink():
                    yield from _new_checkpoints(entry, since)
        elif path.stat().st_mtime >= since and is_checkpoint(path):
            yield path
