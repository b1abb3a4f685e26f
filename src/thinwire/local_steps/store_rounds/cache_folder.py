"""The folder in which a machine keeps its caches of runs, and how it is kept small."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

from thinwire.base.log import LOG
from thinwire.base.store import FolderStore
from thinwire.base.units import format_size
from thinwire.base.volumes import is_network_volume
from thinwire.base.warning import log_warning
from thinwire.local_steps.store_rounds.cache import DiskCache

MAX_MODELS = 3
MAX_AGE = 7 * 86400.0
"""Seconds after its last round at which the cache of an unfinished run is removed."""
ASSUMED_QUOTA = 2 << 30
"""The free bytes that a network volume is taken to have, unless the user has chosen it. It reports
the free space of its cluster, and not what is left of the user's quota."""


def caches_folder() -> Path:
    """Returns the folder that holds the caches of all runs on this machine."""
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "thinwire/runs")


def open_cache(run: int, machine: int, model_bytes: int, now: float) -> DiskCache | None:
    """Returns a machine's cache; None if its disk has no room. Removes old ones of other runs.

    Args:
        run: the run's fingerprint.
        machine: its number, since several machines may share a home folder.
        model_bytes: the size of a model checkpoint.
        now: the wall clock.
    """
    root = caches_folder()
    folder = root / f"{run:08x}-{machine}"
    try:
        root.mkdir(parents=True, exist_ok=True)
        for other in root.iterdir():
            with suppress(OSError):
                written = max(path.stat().st_mtime for path in (other, *other.iterdir()))
                if other != folder and now - written > MAX_AGE:
                    shutil.rmtree(other)
        # What is there already is a part of what it needs.
        needed = (1 if folder.exists() else MAX_MODELS) * model_bytes
        free = shutil.disk_usage(root).free
        room = f"it has {format_size(free)} free"
        if free >= 2 * needed > ASSUMED_QUOTA and is_network_volume(root):
            room = "it is a network volume, whose quota is not known"
            if os.environ.get("XDG_CACHE_HOME"):
                LOG.info("%s: %s. Leave %s there for the cache", root, room, format_size(needed))
            else:
                free = ASSUMED_QUOTA
        if free >= 2 * needed:  # The script's own checkpoints matter more.
            folder.mkdir(mode=0o700, exist_ok=True)
            return DiskCache(FolderStore(folder, is_durable=False), run)
        why = f"{room}, and the cache may take {format_size(needed)}"
    except OSError as error:
        why = str(error.strerror)
    log_warning(
        "cannot-write",
        "this machine keeps no copy of the run's model in %s: %s. After a restart it needs the "
        "whole model again. Set XDG_CACHE_HOME to a folder that has room", root, why,
    )  # fmt: skip
    return None


def caches_of(run: int) -> list[DiskCache]:
    """Returns the caches of a run on this machine."""
    folders = sorted(caches_folder().glob(f"{run:08x}-*"))
    return [DiskCache(FolderStore(folder), run) for folder in folders]
