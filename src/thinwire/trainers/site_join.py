"""`join()` inside a site: a rank that has run out of inputs follows the ranks that have not.

It answers DDP's collectives, as under DDP. But it also exchanges a part of the model in each round,
so after every step it receives the weights, and counts the step. So does a rank that alone has
skipped a step. A `BlockHook` begins and ends the block.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.join import Join, Joinable, JoinHook

from thinwire.base.private_apis.torch import divide_by_all_ranks, hooks_of_join
from thinwire.errors import ConfigError
from thinwire.trainers.hooked import HookedRounds
from thinwire.trainers.values import broadcast_value

DONE, FORWARD, FIRST_STEP = 0, 1, 1 << 20
"""The action codes that a rank reports to its site: out of inputs, a forward pass, or the first
step. The highest code among the ranks wins."""
STEP = FIRST_STEP - 1
"""The action code for a step of the first optimizer; it is one less for each further optimizer."""
COUNTS = 3
"""The maximum length of the list that `SkippedSteps.counts` returns."""
NO_STEP = (
    "this rank has taken no step inside join(), so it has no rounds in which to follow the others. "
    "Give every rank at least one batch"
)
SEVERAL_MODELS = (
    "a rank that runs out of data inside join() can follow its machine's rounds only if Join() "
    "gets one model, wrapped over all ranks. Wrap the models together, or give all ranks equally "
    "many batches, as a DistributedSampler does"
)
OPEN_BLOCKS: list[SiteJoin] = []
"""The `join()` blocks that this process is in."""
_FOLLOWED: WeakSet[HookedRounds] = WeakSet()
"""Rounds in which a rank has missed a step. Its scheduler or its `GradScaler` may lag for good."""


class SiteAction(NamedTuple):
    """The next action of a site, as its ranks have agreed on it.

    Attributes:
        what: the highest action code that a rank reported.
        source: a global rank that takes this action.
        uneven: whether some other rank reported another action.
        counts: the maximum over the ranks of their `SkippedSteps.counts`.
    """

    what: int
    source: int
    uneven: bool
    counts: list[int]


class SiteJoin:
    """One `with model.join():` block of a site.

    Cost: an all-reduce of five numbers before each forward pass and after each step. Once a rank
    has run out of inputs, also a broadcast of the model after each step of any block.

    Args:
        ddp: torch's DDP, which averages the site's gradients.
        group: the site's ranks.
        options: the keyword arguments of `Join`.
        rounds: returns the rounds that need all these ranks, in the same order on each.

    Attributes:
        has_idle_ranks: whether some rank had run out of inputs at the last forward pass.
        is_idle: whether this rank had run out of inputs then.
        is_amid_step: whether some rank has run a forward pass since the last step.
    """

    def __init__(
        self,
        ddp: Any,
        group: dist.ProcessGroup | None,
        options: Mapping[str, Any],
        rounds: Callable[[], Sequence[HookedRounds]],
    ) -> None:
        self.ddp, self.group, self._options, self.rounds = ddp, group, options, rounds
        self._device = next(ddp.parameters()).device
        self.has_idle_ranks = self.is_idle = self.is_amid_step = False
        # For each optimizer, the global rank from which others have last received a step.
        self._sources: dict[HookedRounds, int] = {}
        self._work: Any = None
        OPEN_BLOCKS.append(self)

    def reducer_is_new(self) -> None:
        """Sets DDP up for uneven inputs; the constructor of `Join` does so."""
        Join([self.ddp], **self._options)

    def forward_begins(self) -> None:
        """Tells the ranks without inputs to answer the collectives of a pass."""
        self.has_idle_ranks = self._follow_until(FORWARD).uneven

    def first_step_begins(self) -> None:
        """Tells the ranks without inputs that rounds are being set up.

        They cannot set up rounds without a step of their own.
        """
        self._tell(FIRST_STEP)

    def stepped(self, rounds: HookedRounds) -> None:
        """Sends the weights after a local step to the ranks without inputs."""
        told = self._follow_until(STEP - self.rounds().index(rounds), rounds.skips.counts())
        if told.uneven or rounds in _FOLLOWED:
            self._send_rates(rounds, told.source)
            self._send_step(rounds, told)

    def _follow_to_end(self) -> None:
        """Follows the site's other ranks until none has inputs left.

        Raises:
            ConfigError: this rank has no rounds yet.
        """
        self._follow_until(DONE)
        for rounds, source in self._sources.items():
            self._send_moments(rounds, source)
        for rounds in self.rounds() if self.has_idle_ranks else ():
            # Only some ranks may have run passes after the last step.
            rounds.skips.take(*self._tell(DONE, rounds.skips.counts()).counts)
            rounds.skips.forget()

    def end(self, failed: bool, then: Callable[[], None] = lambda: None) -> None:
        """Follows the other ranks to their end, calls `then`, and gives DDP its usual behaviour."""
        try:
            if not failed:
                self._follow_to_end()
                then()
        finally:
            OPEN_BLOCKS.remove(self)
            Joinable.__init__(self.ddp)
            if self._work is not None:
                divide_by_all_ranks(self.ddp, self._work)

    def _follow_until(self, what: int, counts: Sequence[int] = ()) -> SiteAction:
        """Follows the other ranks' passes and steps until the site's next action is `what`."""
        while (told := self._tell(what, counts)).what != what:
            if told.what == FORWARD:
                self.is_idle = self.has_idle_ranks = True
                # DDP counts the ranks that have inputs.
                dist.all_reduce(torch.zeros(1, device=self._device), group=self.group)
                self.ddp.join_hook(**self._options).main_hook()
                continue
            if told.what == FIRST_STEP or not self.rounds():
                raise ConfigError(NO_STEP)
            rounds = self.rounds()[STEP - told.what]
            # This rank's scheduler has stopped, but weight decay depends on the learning rate.
            with _with_rates(rounds.inner, self._send_rates(rounds, told.source)):
                rounds.follow_step(partial(self._send_step, rounds, told))
        return told

    def _tell(self, what: int, counts: Sequence[int] = ()) -> SiteAction:
        size = dist.get_world_size()
        own = [what * size + dist.get_rank(), -what, *counts, *[-1] * (COUNTS - len(counts))]
        told = torch.tensor(own, device=self._device)
        self._work = dist.all_reduce(told, dist.ReduceOp.MAX, self.group, async_op=True)
        self._work.wait()
        highest, lowest, *counts = told.tolist()
        what, source = divmod(highest, size)
        if what != DONE:
            self.is_amid_step = what == FORWARD
        return SiteAction(what, source, what != -lowest, counts)

    def _from(self, source: int, value: Any) -> Any:
        return broadcast_value(value, self._device, source, self.group, with_classes=True)

    def _send_rates(self, rounds: HookedRounds, source: int) -> Any:
        rates = (group.get("lr") for group in rounds.inner.param_groups)
        return self._from(source, [rate if rate is None else float(rate) for rate in rates])

    def _send_step(self, rounds: HookedRounds, told: SiteAction) -> None:
        self._sources[rounds] = told.source
        _FOLLOWED.add(rounds)
        rounds.skips.take(*told.counts)
        for _, p in rounds.worker.named:
            sent = p.detach().contiguous()
            dist.broadcast(sent, told.source, self.group)
            if sent.data_ptr() != p.data_ptr():
                p.detach().copy_(sent)

    def _send_moments(self, rounds: HookedRounds, source: int) -> None:
        """Gives all ranks the state of the optimizer that has taken the last step.

        With their own optimizer states the ranks would take different steps in the next epoch.
        """
        state, sends = rounds.inner.state, dist.get_rank() == source
        for _, p in rounds.worker.named:
            sent = self._from(source, dict(state.get(p, {})))
            for name, value in () if sends else sent.items():
                device = getattr(state[p].get(name), "device", p.device)
                state[p][name] = value.to(device) if isinstance(value, Tensor) else value


def block_of(held: object) -> SiteJoin | None:
    """Returns the open block of a DDP, or of an optimizer's rounds; None if it is in none."""
    of_rounds = isinstance(held, HookedRounds)
    return next((b for b in OPEN_BLOCKS if held in (b.rounds() if of_rounds else [b.ddp])), None)


