"""Keeps a process's gRPC connections working when a child is forked from it."""

from __future__ import annotations

import ctypes
import os
from typing import Any
from weakref import WeakSet

from thinwire.base.platforms import native
from thinwire.errors import ConfigError

_PARENTS: WeakSet[Any] = WeakSet()
_used_by: set[int] = set()
"""Processes that used gRPC, this one and those it was forked from."""


def left_to_parent[T](thing: T) -> T:
    """Returns a channel or a call of gRPC that no forked child will ever end.

    A child shares its parent's sockets, and the set of them that gRPC's threads wait on. When such
    an object is collected there, gRPC ends its connection and takes it out of that set: the
    parent's connection breaks, and its threads get no events of any other.
    """
    _PARENTS.add(thing)
    _used_by.add(os.getpid())
    return thing


def check_not_forked() -> None:
    """Raises a ConfigError in a child of a process that has used gRPC: a call would never end.

    The threads that gRPC works with are the parent's, and are not started again.
    """
    parents = _used_by - {os.getpid()}
    if parents:
        raise ConfigError(
            f"process {os.getpid()} was forked from {max(parents)}, which had connected to a hub "
            "or a port, and gRPC does not work in such a child process; start it with "
            'multiprocessing\'s method "spawn", or fork it before the first connection'
        )


def _in_child() -> None:
    for thing in list(_PARENTS):
        # An extra reference that is never given up, even when the interpreter ends.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(thing))


native.after_fork(_in_child)
