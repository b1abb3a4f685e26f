"""What the follower knows of a module that the script has wrapped in DDP."""

from __future__ import annotations

from typing import Any
from weakref import ref

from thinwire.base.warning import warn
from thinwire.errors import ConfigError
from thinwire.optimizer import trained_with_rounds
from thinwire.replica.writes import Writes
from thinwire.script.in_step import Peers
from thinwire.script.manual_steps import COPIES
from thinwire.script.rounds import ScriptRounds


class WrappedModel:
    """A module that the script has wrapped.

    Attributes:
        wrapper: a weak reference, since the script may drop it to train on alone.
        rounds: those of each optimizer that has stepped it.
        numbered: all rounds that it has had, in the same order on all ranks.
        ignored: identities of its tensors that belong to this rank alone.
        peers: the ranks of the wrapper.
    """

    def __init__(self, wrapper: Any) -> None:
        self.wrapper, self.module = ref(wrapper), wrapper.module
        self.peers = Peers(wrapper.process_group, "")
        self.rounds: list[ScriptRounds] = []
        self.numbered: list[ref[ScriptRounds]] = []
        self.ignored = ignored_by(wrapper)
        self._writes, self._written = Writes(), set[int]()
        self._passes, self._named = 0, False

    def params(self) -> set[int]:
        """Returns the identities of the parameters that all ranks share."""
        return {id(p) for p in self.module.parameters()} - self.ignored

    def check_unshared(self, refuses: bool) -> None:
        """Warns of weights that keep changing although no rounds share them.

        It looks only at every call whose number is a power of two.

        Args:
            refuses: whether to raise a ConfigError if most weights that train do so.
        """
        self._passes += 1
        if self._named or self._passes & (self._passes - 1):
            return
        unshared = self.params() - trained_with_rounds()
        named = [(name, p) for name, p in self.module.named_parameters() if id(p) in unshared]
        before, self._written = self._written, self._writes.found(named)
        self._writes.note(named)
        # Once may be weights that were loaded, or set from the first batch.
        moving = [(name, p) for name, p in named if id(p) in before & self._written]
        learning = [name for name, p in moving if p.requires_grad]
        most = 2 * len(learning) > sum(p.requires_grad for _, p in named) and not self.rounds
        if most and refuses:
            raise ConfigError(f"{learning[0]!r} and {COPIES}")
        self._named = bool(moving) and not most
        if self._named and (self.peers.group is None or self.peers.group.rank() == 0):
            warn(
                "per-rank-tensors",
                f"{moving[0][0]!r} of the wrapped {type(self.module).__name__} changes, but no "
                "optimizer steps it, as in a teacher that follows the student. So each rank has "
                "its own, and a saved model has that of the rank that saves it",
            )


def ignored_by(wrapper: Any) -> set[int]:
    """Returns the identities of the tensors that DDP was told to leave to each rank."""
    named = (*wrapper.module.named_parameters(), *wrapper.module.named_buffers())
    return {id(t) for name, t in named if name in wrapper.parameters_to_ignore}
