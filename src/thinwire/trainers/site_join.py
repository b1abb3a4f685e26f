"""`join()` inside a site: a rank that has run out of inputs follows the ranks that have not.

It answers DDP's collectives, as under DDP. But it also exchanges a part of the model in each round,
so after every step it receives the weights, and counts the step. So does a rank that has skipped
a step alone. `wrapper.UnevenInputs` begins and ends a block; under `--join`, machines/ddp.py does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.join import Join, Joinable

from thinwire.errors import ConfigError
from thinwire.internals.torch import divide_by_all_ranks

if TYPE_CHECKING:
    from thinwire.trainers.attach import Attached

DONE, FORWARD, FIRST_STEP = 0, 1, 1 << 20
"""What a rank tells its site: it has no inputs left, or what it does next. The highest counts."""
STEP = FIRST_STEP - 1
"""It has stepped the first optimizer; one less for each further one."""
COUNTS = 3
"""The most numbers that `pass_counts` returns."""
NO_STEP = (
    "this rank has taken no step inside join(), so it has no rounds in which to follow the others. "
    "Give every rank at least one batch"
)
_FOLLOWED: WeakSet[Attached] = WeakSet()
"""Rounds in which a rank has missed a step. Its scheduler or its `GradScaler` may lag for good."""


class Told(NamedTuple):
    """What a site does next, a global rank that does it, whether others do not, and its counts."""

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
        is_idle: whether this one had.
        is_amid_step: whether some rank has run a forward pass since the last step.
    """

    def __init__(
        self,
        ddp: Any,
        group: dist.ProcessGroup | None,
        options: Mapping[str, Any],
        rounds: Callable[[], Sequence[Attached]],
    ) -> None:
        self.ddp, self._group, self._options, self._rounds = ddp, group, options, rounds
        self._device = next(ddp.parameters()).device
        self.has_idle_ranks = self.is_idle = self.is_amid_step = False
        # For each optimizer, the global rank from which others have last received a step.
        self._sources: dict[Attached, int] = {}
        self._work: Any = None

    def reducer_is_new(self) -> None:
        """Sets DDP up for uneven inputs; the constructor of `Join` does so."""
        Join([self.ddp], **self._options)

    def forward_begins(self) -> None:
        """Tells the ranks without inputs to answer the collectives of a pass."""
        self.has_idle_ranks = self._follow_until(FORWARD).uneven

    def first_step_begins(self) -> None:
        """Tells them that rounds are made, which they cannot do without a step of their own."""
        self._tell(FIRST_STEP)

    def stepped(self, rounds: Attached) -> None:
        """Sends them the weights after a local step."""
        told = self._follow_until(STEP - self._rounds().index(rounds), rounds.pass_counts())
        if told.uneven or rounds in _FOLLOWED:
            self._send_rates(rounds, told.source)
            self._send_step(rounds, told)

    def follow(self) -> None:
        """Follows the site's other ranks until none has inputs left.

        Raises:
            ConfigError: this rank has no rounds yet.
        """
        self._follow_until(DONE)
        for rounds, source in self._sources.items():
            self._send_moments(rounds, source)
        for rounds in self._rounds() if self.has_idle_ranks else ():
            # Only some ranks may have run passes after the last step.
            rounds.take_pass_counts(self._tell(DONE, rounds.pass_counts()).counts)
            rounds.forget_skips()

    def end(self) -> None:
        """Lets DDP run as it does outside the block."""
        Joinable.__init__(self.ddp)
        if self._work is not None:
            divide_by_all_ranks(self.ddp, self._work)

    def _follow_until(self, what: int, counts: Sequence[int] = ()) -> Told:
        """Follows what other ranks do before this one's next pass or step."""
        while (told := self._tell(what, counts)).what != what:
            if told.what == FORWARD:
                self.is_idle = self.has_idle_ranks = True
                # DDP counts the ranks that have inputs.
                dist.all_reduce(torch.zeros(1, device=self._device), group=self._group)
                self.ddp.join_hook(**self._options).main_hook()
                continue
            if told.what == FIRST_STEP or not self._rounds():
                raise ConfigError(NO_STEP)
            rounds = self._rounds()[STEP - told.what]
            # Its own scheduler has stopped, but weight decay is counted by the rate.
            with _with_rates(rounds.inner, self._send_rates(rounds, told.source)):
                rounds.follow_step(partial(self._send_step, rounds, told))
        return told

    def _tell(self, what: int, counts: Sequence[int] = ()) -> Told:
        size = dist.get_world_size()
        own = [what * size + dist.get_rank(), -what, *counts, *[-1] * (COUNTS - len(counts))]
        told = torch.tensor(own, device=self._device)
        self._work = dist.all_reduce(told, dist.ReduceOp.MAX, self._group, async_op=True)
        self._work.wait()
        highest, lowest, *counts = told.tolist()
        what, source = divmod(highest, size)
        if what != DONE:
            self.is_amid_step = what == FORWARD
        return Told(what, source, what != -lowest, counts)

    def _from(self, source: int, value: Any) -> Any:
        dist.broadcast_object_list(held := [value], source, self._group, self._device)
        return held[0]

    def _send_rates(self, rounds: Attached, source: int) -> Any:
        rates = (group.get("lr") for group in rounds.inner.param_groups)
        return self._from(source, [rate if rate is None else float(rate) for rate in rates])

    def _send_step(self, rounds: Attached, told: Told) -> None:
        self._sources[rounds] = told.source
        _FOLLOWED.add(rounds)
        rounds.take_pass_counts(told.counts)
        for _, p in rounds.worker.named:
            sent = p.detach().contiguous()
            dist.broadcast(sent, told.source, self._group)
            if sent.data_ptr() != p.data_ptr():
                p.detach().copy_(sent)

    def _send_moments(self, rounds: Attached, source: int) -> None:
        """Gives all ranks the state of the optimizer that has taken the last step.

        With their own they would take different steps in the next epoch.
        """
        state, sends = rounds.inner.state, dist.get_rank() == source
        for _, p in rounds.worker.named:
            # On the host: a pickled tensor would return to the device of its sender.
            own = state.get(p, {}).items() if sends else ()
            sent = self._from(source, {n: v.cpu() if isinstance(v, Tensor) else v for n, v in own})
            for name, value in () if sends else sent.items():
                device = getattr(state[p].get(name), "device", p.device)
                state[p][name] = value.to(device) if isinstance(value, Tensor) else value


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
