"""The network.

    ranks/      moves the frames of a round between the ranks of a process group
    listener/   the listener's one port: its store on gRPC, and the switchboard that shares the port
    peers/      authenticated TCP connections between training processes, which carry gradients

The names that `ranks` exports, such as `Paced`, can also be imported from this package.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from thinwire.transport.ranks import *  # noqa: F403
else:  # With this function, type checkers would accept any name.

    def __getattr__(name: str) -> Any:
        # Lazy, because the launcher imports `listener` and must not load torch.
        if name == "__all__" or name[:1].isupper():
            return getattr(import_module("thinwire.transport.ranks"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
