"""Keeps the copies that `state_dict` has returned up to date, while a program holds them.

In torch these tensors share the model's memory, and programs rely on that: a moving average may
read `state_dict()` only once. Ours are copies of the agreed model, so each round writes into them.

Only their memory is referred to, and weakly. So a view of a copy follows, too, and a copy that the
program has dropped costs nothing. A state that another thread holds is left alone, since that
thread may be saving it. It catches up at the first step after the thread has let go.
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
"""How many entries of a container, and how many levels, are searched in another thread."""


class Copy:
    """A copy that `state_dict` has returned.

    Args:
        of: the parameter or buffer.
        copied: the copy.

    Attributes:
        behind: how many rounds it lacks.
    """

    def __init__(self, of: Tensor, copied: Tensor) -> None:
        self.of, held = ref(of), local(copied)
        self.behind = 0
        # A subclass may have no memory of its own.
        self._is_plain = type(held) is Tensor
        self.memory: ref[Any] = ref(held.untyped_storage() if self._is_plain else copied)
        self._dtype, self._layout = held.dtype, (held.storage_offset(), held.shape, held.stride())
        self._bytes = held.untyped_storage().nbytes() if self._is_plain else 0

    def write(self, values: Tensor) -> None:
        """Overwrites it, without raising the version by which a program's own write is found."""
        self.behind, memory = 0, self.memory()
        if memory is None or values.shape != self._layout[1]:
            return
        if not self._is_plain:
            with torch.inference_mode(memory.is_inference()):
                local(memory).data.copy_(values)
        elif memory.nbytes() == self._bytes:  # Else the program has freed it.
            place = torch.empty(0, dtype=self._dtype, device=memory.device)
            place.set_(memory, *self._layout).copy_(values)


_STATES: list[list[Copy]] = []
"""The copies of each call of `state_dict`. They outlive their rounds, which others may succeed."""


def follow(copy: Copy, state: list[Copy]) -> None:
    """Adds a copy to those of one call of `state_dict`, which are all updated together."""
    if not state:
        _forget_dropped()
        _STATES.append(state)
    state.append(copy)


def _forget_dropped() -> None:
    for copies in _STATES:
        copies[:] = [c for c in copies if c.memory() is not None and c.of() is not None]
    _STATES[:] = filter(None, _STATES)


def fall_behind(tensors: Callable[[], Iterable[Tensor]]) -> list[list[Copy]]:
    """Notes that a round has moved these tensors; returns their copies, by state."""
    _forget_dropped()
    moved = set(map(id, tensors() if _STATES else ()))
    states = [[c for c in copies if id(c.of()) in moved] for copies in _STATES]
    for copy in (c for copies in states for c in copies):
        copy.behind += 1
    return list(filter(None, states))


def holder_of(states: list[list[Copy]]) -> list[str | None]:
    """Returns for each state the name of another thread that holds a tensor of it, or None."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    frames = sys._current_frames()
    del frames[threading.get_ident()]
    held = [(names.get(n, str(n)), set(_memory_in(_variables(frames[n])))) for n in frames]
    return [next((name for name, own in held if _any_in(s, own)), None) for s in states]


def _any_in(copies: list[Copy], held: Container[int]) -> bool:
    return any(id(memory) in held for c in copies if (memory := c.memory()) is not None)


def _variables(frame: FrameType | None) -> Iterator[Any]:
    """Yields the variables of a thread's functions, from the inside out."""
    while frame is not None:
        ours = package_of(frame) == "thinwire"
        if not ours and frame.f_code.co_name != "<module>":
            yield from variables_of(frame)
        if frame.f_code is queue.Queue.get.__code__:
            return  # It waits for work, and its caller's variables are left from the last.
        frame = frame.f_back


def _memory_in(values: Iterable[Any]) -> Iterator[int]:
    """Yields the identities of the tensors in these values, and of their memory."""
    left, seen = deque((value, 0) for value in values), {}
    while left:
        value, depth = left.popleft()
        if id(value) in seen or depth > DEEPEST:
            continue
        seen[id(value)] = value
        if issubclass(type(value), Tensor):
            yield id(value)
            with suppress(RuntimeError):  # A sparse tensor has no single memory.
                yield id(local(value).untyped_storage())
        else:
            left.extend((each, depth + 1) for each in _inside(value))


def _inside(value: Any) -> list[Any]:
    """Returns what a container holds, or a job that waits for a thread.

    Other objects are not searched: through a trainer, an idle thread would reach every tensor.
    """
    kind = type(value)
    if issubclass(kind, dict):
        # One call of C, during which the other thread cannot change it.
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
