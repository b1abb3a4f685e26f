"""A mock of CUDA cards, on which torch's CUDA build runs; `../README.md` explains it.

This module imports no torch. It starts programs on the mock, and lets them read its counts.
"""

from __future__ import annotations

import ctypes
import functools
import hashlib
import os
import subprocess
import sysconfig
from collections import Counter
from pathlib import Path
from typing import NamedTuple, NoReturn

HERE = Path(__file__).parent
ROOT = HERE.parents[3]
FOLDER = "MOCK_CUDA_FOLDER"


@functools.cache
def built() -> Path:
    """Returns the mock's library, which is compiled again whenever its source has changed."""
    source = b"".join(file.read_bytes() for file in sorted(HERE.glob("*.[ch]")))
    file = ROOT / "build" / "mock-cuda" / hashlib.sha256(source).hexdigest()[:16] / "libcuda.so.1"
    if not file.exists():
        file.parent.mkdir(parents=True, exist_ok=True)
        headers = Path(sysconfig.get_path("purelib"), "nvidia", "cu13", "include")
        draft = file.with_name(f"draft-{os.getpid()}")
        options = ["-O2", "-Wall", "-shared", "-fPIC", "-pthread", f"-Wl,-soname,{file.name}"]
        command = [os.environ.get("CC", "cc"), *options, "-isystem", headers, "-o", draft]
        subprocess.run([*command, *HERE.glob("*.c")], check=True)
        draft.rename(file)
    return file


def variables(folder: Path, python_path: str = "") -> dict[str, str]:
    """Returns the environment variables with which a command runs on the mock.

    Args:
        folder: an empty folder. Commands with the same one share the cards.
        python_path: what the command's PYTHONPATH would be without the mock.
    """
    path = [str(HERE / "startup"), str(ROOT), python_path]
    return {
        "LD_PRELOAD": str(built()),
        "PYTHONPATH": os.pathsep.join(filter(None, path)),
        "TRITON_INTERPRET": "1",
        FOLDER: str(folder),
    }


def refused(folder: Path) -> list[str]:
    """Returns all that the mock has refused, even if the program caught the error."""
    file = folder / "refused"
    return file.read_text().splitlines() if file.exists() else []


@functools.cache
def library() -> ctypes.CDLL:
    """Returns the functions of `runtime.c`, in a process that runs on the mock."""
    loaded = ctypes.CDLL(None)
    loaded.mock_card_of.argtypes = [ctypes.c_void_p]
    loaded.mock_count_copy.argtypes = [ctypes.c_bool, ctypes.c_size_t]
    loaded.mock_wait_for_stream.argtypes = [ctypes.c_int, ctypes.c_void_p]
    return loaded


def refuse(reason: str) -> NoReturn:
    """Notes what a card would not do, and raises a RuntimeError."""
    library().mock_refuse(reason.encode())
    raise RuntimeError(reason)


class Copied(NamedTuple):
    """Bytes that have crossed between the host and the cards."""

    to_card: int
    to_host: int

    def __sub__(self, earlier: Copied) -> Copied:
        return Copied(self.to_card - earlier.to_card, self.to_host - earlier.to_host)


def copied() -> Copied:
    """Returns what all threads of this process have copied so far; collectives do not count."""
    counts = (ctypes.c_longlong.in_dll(library(), f"mock_bytes_{way}") for way in Copied._fields)
    return Copied(*(count.value for count in counts))


launches: Counter[str] = Counter()
"""The kernels and copies that this process has queued, by name."""
waits: Counter[str] = Counter()
"""The operations among them for whose result the host has waited."""


def synchronizations() -> int:
    """Returns how often this process has waited for a stream or a card; events do not count."""
    return waits.total() + ctypes.c_longlong.in_dll(library(), "mock_synchronizations").value
