"""Describes the machine for readers of a measurement that was taken on it."""

from __future__ import annotations

import platform
from importlib import metadata
from typing import Any

import psutil

from thinwire.base.platforms import linux, native


def machine() -> dict[str, Any]:
    """Returns this machine's hardware and software versions, without identifying information.

    Example:
        >>> sorted(machine())
        ['cores', 'cpu', 'memory_bytes', 'numba', 'platform', 'python', 'torch']
    """
    return {
        "cpu": processor(),
        "cores": cores(),
        "memory_bytes": psutil.virtual_memory().total,
        "python": platform.python_version(),
        "torch": _version("torch"),
        "numba": _version("numba"),
        "platform": f"{platform.system()} {platform.machine()}",
    }


def ran_on(**more: str) -> str:
    """Describes the machine in one line, followed by the fields in `more`."""
    return ", ".join(f"{name} {value}" for name, value in {**machine(), **more}.items())


def cores() -> int:
    """Returns how many cores this process may use."""
    return native.cores()


def _version(package: str) -> str | None:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def processor() -> str:
    """Returns the name of this machine's processor."""
    return linux.processor() or platform.processor() or platform.machine()
