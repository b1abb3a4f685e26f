"""Corrects the gradients of a worker whose data differs from that of the others.

Workers with other classes pull against each other for good, and their mean learns neither's. So
each takes out of its gradients what is its own, g = gradient - shift. The shifts sum to about zero,
so the workers together still follow the gradient of all data. There are two rules for them:

    by updates:    shift = LASTS shift + rate (q - mean q) |mean g of a round| / |mean q|
    by gradients:  shift = KEPT shift + RATE (C(mean g of the round) - the workers' mean of that)

q is the update that the worker has sent. The norms are each tensor's, averaged over some hundred
rounds. If they followed each round, every worker would scale its differences in another way each
time, and the shifts would no longer cancel: their sum then pushes the model away for good.

The first rule sends no byte, and so works over a bucket. It acts only once compression has let an
update through, which is too slow for many workers. The second sends a second update to all other
workers. A process group takes it if it does not gather.

Neither begins before algorithm/unlike.py has found that the data differ. If the skew is mild, the
first rule gets a low rate, and the second does not begin.

Source: SCAFFOLD (arXiv 1910.06378). Differs: the shifts move by compressed differences, and fade.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any, TypeVar

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.base import flat, host
from thinwire.base.host import Bytes
from thinwire.compress.pending import Pending
from thinwire.errors import FrameError
from thinwire.exchange.base import add, max_update_bytes
from thinwire.exchange.beside import frames_beside
from thinwire.exchange.context import RoundContext
from thinwire.exchange.outcome import Outcome
from thinwire.exchange.updates import Codec
from thinwire.replica.site import Named, Site, all_in_site, local
from thinwire.transport.base import CommCoroutine, Recv, Send
from thinwire.wire.frame import DRIFT_PART, Address, Kind, seal, unseal

R = TypeVar("R")
DRIFT = "drift"
"""The key in a worker's state."""
KEPT, RATE = 0.99, 0.25
"""A sparse message of gradients is noisy, so it takes several rounds to move a shift far."""
LASTS = 0.998
MILD = 0.07
"""The factor on the rates if the data differ only mildly. Shifts also add up the noise of the
updates, and at the full rate that costs such a run more than its drift does."""
NORM_RATE = 0.01
"""The rate at which the average norms follow those of each round."""
MOMENTUM = 6
"""A shift needs about so many steps to show in an update, so shorter rounds get a lower rate."""


def rates_for(hidden: Sequence[bool], is_adaptive: bool, is_mild: bool) -> list[float]:
    """Returns each tensor's rate in the rule by updates, for four workers and `MOMENTUM` steps.

    Args:
        hidden: whether each tensor is a hidden matrix. That has the larger outer step size, and so
            answers a shift more strongly.
        is_adaptive: whether the inner optimizer normalizes its steps, as Adam does.
        is_mild: whether the workers' updates largely agree.
    """
    of_hidden, of_others = (0.06, 0.21) if is_adaptive else (0.015, 0.085)
    factor = MILD if is_mild else 1.0
    return [factor * (of_hidden if is_hidden else of_others) for is_hidden in hidden]


@dataclass(frozen=True, eq=False)
class Known:
    """What the rounds so far have shown.

    Args:
        count: rounds since the shifts began; 0 before.
        shifts: float32, for each tensor as this rank holds it.
        norms: (2, tensors), the average norms of this rank's mean gradient and of the mean update;
            empty before the rule by updates has measured any.
    """

    count: int = 0
    shifts: list[Tensor] = field(default_factory=list)
    norms: list[Tensor] = field(default_factory=list)


