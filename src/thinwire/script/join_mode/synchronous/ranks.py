"""Lets all ranks of a machine follow its `Stepper`, which only the first rank has.

DDP has averaged the gradients inside the machine before an exchange, so the other ranks only
receive the result. With a single rank, every call goes straight to the stepper.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import compress
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from thinwire.base.private_apis.torch import default_store
from thinwire.coordination.membership.status import StatusTracker
from thinwire.coordination.plans.plan import Plan, plans_in, stored_plans
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.script.ending import all_agree
from thinwire.script.join_mode.optimizers.ddp import store_key
from thinwire.script.join_mode.optimizers.plain_steps import RANKS_TIMEOUT
from thinwire.script.join_mode.process.machine import own_ranks
from thinwire.script.join_mode.process.store import of_first_rank
from thinwire.script.join_mode.synchronous.replica import ScriptReplica
from thinwire.sync.stepper.stepper import Stepper
from thinwire.trainers.values import broadcast_tensors, broadcast_value


class _Broadcast(NamedTuple):
    """The message from a machine's first rank to its other ranks, after a call of the stepper.

    Args:
        plans: the run's latest plans, as `stored_plans` gives them; None if they have not changed.
        in_group: whether the next exchange is with other machines.
        must_meet: whether the machine must meet the others in the next step.
        repaired: the optimizers whose weights the first rank has replaced.
        result: the return value of the call.
    """

    plans: list[Any] | None
    in_group: bool
    must_meet: bool
    repaired: list[int]
    result: Any


class Ranks:
    """The ranks of one machine. All of them must call each method together.

    Args:
        stepper: the machine's stepper; None except on the first rank.
        replica: this rank's weights.
        step_sampler: is given the run's plans.
        tracker: keeps the status for the launcher.

    Attributes:
        size: the number of ranks.
        in_group: whether the machine's next exchange is with other machines.
        must_meet: whether the machine must meet the others in the next step.
    """

    def __init__(
        self,
        stepper: Stepper | None,
        replica: ScriptReplica,
        step_sampler: StepSampler,
        tracker: StatusTracker,
    ) -> None:
        self._rank, self.size = own_ranks()
        self.in_group = False
        self.must_meet = True
        self._stepper = stepper
        self._replica = replica
        self._step_sampler = step_sampler
        self._tracker = tracker
        # The plans that were last sent, and the list in which the step sampler has kept them.
        self._sent_plans: tuple[Plan, ...] = ()
        self._followed_plans: list[Plan] = []

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Runs `function(stepper, *arguments)` on the first rank; all ranks apply the outcome.

        With several ranks the result goes through JSON, so callers rebuild a `NamedTuple` from it.
        """
        if self.size == 1:
            message = self._call_stepper(function, arguments)
        else:
            stepper_call = partial(self._call_stepper, function, arguments)
            message = _Broadcast(*of_first_rank(stepper_call, self._rank, self.size))
            for number in message.repaired:
                trained = self._replica.trained[number]
                self.broadcast(self._replica.shared_tensors(trained).values())
        self.in_group = message.in_group
        self.must_meet = message.must_meet
        if message.plans is not None:
            step_sampler = self._step_sampler
            step_sampler.follow(plans_in(message.plans, step_sampler.plans[-1]))
            self._followed_plans = step_sampler.plans
            self._tracker.status.share = step_sampler.plans[-1].fractions[step_sampler.machine]
        return message.result

    def _call_stepper(self, function: Callable[..., Any], arguments: Sequence[Any]) -> _Broadcast:
        stepper = self._stepper
        assert stepper is not None
        result = function(stepper, *arguments)
        member = stepper.manager.member
        plans = None
        # Send the plans if they have changed, or if a new training has replaced the sampler's.
        is_followed = self._step_sampler.plans is self._followed_plans
        if member.assignment.plans != self._sent_plans or not is_followed:
            self._sent_plans = member.assignment.plans
            plans = stored_plans(self._sent_plans)
        repaired = stepper.take_repaired() if stepper.repaired else []
        in_group = member.group is not None
        return _Broadcast(plans, in_group, stepper.manager.is_needed(), repaired, result)

    def all_agree(self, passes: int) -> bool:
        """Returns whether all ranks make this call, each after so many backward passes."""
        if self.size == 1:
            return True
        key = f"thinwire/wanted/{store_key('steps', passes)}"
        return all_agree(default_store(), key, self.size, True, RANKS_TIMEOUT)

    def broadcast(self, tensors: Iterable[Tensor]) -> None:
        """Overwrites some tensors with the first rank's."""
        broadcast_tensors(tensors, self._device)

    def average_gradients(self, params: Sequence[Tensor]) -> None:
        """Gives all ranks the mean of their gradients, which they have changed after DDP's."""
        if self.size == 1:
            return
        counts = torch.tensor([int(p.grad is not None) for p in params], device=self._device)
        dist.all_reduce(counts)
        for p in compress(params, counts.tolist()):
            p.grad = torch.zeros_like(p) if p.grad is None else p.grad
            mean = (p.grad / self.size).to(self._device).contiguous()
            dist.all_reduce(mean)
            p.grad.copy_(mean)

    def from_first_rank(self, entries: dict[str, Any]) -> dict[str, Any]:
        """Returns the first rank's entries of a training state."""
        if self.size > 1:
            for name in of_first_rank(lambda: list(entries), self._rank, self.size):
                entries[name] = broadcast_value(entries.get(name), self._device)
        return entries

    @property
    def _device(self) -> torch.device:
        return self._replica.device
