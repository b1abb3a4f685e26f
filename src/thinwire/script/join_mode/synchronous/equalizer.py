"""Keeps one optimizer's weights near the leader's, and makes them equal where they are saved.

It finds the occasions for sync/state/repair.py, on a machine's first rank: after a check,
after the step that is expected to be the last, and at a `state_dict()` or a pickle of the model.
Machines whose bits have never differed have no such occasion, and no hook.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable
from threading import current_thread, main_thread
from typing import Any

from isal.isal_zlib import crc32
from torch import Tensor

from thinwire.base.private_apis.torch import after_state_dict, is_capturing, untraced
from thinwire.local_steps.runtime.state_hooks import HookOfOneModel
from thinwire.script.join_mode.synchronous.replica import ScriptReplica, Trained
from thinwire.script.join_mode.synchronous.support import setting
from thinwire.script.loops import Place, current_place, loops_at
from thinwire.sync.reducer.frames import ReplicaCheck
from thinwire.sync.state.drift import check_of
from thinwire.sync.state.repair import Occasion, Repairs, Weights

Repair = Callable[[Occasion, Weights], Weights]
"""Runs `Manager.repair`."""


class Equalizer:
    """Follows one optimizer.

    Args:
        trained: that optimizer.
        replica: this process's.
        repairs: the manager's.
        repair: returns the leader's weights, if it sends them.

    Attributes:
        has_written: whether this rank has got weights that the machine's other ranks lack.
    """

    def __init__(
        self, trained: Trained, replica: ScriptReplica, repairs: Repairs, repair: Repair
    ) -> None:
        self.has_written = False
        self._trained = trained
        self._replica = replica
        self._repairs = repairs
        self._repair = repair
        self._check = ReplicaCheck()
        self._steps_left: int | None = None
        self._stepped_at: Place = []
        self._process = os.getpid()

    def take_check(self) -> ReplicaCheck:
        """Returns what the next frame is to carry, once."""
        check = self._check
        self._check = ReplicaCheck()
        return check

    def step_ends(self, steps_left: int | None, was_skipped: bool) -> None:
        """Runs after each step in a group, given how many the script is still expected to take."""
        trained = self._trained
        is_last = self._steps_left == 1 and steps_left == 0
        is_next_to_last = steps_left == 1 and self._steps_left != 1
        self._steps_left = steps_left
        if self._repairs.have_differed(trained.number):
            for model in () if self._stepped_at else trained.models:
                after_state_dict(model, _SaveHook(self))
            self._stepped_at = current_place()
        self._equalize(Occasion(trained.number, is_final=is_last))
        # Weights that are not finite first show as an overflow.
        is_due = self._repairs.step_ends(trained.number) or was_skipped or is_next_to_last
        if is_due and (mean := trained.mean) is not None:
            buffers = self._compared_buffers()
            step = trained.steps()
            self._check = check_of(step, trained.number, mean.params, buffers, mean.codec.sizes)

    def model_is_saved(self) -> None:
        """Runs when the script reads the model's state, before it can have copied that."""
        if current_thread() is not main_thread() or os.getpid() != self._process or is_capturing():
            return
        loops = loops_at(self._stepped_at)
        has_left_loops = bool(loops) and not any(loop.is_running() for loop in loops)
        is_final = self._trained.has_ended or has_left_loops
        with untraced():
            self._equalize(Occasion(self._trained.number, _place_in_script(), is_final))

    def _equalize(self, occasion: Occasion) -> None:
        if self._trained.is_released or not self._repairs.is_due(occasion):
            return
        tensors = self._replica.shared_tensors(self._trained)
        received = self._repair(occasion, tensors)
        for name, own in tensors.items():
            if name in received and received[name].shape == own.shape:
                own.data.copy_(received[name])  # Another optimizer's graph may still hold it.
                self.has_written = True

    def _compared_buffers(self) -> list[Tensor]:
        if setting("buffers") == "local":
            return []
        averaged = set(map(id, self._trained.statistics()))
        # A count of batches is a scalar, and differs with a machine's micro-batches.
        return [b for b in self._trained.buffers().values() if id(b) not in averaged and b.dim()]


def _place_in_script() -> str:
    """Names the script's running lines, since at another save the model may hold an average."""
    lines = []
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__") == "__main__":
            lines.append(frame.f_lineno)
        frame = frame.f_back
    return f"{crc32(repr(lines).encode()):08x}"


class _SaveHook(HookOfOneModel[Equalizer]):
    """Reports each `state_dict()`, and each pickle of the module."""

    def __call__(self, *_: Any) -> None:
        if (equalizer := self._agreed()) is not None:
            equalizer.model_is_saved()

    def __reduce__(self) -> tuple[Any, ...]:
        self()
        return super().__reduce__()