class Drift:
    """One rank's part in the correction.

    Memory: once it has begun 8 bytes a parameter, and 8 more in a round.

    Args:
        named: the tensors that the rounds move.
        site: this rank's.
        on_host: whether the card lacks that memory.

    Attributes:
        stretch: the steps behind the mean update, divided by those behind this worker's.
    """

    def __init__(self, named: Named, site: Site, on_host: bool = False) -> None:
        self.on_host, self.stretch = on_host, 1.0
        self._params, self._site = [p for _, p in named], site
        self._known = self._coming = Known()
        self._sum: Tensor | None = None
        self._steps = 0

    def is_of(self, named: Named) -> bool:
        """Returns whether it was made for these tensors."""
        return [id(p) for _, p in named] == list(map(id, self._params))

    @property
    def has_begun(self) -> bool:
        """Whether local steps are corrected."""
        return bool(self._known.shifts)

    def begin(self) -> None:
        """Begins with shifts of zero, once the present round is applied."""
        zeros = [
            torch.zeros(local(p).shape, dtype=torch.float32, device=self._home(p))
            for p in self._params
        ]
        self._coming = Known(1, zeros)

    def move(self, on_host: bool) -> None:
        """Keeps the shifts and their sum on the host from now on, or beside the parameters."""
        self.on_host = on_host
        both = [self._at_home(each) for each in dict.fromkeys((self._known, self._coming))]
        self._known, self._coming = both[0], both[-1]
        self._sum = None if self._sum is None else self._sum.to(self._device)

    @torch.no_grad()
    def correct(self, scale: Tensor | None = None) -> None:
        """Shifts the gradients before a step, and adds them to the round's sum.

        `scale` is the factor of a `GradScaler` that is still in the gradients.
        """
        if not self.has_begun:
            return
        grads = [
            None if p.grad is None or p.grad.is_sparse else local(p.grad) for p in self._params
        ]
        if self._sum is None:
            self._sum = host.zeros(sum(t.numel() for t in self._pieces()), self._device)
        self._steps += 1
        sums = flat.pieces(self._sum, self._pieces())
        for p, grad, shift, total in zip(
            self._params, grads, self._known.shifts, sums, strict=True
        ):
            if grad is None:
                continue
            # Where the batch gives no gradient, Adam would make a full step of the shift alone.
            used = shift.to(grad.device) * (grad != 0)
            if scale is None:
                corrected = grad.sub_(used)
            else:
                factor = scale.to(grad.device)
                # The optimizer skips a step that has overflowed.
                corrected = (grad.sub_(used.mul_(factor)) / factor).nan_to_num_(0, 0, 0)
            total.add_(self._site.piece(p, corrected).to(total.device))

    def gradient_lengths(self) -> list[Tensor]:
        """Returns the norm of each tensor's mean gradient, and begins the next round's sum."""
        total, steps, self._sum, self._steps = self._sum, self._steps, None, 0
        if total is None or not self.has_begun:
            return []
        norms = torch.stack([each.norm() for each in flat.pieces(total, self._pieces())])
        return list(norms.div_(steps).nan_to_num_(0.0, 0.0, 0.0))

    def follow(
        self,
        outcome: Outcome,
        lengths: Sequence[Tensor],
        rates: Sequence[float],
        steps: int,
        at: Address,
    ) -> CommCoroutine[None]:
        """Computes the next shifts by the updates of a round that has gathered them.

        Args:
            outcome: what the round has received.
            lengths: what `gradient_lengths` returned when it began.
            rates: what `rates_for` returns.
            steps: its local steps.
            at: this rank's address in its site.
        """
        if outcome.results[0].sent is None:
            return  # This worker's update does not count in this round.
        if not self.has_begun:
            self.begin()
        known, device = self._known if self.has_begun else self._coming, outcome.ctx.device
        share, sent, mean = min(1.0, steps / MOMENTUM), outcome.ctx.zeros(), outcome.ctx.zeros()
        for tile in outcome.tiles():
            kernels.active(device).add_entries(sent[tile.low : tile.high], tile.sent, self.stretch)
            tile.mean(mean[tile.low : tile.high])
        shifts = [LASTS**share * shift for shift in known.shifts]
        own = list(map(self._site.piece, self._params, shifts))
        norms = known.norms
        if lengths:
            latest = torch.stack([each.norm() for each in flat.pieces(mean, own)])
            norms = _averaged(
                norms, [torch.stack([*lengths]).to(device), latest], share * NORM_RATE
            )
            of_gradients, of_updates = norms
            # The larger norm, so that no sudden long update moves a shift far.
            factors = of_gradients / torch.maximum(of_updates, latest)
            # The mean of N sparse updates is about sqrt(N) times shorter than each of them. Of
            # few workers, each is also a large part of the mean, and so differs less from it.
            fewer = 4 / len(outcome.results[0].updates)
            factors *= max(fewer, fewer**0.5)
            differences = flat.pieces(sent.sub_(mean), own)
            for rows, move, factor, rate in zip(own, differences, factors, rates, strict=True):
                move.mul_(share * rate * factor).nan_to_num_(0.0, 0.0, 0.0)
                rows.add_(move.to(rows.device))
        yield from self._site.broadcast_in_site(self._params, at, shifts)
        self._coming = Known(known.count + 1, shifts, norms=norms)

    def frame(self, ctx: RoundContext) -> bytes:
        """Returns what this rank sends with a round, and begins the next round's sum."""
        total, steps, self._sum, self._steps = self._sum, self._steps, None, 0
        kind, body = Kind.HELLO, list[Bytes]()
        if total is not None and self.has_begun:
            mean = total.div_(steps).nan_to_num_(0.0, 0.0, 0.0)
            made = Codec(ctx, 1).encode(Pending(mean.to(ctx.device)))
            kind, body = (kind, body) if isinstance(made, int) else (Kind.UPDATE, made[0])
        count = self._known.count.to_bytes(4, "little", signed=True)
        return seal(kind, ctx.address(ctx.rank, DRIFT_PART), count, *body)

    def take(self, frames: Sequence[Bytes], ctx: RoundContext, at: Address) -> CommCoroutine[None]:
        """Computes the next shifts from the frames of all workers."""
        bodies = [_body(frame, rank, ctx) for rank, frame in enumerate(frames)]
        counts = {int.from_bytes(body[:4], "little", signed=True) for body in bodies}
        infos = yield from all_in_site({"counts": sorted(counts)}, self._site, at)
        counts, known = {count for info in infos for count in info["counts"]}, self._known
        if len(counts) > 1 or 0 in counts:
            # Also if some rank has lost its shift in a resume: the others no longer sum to zero.
            self.begin()
            return
        sent = {rank: body[4:] for rank, body in enumerate(bodies) if len(body) > 4}
        change, shifts = ctx.zeros(), [KEPT * shift for shift in known.shifts]
        for rank, body in sent.items():
            reader = ctx.reader(body, rank)
            add(change, reader, rank, ctx, RATE * ((rank == ctx.rank) - 1 / ctx.N))
            reader.end()
        own = list(map(self._site.piece, self._params, shifts))
        for rows, more in zip(own, flat.pieces(change, own), strict=True):
            rows.add_(more.to(rows.device))
        yield from self._site.broadcast_in_site(self._params, at, shifts)
        self._coming = Known(known.count + 1, shifts)

    def apply(self) -> None:
        """Lets local steps use what a round has computed, which may have run beside them."""
        if self._coming.shifts and not self._known.shifts:
            self._sum, self._steps = None, 0
        self._known = self._coming

    def state_dict(self, kept: Callable[[Tensor], Tensor], place: Sequence[int]) -> dict[str, Any]:
        """Returns the entry of a worker's state, if there is anything to keep."""
        both = list(dict.fromkeys((self._known, self._coming)))
        if self._sum is None and not any(known.count for known in both):
            return {}
        total = [] if self._sum is None else [kept(self._sum)]
        known = [dict(vars(each)) for each in both]  # Their tensors are never overwritten.
        return {DRIFT: {"place": list(place), "known": known, "sum": total, "steps": self._steps}}

    def load_state_dict(self, saved: Mapping[str, Any], place: Sequence[int]) -> None:
        """Takes what this very rank has saved; else the shifts begin anew."""
        own = saved.get(DRIFT, {})
        if own.get("place") != list(place):
            own = {"known": [{}], "sum": [], "steps": 0}
        names = [each.name for each in fields(Known)]  # A stored state may have more.
        stored = [{name: each[name] for name in names if name in each} for each in own["known"]]
        both = [self._at_home(Known(**each)) for each in stored]
        self._known, self._coming, self._steps = both[0], both[-1], own["steps"]
        self._sum = own["sum"][0].to(self._device, copy=True) if own["sum"] else None

    def _at_home(self, known: Known) -> Known:
        pairs = zip(known.shifts, self._params, strict=False)
        shifts = [shift.to(self._home(p)) for shift, p in pairs]
        return replace(known, shifts=shifts)

    @property
    def _device(self) -> torch.device:
        """Where the sum is."""
        return self._home(self._params[0])

    def _home(self, p: Tensor) -> torch.device:
        return host.CPU if self.on_host else p.device

    def _pieces(self) -> list[Tensor]:
        return [self._site.piece(p) for p in self._params]


