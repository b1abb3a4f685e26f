"""A run's phases. A new one starts when more tensors train, or the script replaces the weights.

Updates cannot carry either change to an absent machine. So each phase is a run of its own, in a
folder such as `phase-2`. The object `machines/phases/0/2` announces phase 2 of optimizer 0.

A `StoreCoroutine` yields requests such as `Names` and `Create`; a driver sends back the answers.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import NamedTuple

from thinwire.coordination.store.calls import Create, Names, StoreCoroutine, get
from thinwire.coordination.store.layout import SETTINGS, numbers


class Phase(NamedTuple):
    """One phase of an optimizer's run.

    Args:
        optimizer: the number of the script's optimizer that the phase belongs to.
        number: the phase's number, counted from 0.
        step: the number of steps that the script had taken before the phase began.
        seed_machine: the machine that seeds the phase with its model.
        trained: the optimizer's indices of the tensors that rounds synchronize; empty if unknown.
        training: the number of the command's training that the phase belongs to. It is not stored,
            since the phase's folder shows it.
    """

    optimizer: int = 0
    number: int = 0
    step: int = 0
    seed_machine: int = 0
    trained: Sequence[int] = ()
    training: int = 0

    @property
    def folder(self) -> str:
        """The phase's path inside the run's folder.

        Example:
            >>> Phase().folder, Phase(1, 2).folder
            ('', '/optimizer-1/phase-2')
        """
        parts = (("training", self.training), ("optimizer", self.optimizer), ("phase", self.number))
        return "".join(f"/{word}-{number}" for word, number in parts if number)

    def fits(self, tensor_count: int) -> bool:
        """Returns whether an optimizer with this many tensors can take part; it may gain more."""
        return max(self.trained, default=0) < tensor_count


def has_rounds(optimizer: int, tensor_count: int) -> StoreCoroutine[bool]:
    """Returns whether this training's folder has a run for an optimizer's newest phase."""
    phase = yield from read_newest_phase(optimizer, tensor_count)
    return SETTINGS in (yield Names(phase.folder.lstrip("/")))


def announce_phase(phase: Phase) -> StoreCoroutine[None]:
    """Announces a phase to all machines, unless another machine has done so."""
    fields = (phase.optimizer, phase.number, phase.step, phase.seed_machine, phase.trained)
    yield Create(f"machines/phases/{phase.optimizer}/{phase.number}", json.dumps(fields).encode())


def read_phase(optimizer: int, number: int) -> StoreCoroutine[Phase | None]:
    """Returns a phase, if a machine has announced it."""
    text = yield from get(f"machines/phases/{optimizer}/{number}")
    return Phase(*json.loads(text)) if text else None


def read_newest_phase(optimizer: int, tensor_count: int) -> StoreCoroutine[Phase]:
    """Returns the newest phase that `fits` an optimizer."""
    for number in numbers((yield Names(f"machines/phases/{optimizer}")))[::-1]:
        if (phase := (yield from read_phase(optimizer, number))) and phase.fits(tensor_count):
            return phase
    return Phase(optimizer)
