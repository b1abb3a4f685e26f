"""The folders outside its private copy to which a plan's command may write: none holds a result."""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import thinwire

SYSTEM_FOLDERS = ("/tmp", "/var/tmp", "/dev", "/proc")
CACHES_IN_HOME = (".cache", ".triton", ".nv")
CACHE_VARIABLE = re.compile(r"\w*_CACHE(_DIR|_HOME|_PATH)?|HF_HOME|TORCH_HOME|TORCH_EXTENSIONS_DIR")
"""Matches the variables by which libraries are given another folder for their caches."""
_PATH_IN_ERROR = re.compile(
    r"Permission denied: '([^']+)'|File exists: '(/[^']+)'|File (.+) cannot be opened"
)
"""Matches Python's errors for a write or for a removal that was ignored, and `torch.save`'s."""


def writable_folders(protected: Iterable[Path]) -> list[Path]:
    """Returns the temporary and cache folders, except those that hold a `protected` path."""
    caches = [Path.home() / name for name in CACHES_IN_HOME]
    caches += [Path(path) for name, path in os.environ.items() if _names_cache(name, path)]
    for cache in caches:
        with suppress(OSError):  # The command could not create it in a folder that is protected.
            cache.mkdir(parents=True, exist_ok=True)
    kernels = Path(thinwire.__file__).with_name("kernels") / "__pycache__"
    folders = [*map(Path, (tempfile.gettempdir(), *SYSTEM_FOLDERS)), *caches, kernels]
    places = [path.resolve() for path in protected]
    return [
        folder
        for folder in dict.fromkeys(folder.resolve() for folder in folders)
        if not any(place.is_relative_to(folder) for place in places)
    ]


def _names_cache(name: str, value: str) -> bool:
    return CACHE_VARIABLE.fullmatch(name) is not None and os.path.isabs(value)


def refused_path(log: str) -> str:
    """Returns the last path that a failed command could not write, by its log; "" if none."""
    matches = _PATH_IN_ERROR.findall(log)
    return "".join(matches[-1]) if matches else ""