def drift_beside(
    exchange: CommCoroutine[R], own: bytes, ctx: RoundContext
) -> CommCoroutine[tuple[R, list[Bytes]]]:
    """Runs an exchange; returns its result, and each worker's `Drift.frame` in rank order."""
    others = [(ctx.rank + hop) % ctx.N for hop in range(1, ctx.N)]
    most = max_update_bytes(ctx) + 4
    sends, recvs = tuple(Send(r, own, most) for r in others), tuple(Recv(r, most) for r in others)
    result, came = yield from frames_beside(exchange, sends, recvs)
    frames: dict[int, Bytes] = {ctx.rank: own, **dict(zip(others, came, strict=True))}
    for rank in others:
        _body(frames[rank], rank, ctx)  # A broken one must show before the round is applied.
    return result, [frames[rank] for rank in range(ctx.N)]


def _body(frame: Bytes, rank: int, ctx: RoundContext) -> memoryview:
    try:
        return unseal(frame, ctx.address(rank, DRIFT_PART), Kind.HELLO, Kind.UPDATE)[1]
    except FrameError as error:
        raise FrameError(f"{error}. Use the same optimizer and thinwire on all ranks") from error


def _averaged(averages: list[Tensor], latest: list[Tensor], rate: float) -> list[Tensor]:
    pairs = zip(averages or latest, latest, strict=True)
    return [average.to(new.device).lerp(new, rate) for average, new in pairs]
