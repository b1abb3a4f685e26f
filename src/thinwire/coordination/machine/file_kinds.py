"""Recognizes checkpoints and environments among a user's files, by what is on the disk."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

KEY_FILE = ".key"
"""The file in a listener's folder that has the run's key."""
BACKUPS_FOLDER = "thinwire-kept"
"""The folder, in the working folder, that has the backups of a user's files."""
MAX_FOLDER_ENTRIES = 1000
"""A folder with more entries is a dataset, which would take long to search or to copy."""
ENVIRONMENT_NAMES = (".git", ".hg", "__pycache__", "node_modules", BACKUPS_FOLDER)
ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta", "CACHEDIR.TAG", KEY_FILE)
"""A folder with one of these entries is a Python environment, a tool's cache or a run."""
_CHECKPOINT_START = re.compile(rb'PK\x03\x04.*/data\.pkl|\x80[\x02-\x05]|.{4}\0{4}\{"', re.DOTALL)
"""Matches the start of a file of `torch.save`, of pickle, or of safetensors."""


def is_checkpoint(file: Path) -> bool:
    """Returns whether a file has the format of a checkpoint, whatever its name."""
    with suppress(OSError):
        if file.is_file():
            with file.open("rb") as stream:
                return _CHECKPOINT_START.match(stream.read(300)) is not None
    return False


def is_environment(path: Path) -> bool:
    """Returns whether a path belongs to one machine's tools or runs, and not to the project."""
    if path.name in ENVIRONMENT_NAMES or path.name.startswith("thinwire-run-"):
        return True
    return path.is_dir() and any(os.path.exists(path / name) for name in ENVIRONMENT_MARKERS)
