"""Tracks a module that the script has wrapped in DDP, and the rounds that synchronize it.

A *round* is the exchange in which the machines combine their updates after some local steps.
"""

from __future__ import annotations

from typing import Any
from weakref import ref

from thinwire.base.warning import warn
from thinwire.errors import ConfigError
from thinwire.local_steps.optimizer import trained_with_rounds
from thinwire.local_steps.worker.writes import Writes
from thinwire.script.in_step import Peers
from thinwire.script.manual_steps import STEPS_COPIES_ERROR
from thinwire.script.rounds import ScriptRounds


class WrappedModel:
    """A module that the script has wrapped in DDP.

    Attributes:
        wrapper: a weak reference to the wrapper, which the script may drop to train on its own.
        rounds: the rounds of each optimizer that has stepped the module.
        rounds_history: all rounds that the module has had, in the same order on all ranks. So an
            index into this list identifies an optimizer across ranks.
        ignored: the ids of the module's tensors that stay local to this rank.
        peers: the ranks of the wrapper.
    """

    def __init__(self, wrapper: Any) -> None:
        self.wrapper = ref(wrapper)
        self.module = wrapper.module
        self.peers = Peers(wrapper.process_group, "")
        self.rounds: list[ScriptRounds] = []
        self.rounds_history: list[ref[ScriptRounds]] = []
        self.ignored = ignored_by(wrapper)
        self._writes = Writes()
        self._written: set[int] = set()
        self._passes = 0
        self._has_warned = False

    def params(self) -> set[int]:
        """Returns the ids of the parameters that are replicated on all ranks."""
        return {id(p) for p in self.module.parameters()} - self.ignored

    def check_unsynchronized(self, may_raise: bool) -> None:
        """Warns about weights that keep changing although no rounds synchronize them.

        To keep the cost low, only the calls whose number is a power of two do the check.

        Args:
            may_raise: whether to raise a ConfigError if this affects most trainable weights.
        """
        self._passes += 1
        is_power_of_two = self._passes.bit_count() == 1
        if self._has_warned or not is_power_of_two:
            return
        unsynced = self.params() - trained_with_rounds()
        named_params = [
            (name, p) for name, p in self.module.named_parameters() if id(p) in unsynced
        ]
        written_before = self._written
        self._written = self._writes.found(named_params)
        self._writes.note(named_params)
        # A single change may be weights that were loaded, or initialized from the first batch.
        changing = [
            (name, p) for name, p in named_params if id(p) in written_before & self._written
        ]
        changing_trainable = [name for name, p in changing if p.requires_grad]
        trainable = [name for name, p in named_params if p.requires_grad]
        trains_without_rounds = 2 * len(changing_trainable) > len(trainable) and not self.rounds
        if trains_without_rounds and may_raise:
            raise ConfigError(f"{changing_trainable[0]!r} and {STEPS_COPIES_ERROR}")
        if trains_without_rounds or not changing:
            return
        self._has_warned = True
        if self.peers.group is None or self.peers.group.rank() == 0:
            warn(
                "per-rank-tensors",
                f"{changing[0][0]!r} of the wrapped {type(self.module).__name__} changes, but no "
                "optimizer steps it, as in a teacher that follows the student. So each rank has "
                "its own values, and a saved model has the values of the rank that saves it",
            )


def ignored_by(wrapper: Any) -> set[int]:
    """Returns the ids of the tensors that DDP was told to ignore."""
    named_tensors = (*wrapper.module.named_parameters(), *wrapper.module.named_buffers())
    return {id(t) for name, t in named_tensors if name in wrapper.parameters_to_ignore}
