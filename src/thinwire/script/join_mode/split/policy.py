"""What a run allows if a script's steps are hard to split, and how its loop accumulates."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple, Protocol

from thinwire.script.join_mode.requested import JoinRequest
from thinwire.script.join_mode.watch.roles import LoaderRole


@dataclass
class SplitPolicy:
    """The rules of one run. They follow from its command, and from its first step.

    Args:
        machines: the number of machines among which a step should be divisible.
        may_shard: whether the data is sharded if steps cannot be split. Else one machine trains.
        begins_whole: whether every machine computes its whole first step. The machines can then
            compare its result, and no part counts before the script's gradients were examined.
        takes_local_steps: whether the command asks for local steps, and later whether the run
            takes them.
        is_synchronous: False once the script is known not to take synchronous steps.
        accepts_parts: whether the user has passed `--batch split`.
        is_trial: whether `thinwire plan` times the parts, so that no other machine's are needed.
    """

    machines: int
    may_shard: bool
    begins_whole: bool
    takes_local_steps: bool
    is_synchronous: bool
    accepts_parts: bool
    is_trial: bool

    @staticmethod
    def of(request: JoinRequest) -> SplitPolicy:
        """Returns the rules with which a command begins."""
        may_shard = request.asks_for_local_steps and not request.is_elastic
        return SplitPolicy(
            # An elastic run's size is unknown, so its steps need only be divisible between two.
            machines=2 if request.is_elastic else request.machines,
            may_shard=may_shard,
            begins_whole=request.has_listener or not may_shard,
            takes_local_steps=request.asks_for_local_steps,
            is_synchronous=not request.asks_for_local_steps,
            accepts_parts=request.accepts_parts,
            is_trial=request.is_trial,
        )

    @property
    def fewest_machines(self) -> int:
        """The fewest machines among which a split is worth it. Shards would use all machines."""
        return self.machines if self.may_shard else 2

    @property
    def can_split_at_model(self) -> bool:
        """Whether the machines could exchange a model's outputs."""
        return self.is_synchronous and not self.may_shard

    @property
    def must_be_exact(self) -> bool:
        """Whether the script's own code must see whole batches, and all micro-batches."""
        return self.is_synchronous and not (self.may_shard or self.accepts_parts)

    def allow_shards(self) -> None:
        """Records that the run has begun with sharded data."""
        self.may_shard = True

    def settle_kind(self, takes_local_steps: bool) -> None:
        """Records which kind of steps the run takes."""
        self.takes_local_steps = takes_local_steps

    def rule_out_synchronous_steps(self) -> None:
        """Records that an optimizer takes local steps, or trains on one machine."""
        self.is_synchronous = False


class Loop(NamedTuple):
    """A training loop, as its library reports it.

    Args:
        window, why_no_window: see `Recipe` in cuts.py.
        hides_micro_batches: whether only a trainer's own code gets them.
    """

    window: int = 1
    why_no_window: str = ""
    hides_micro_batches: bool = False


class LoopReader(Protocol):
    """Reads the script's own loop around `accelerator.accumulate`."""

    def loop(self) -> Loop:
        """Returns the loop that is running now."""


class Loops:
    """Finds the loop that reads a loader."""

    def __init__(self) -> None:
        self._of_trainer = Loop()
        self._accelerate: LoopReader | None = None

    def declare(self, loop: Loop) -> None:
        """Records the loop of the `Trainer` or Lightning that has declared its training loader."""
        self._of_trainer = loop

    def follow_accelerate(self, reader: LoopReader) -> None:
        """Records that the script has imported Accelerate."""
        self._accelerate = reader

    def of(self, role: LoaderRole, is_final: bool) -> Loop:
        """Returns a loader's loop. `is_final` is False if Accelerate may still get the loader."""
        if role.declared:
            return self._of_trainer
        if self._accelerate is not None and (role.prefetches_last_batch or not is_final):
            return self._accelerate.loop()
        return Loop()
