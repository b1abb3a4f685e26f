"""Connects the split calls of one process to the other machines."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import zip_longest
from threading import current_thread, main_thread

import torch

from thinwire.base import host
from thinwire.base.host import Bytes
from thinwire.base.private_apis.torch import in_backward
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.watch.generators import checksums_on, load_states, saved_states


class CallPeers:
    """The other machines, as the split calls need them.

    Args:
        step_sampler: tells whether this machine only passes through its steps.
        other_parts: exchanges notes with the other machines.
        is_trial: whether `thinwire plan` times this machine's rows.

    Attributes:
        depth: the number of split or checked calls that are running.
        fraction: this machine's weight in the next mean of the gradients.
        generators: the place of this machine's latest call, and its generators' checksums before.
    """

    def __init__(self, step_sampler: StepSampler, other_parts: OtherParts, is_trial: bool) -> None:
        self.depth = 0
        self.fraction = 1.0
        self.generators: Sequence[int] = ()
        self._device = host.CPU
        self._step_sampler = step_sampler
        self._other_parts = other_parts
        self._is_trial = is_trial

    @property
    def needs_no_values(self) -> bool:
        """Whether this machine only passes through its steps, or only times them."""
        return self._step_sampler.skims or self._is_trial

    @property
    def may_wait(self) -> bool:
        """Whether this thread may use the link now. In a backward pass, the gradient has it."""
        return current_thread() is main_thread() and not in_backward()

    def call_begins(self, device: torch.device, place: int) -> None:
        """Records the random generators before a split call on a device; see `Shares`."""
        self._device = device
        self.generators = (place, *checksums_on(device))

    def post(self, note: bytes) -> Callable[[], Mapping[int, Bytes]]:
        """Sends a note. Returns a function that waits for those of the other machines."""
        collect = self._other_parts.post(note) if self.may_wait else dict
        machine = self._step_sampler.machine
        return lambda: {other: data for other, data in collect().items() if other != machine}

    def compare_generators(self, others: Mapping[int, Sequence[int]]) -> None:
        """Is told the other machines' `generators`."""
        # All machines get the first one's random numbers, so that they draw the same batches.
        # A machine that computes on its CPU has no checksum of a GPU's generator.
        columns = zip_longest(self.generators, *others.values())
        differ = [len({*column} - {None}) > 1 for column in columns]
        # At different places in the script, the states should differ.
        if not any(differ) or differ[0]:
            return
        first = min(self._step_sampler.machine, *others)
        is_first = first == self._step_sampler.machine
        states = self.post(saved_states(self._device) if is_first else bytes(4))()
        if first in states:
            load_states(states[first], self._device)

    @contextmanager
    def inside_call(self) -> Iterator[None]:
        """Keeps any further call from being split, for a block."""
        self.depth += 1
        try:
            yield
        finally:
            self.depth -= 1
