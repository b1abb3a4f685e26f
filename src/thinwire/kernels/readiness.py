"""Whether this process uses the compiled kernels: `cpu.warm` sets it, `meanwhile` waits for it."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class Readiness:
    """Whether the compiled kernels are used from now on, in place of plain torch."""

    done: bool = False


OF_THIS_PROCESS = Readiness()


def all_loaded() -> None:
    """Makes this process use the compiled kernels; call it when all are loaded or compiled."""
    OF_THIS_PROCESS.done = True
