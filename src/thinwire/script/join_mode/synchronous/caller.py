"""Answers what the `Stepper` asks about a script. None of this runs in a steady step."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torch import Tensor

from thinwire.coordination.plans.ratio import Workload
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.process.machine import bytes_on_link
from thinwire.script.join_mode.synchronous.replica import ScriptReplica
from thinwire.script.join_mode.synchronous.support import setting
from thinwire.sync.state.drift import compared_buffers


class ScriptCaller:
    """Implements `Caller` in sync/stepper/stepper.py, which documents the methods."""

    def __init__(self, data: MachineData, replica: ScriptReplica) -> None:
        self._data = data
        self._replica = replica

    def workload(self) -> Workload:
        return self._data.division.work()

    def unread(self) -> Sequence[int]:
        return self._data.step_sampler.take_unread(late=0, slots_per_step=1)

    def compared_tensors(self, optimizer: int) -> tuple[Sequence[Tensor], Sequence[Tensor]]:
        mean = self._replica.means.by_number.get(optimizer)
        weights = [] if mean is None else mean.params
        if setting("buffers") == "local":
            return weights, []
        trained = self._replica.trained[optimizer]
        buffers = compared_buffers(trained.buffers().values(), trained.statistics())
        return weights, [*buffers, *self._replica.frozen_samples(trained)]

    def shared_tensors(self, optimizer: int) -> Mapping[str, Tensor]:
        trained = self._replica.trained[optimizer]
        return {} if trained.is_released else self._replica.shared_tensors(trained)

    def bytes_on_link(self) -> Sequence[int]:
        return bytes_on_link()

    def carries_state(self) -> bool:
        return self._data.choice.needs_steady_rows