class BlockHook(JoinHook, ABC):
    """A hook that is told when its `Join` block begins and ends; torch tells a hook neither."""

    def __init__(self) -> None:
        _watch_blocks()

    @abstractmethod
    def block_begins(self, join: Join) -> None:
        """Opens a `SiteJoin`, if this rank needs one."""

    @abstractmethod
    def block_ends(self, failed: bool) -> bool:
        """Ends that `SiteJoin`; returns whether torch must still wait for the other ranks."""


@cache
def _watch_blocks() -> None:
    enter, leave = Join.__enter__, Join.__exit__

    def ours(join: Join) -> list[BlockHook]:
        return [hook for hook in hooks_of_join(join) if isinstance(hook, BlockHook)]

    def begins(join: Join) -> Any:
        for hook in ours(join):
            hook.block_begins(join)
        return enter(join)  # type: ignore[no-untyped-call]

    def ends(join: Join, kind: Any, *error: Any) -> Any:
        waits = [hook.block_ends(failed=kind is not None) for hook in ours(join)]
        return leave(join, kind, *error) if all(waits) else None

    Join.__enter__, Join.__exit__ = begins, ends  # type: ignore[method-assign, assignment, unused-ignore]


@contextmanager
def _with_rates(inner: torch.optim.Optimizer, rates: Sequence[float | None]) -> Iterator[None]:
    pairs = zip(inner.param_groups, rates, strict=True)
    changed = [(group, group["lr"], rate) for group, rate in pairs if rate is not None]
    for group, _, rate in changed:
        group["lr"] = rate
    try:
        yield
    finally:
        for group, own, _ in changed:
            group["lr"] = own
