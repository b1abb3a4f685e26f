"""Keeps the copies that `state_dict` has returned up to date, while a script holds them.

In torch these tensors share the model's memory, and scripts rely on that: a moving average may
read `state_dict()` only once. Here they are copies of the global model, so each round updates them.

Only a weak reference to their storage is kept. So a view of a copy is updated, too, and a copy that
the script has dropped costs nothing. A state dict that another thread holds is left alone, since
that thread may be saving it. It is updated at the first step after the thread has released it.
"""

from __future__ import annotations

import gc
import queue
import sys
import threading
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator
from concurrent.futures import thread as pools
from contextlib import suppress
from functools import partial
from itertools import islice
from types import FrameType
from typing import Any
from weakref import ref

import numpy as np
import torch
from torch import Tensor

from thinwire.base.callers import package_of
from thinwire.base.private_apis.python import variables_of
from thinwire.local_steps.worker.site import local

WIDEST, DEEPEST = 10_000, 8
"""The maximum number of items per container, and the depth, to search in another thread."""


class Copy:
    """A weak reference to a tensor copy that `state_dict` has returned.

    Args:
        of: the parameter or buffer.
        copied: the copy of that tensor.

    Attributes:
        behind: the number of rounds that the copy has missed.
    """

    def __init__(self, of: Tensor, copied: Tensor) -> None:
        self.of, held = ref(of), local(copied)
        self.behind = 0
        # A tensor subclass may have no storage of its own.
        self._is_plain = type(held) is Tensor
        self.memory: ref[Any] = ref(held.untyped_storage() if self._is_plain else copied)
        self._dtype, self._layout = held.dtype, (held.storage_offset(), held.shape, held.stride())
        self._bytes = held.untyped_storage().nbytes() if self._is_plain else 0

    def write(self, values: Tensor) -> None:
        """Overwrites the copy without bumping its version, which reveals a script's writes."""
        self.behind, memory = 0, self.memory()
        if memory is None or values.shape != self._layout[1]:
            return
        if not self._is_plain:
            with torch.inference_mode(memory.is_inference()):
                local(memory).data.copy_(values)
        elif memory.nbytes() == self._bytes:  # Otherwise the script has freed the storage.
            place = torch.empty(0, dtype=self._dtype, device=memory.device)
            place.set_(memory, *self._layout).copy_(values)


_STATES: list[list[Copy]] = []
"""The copies from each `state_dict` call. They outlive their optimizer; another may follow it."""


def follow(copy: Copy, state: list[Copy]) -> None:
    """Adds a copy to the list for one `state_dict` call, whose copies are updated together."""
    if not state:
        _forget_dropped()
        _STATES.append(state)
    state.append(copy)


def _forget_dropped() -> None:
    for copies in _STATES:
        copies[:] = [c for c in copies if c.memory() is not None and c.of() is not None]
    _STATES[:] = filter(None, _STATES)


def fall_behind(tensors: Callable[[], Iterable[Tensor]]) -> list[list[Copy]]:
    """Marks the copies of these tensors as stale after a round; returns them by state dict."""
    _forget_dropped()
    moved = set(map(id, tensors() if _STATES else ()))
    states = [[c for c in copies if id(c.of()) in moved] for copies in _STATES]
    for copy in (c for copies in states for c in copies):
        copy.behind += 1
    return list(filter(None, states))


def holder_of(states: list[list[Copy]]) -> list[str | None]:
    """Returns, for each state dict, the name of another thread that holds a part of it, or None."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    frames = sys._current_frames()
    del frames[threading.get_ident()]
    held = [(names.get(n, str(n)), set(_memory_in(_variables(frames[n])))) for n in frames]
    return [next((name for name, own in held if _any_in(s, own)), None) for s in states]


def _any_in(copies: list[Copy], held: Container[int]) -> bool:
    return any(id(memory) in held for c in copies if (memory := c.memory()) is not None)


def _variables(frame: FrameType | None) -> Iterator[Any]:
    """Yields the local variables of a thread's stack frames, innermost first."""
    while frame is not None:
        ours = package_of(frame) == "thinwire"
        if not ours and frame.f_code.co_name != "<module>":
            yield from variables_of(frame)
        if frame.f_code is queue.Queue.get.__code__:
            return  # The thread waits for work, and its callers' variables are from its last job.
        frame = frame.f_back


def _memory_in(values: Iterable[Any]) -> Iterator[int]:
    """Yields the ids of the tensors in these values, and the ids of their storages."""
    left, seen = deque((value, 0) for value in values), {}
    while left:
        value, depth = left.popleft()
        if id(value) in seen or depth > DEEPEST:
            continue
        seen[id(value)] = value
        if issubclass(type(value), Tensor):
            yield id(value)
            with suppress(RuntimeError):  # A sparse tensor has no single storage.
                yield id(local(value).untyped_storage())
        else:
            left.extend((each, depth + 1) for each in _inside(value))


def _inside(value: Any) -> list[Any]:
    """Returns the contents of a container, or of a job that is queued for a thread.

    Other objects are not searched: through a trainer, an idle thread would reach every tensor.
    """
    kind = type(value)
    if issubclass(kind, dict):
        # A single C call, during which the other thread cannot change the dict.
        return list(islice(dict.values(value), WIDEST))
    if kind in (list, tuple, deque):
        return list(islice(value, WIDEST))
    if kind is np.ndarray:
        return [value.base]
    if kind is queue.Queue:
        return [value.queue]
    if kind in (queue.SimpleQueue, partial) or kind.__module__ == pools.__name__:
        return gc.get_referents(value)
    return []
