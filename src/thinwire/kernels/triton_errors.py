"""Describes why a Triton kernel fails. Importing this module does not import Triton."""

from __future__ import annotations

from importlib import import_module
from subprocess import CalledProcessError


def summary(error: BaseException) -> str:
    """Returns an error in one line, with a hint at its cause."""
    text = f"{type(error).__name__}: {' '.join(str(error).split())[:500]}"
    if isinstance(error, CalledProcessError):
        return f"{text}. Triton builds with a C compiler and Python's headers: install python3-dev"
    if isinstance(error, OSError):
        return (
            f"{text}. Triton keeps compiled kernels in TRITON_CACHE_DIR: set it to a folder that "
            "can be written"
        )
    return f"{text}, {triton_version()}"


def triton_version() -> str:
    """Returns "with Triton X" for an error's text, and a hint if that version is too old."""
    try:
        version = import_module("triton").__version__
    except ImportError:
        return "without Triton"
    if tuple(map(int, version.split(".")[:2])) >= (3, 6):
        return f"with Triton {version}"
    return f"with Triton {version}: 3.6, which comes with torch 2.11, is the first that does not"
