"""The patch of Accelerate, under `--join`."""

from __future__ import annotations

from typing import Any

from thinwire.script.joined.data import follow_accelerator


def install(module: Any) -> None:
    """Patches `accelerate.accelerator`."""
    follow_accelerator(module.Accelerator)
