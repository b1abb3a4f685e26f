"""Streams and events for the impostor. They run nothing, but find work that has no sure order.

Each stream has a vector clock: for every stream, the last operation that surely comes before its
next one. An event passes a clock on to one stream, and a wait of the host to all.
"""

from __future__ import annotations

import threading
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any

import torch

from thinwire.base import host


class Stream:
    def __init__(self, card: Card) -> None:
        self.card, self.device, self.clock, self.waits = card, card.place, Counter(), 0

    def follows(self, other: Stream, tick: int) -> bool:
        return max(self.clock[other], self.card.done[other]) >= tick

    def wait_event(self, event: Event) -> None:
        self.clock = self.clock | event.clock

    def wait_stream(self, other: Stream) -> None:
        self.clock = self.clock | other.clock

    def synchronize(self) -> None:
        if not getattr(self.card.thread, "unseen", False):
            self.waits += 1
            self.card.finish(self.clock)


class Event:
    def __init__(self, card: Card) -> None:
        self.card = card

    def record(self, stream: Stream) -> None:
        self.clock, self.ms = stream.clock.copy(), self.card.ms
        self.card.events.append(self)

    def query(self) -> bool:
        return self.clock <= self.card.done

    def synchronize(self) -> None:
        self.card.current_stream().waits += 1
        self.card.finish(self.clock)

    def elapsed_time(self, end: Event) -> float:
        assert end.query(), "the device has not reached this event"
        return end.ms - self.ms


@dataclass
class Memory:
    """The stream that has made a tensor, and each stream's last use of it and write to it."""

    owner: Stream
    used: dict[Stream, int] = field(default_factory=dict)
    written: dict[Stream, int] = field(default_factory=dict)
    kept_for: set[Stream] = field(default_factory=set)


class Card:
    """Stands for `torch.cuda`. It finishes no work until the host waits for it.

    Attributes:
        races: the operations that a real card might run in the wrong order.
        ms: its time, which a test advances.
        limit: its bytes of memory.
    """

    def __init__(self, device: torch.device, mode: Callable[[], Any], tensors: Any) -> None:
        self.limit, self._tensors = 1 << 40, tensors
        self.place, self._mode, self.thread = device, mode, threading.local()
        self.done, self.ms, self.races, self._lock = Counter(), 0.0, [], threading.RLock()
        self.streams, self._memory = [Stream(self)], {}
        self.events: deque[Event] = deque()

    def is_initialized(self) -> bool:
        return True

    def mem_get_info(self, device: Any) -> tuple[int, int]:
        return self.limit - self._tensors.held, self.limit

    def memory_allocated(self, device: Any) -> int:
        return self._tensors.held

    memory_reserved = memory_allocated

    def empty_cache(self) -> None:
        """It has no cache."""

    def max_memory_allocated(self, device: Any) -> int:
        return self._tensors.peak

    def set_device(self, device: Any) -> None:
        """It is the only card."""

    def device(self, device: Any) -> Any:
        return nullcontext()

    def current_stream(self, device: Any = None) -> Stream:
        return getattr(self.thread, "stream", self.streams[0])

    def Stream(self, device: Any, priority: int) -> Any:
        self.streams.append(Stream(self))
        return self.streams[-1]

    def Event(self, enable_timing: bool) -> Any:
        return Event(self)

    @contextmanager
    def stream(self, stream: Any) -> Iterator[None]:
        outer = self.current_stream()
        self.thread.stream = stream
        try:
            with self._mode():  # A mode of torch holds for one thread only.
                yield
        finally:
            self.thread.stream = outer

    def constant(self, tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
        key = device, self.current_stream()
        return host.made_of(tensor, key, lambda: host.to_device(tensor, device))

    @contextmanager
    def without_waits(self) -> Iterator[None]:
        """For copies that only the impostor makes."""
        self.thread.unseen = True
        yield
        self.thread.unseen = False

    def reach_next_event(self) -> None:
        """Finishes the work before the oldest event that is still ahead, and no other work."""
        while self.events and self.events[0].query():
            self.events.popleft()
        if self.events:
            self.finish(self.events[0].clock)

    def finish(self, clock: Counter) -> None:
        with self._lock:
            self.done = self.done | clock

    def use(self, address: int, name: str, writes: bool) -> None:
        if not address:
            return
        stream = self.current_stream()
        memory = self._memory.setdefault(address, Memory(stream))
        earlier = memory.used if writes else memory.written
        if not all(stream.follows(*each) for each in list(earlier.items())):
            self.races.append(name)
        stream.clock[stream] += 1
        memory.used[stream] = stream.clock[stream]
        if writes:
            memory.written[stream] = stream.clock[stream]

    def keep_for(self, address: int, stream: Any) -> None:
        if address:
            self._memory[address].kept_for.add(stream)

    def free(self, address: int) -> None:
        """Torch gives the memory to the stream that made it at once, unless it was told to wait."""
        if memory := self._memory.pop(address, None):
            uses = (each for each in memory.used.items() if each[0] not in memory.kept_for)
            if not all(memory.owner.follows(*each) for each in uses):
                self.races.append("freed")
