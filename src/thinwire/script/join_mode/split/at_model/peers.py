"""Connects the split calls of one process to the other machines."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import zip_longest
from threading import current_thread, main_thread

import torch

from thinwire.base.host import Bytes
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.watch.generators import load_states, saved_states


class CallPeers:
    """Implements `Peers` in call.py, which documents the methods.

    Args:
        step_sampler: tells whether this machine only passes through its steps.
        other_parts: exchanges notes with the other machines.
        is_trial: whether `thinwire plan` times this machine's rows.

    Attributes:
        depth: the number of split or checked calls that are running.
    """

    def __init__(self, step_sampler: StepSampler, other_parts: OtherParts, is_trial: bool) -> None:
        self.depth = 0
        self._step_sampler = step_sampler
        self._other_parts = other_parts
        self._is_trial = is_trial

    @property
    def needs_no_values(self) -> bool:
        return self._step_sampler.skims or self._is_trial

    def swap(self, note: bytes) -> Mapping[int, Bytes]:
        notes = self._other_parts.swap(note) if current_thread() is main_thread() else {}
        return {m: data for m, data in notes.items() if m != self._step_sampler.machine}

    def compare_generators(
        self, checksums: Mapping[int, Sequence[int]], device: torch.device
    ) -> None:
        # All machines get the first one's random numbers, so that they draw the same batches.
        # A machine that computes on its CPU has no checksum of a GPU's generator.
        if all(len({*column} - {None}) < 2 for column in zip_longest(*checksums.values())):
            return
        first = min(checksums)
        is_first = first == self._step_sampler.machine
        states = self.swap(saved_states(device) if is_first else bytes(4))
        if first in states:
            load_states(states[first], device)

    @contextmanager
    def inside_call(self) -> Iterator[None]:
        self.depth += 1
        try:
            yield
        finally:
            self.depth -= 1
