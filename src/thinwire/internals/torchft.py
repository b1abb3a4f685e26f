"""The private name of torchft that thinwire uses."""

from __future__ import annotations

from typing import Any

from thinwire.internals import Library

TORCHFT = Library("torchft", "0.2.0")


def set_executor(manager: Any, executor: object) -> None:
    """Makes a manager ask for its quorums through that executor, or logs that it cannot."""
    if hasattr(manager, "_executor"):
        manager._executor = executor
    else:
        TORCHFT.warn(
            "Manager._executor", "a worker that waits for a quorum may not exit until it is killed"
        )
