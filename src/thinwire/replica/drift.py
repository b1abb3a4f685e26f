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
workers. A process group takes it if it does not gather, or if steps stay long once a worker has
learned its own data, as those of Muon, Lion and LARS do.

Neither begins before the data are seen to differ: by algorithm/unlike.py, or for such steps by a
sample of the gradients.

Source: SCAFFOLD (arXiv 1910.06378). Differs: the shifts move by compressed differences, and fade.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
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
from thinwire.replica.writes import spread
from thinwire.transport.base import CommCoroutine, Recv, Send
from thinwire.wire.frame import DRIFT_PART, Address, Kind, seal, unseal
from thinwire.wire.reader import as_tensor

R = TypeVar("R")
DRIFT = "drift"
"""The key in a worker's state."""
KEPT, RATE = 0.97, 1.0
LASTS = 0.998
PLAIN_RATE = 0.14
HIDDEN_RATE = 0.04
"""The rates of the rule by updates, for four workers and `MOMENTUM` steps. A hidden matrix has the
larger outer step size, and so answers a shift more strongly."""
IF_ADAPTIVE = 1.5
"""The factor on both with an optimizer such as Adam. With SGD it costs loss."""
NORM_RATE = 0.01
"""The rate at which the average norms follow those of each round."""
MOMENTUM = 6
"""A shift needs about so many steps to show in an update, so shorter rounds get a lower rate."""
SAMPLE, TENSORS = 256, 16
"""A sample has so many entries, of at most so many tensors."""
LOOKS, EVERY = 4, 32
"""Samples are sent in the first `LOOKS` of `EVERY` rounds."""
LASTING = 0.3
"""A difference lasts if its signs correlate this much from round to round, twice in a row."""
ASKS = -1


@dataclass(frozen=True, eq=False)
class Known:
    """What the rounds so far have shown.

    Args:
        count: rounds since the shifts began; 0 before, and `ASKS` if this rank calls for them.
        shifts: float32, for each tensor as this rank holds it.
        signs: of this worker's sample minus the mean of all, in the last rounds.
        norms: (2, tensors), the average norms of this rank's mean gradient and of the mean update;
            empty before the rule by updates has measured any.
    """

    count: int = 0
    shifts: list[Tensor] = field(default_factory=list)
    signs: list[Tensor] = field(default_factory=list)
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
        if scale is not None and not self.has_begun:
            return
        grads = [
            None if p.grad is None or p.grad.is_sparse else local(p.grad) for p in self._params
        ]
        if self._sum is None:
            size = sum(t.numel() for t in self._pieces()) if self._known.shifts else SAMPLE
            self._sum = host.zeros(size, self._device)
        self._steps += 1
        if not self._known.shifts:
            chosen = grads[:: -(-len(grads) // TENSORS) | 1]  # Odd, or it might take only biases.
            for total, grad in zip(self._sum.tensor_split(len(chosen)), chosen, strict=True):
                if grad is not None and grad.numel():
                    total[: grad.numel()] += _sample(grad, len(total)).to(total.device)
            return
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
        hidden: Sequence[bool],
        steps: int,
        at: Address,
        is_adaptive: bool,
    ) -> CommCoroutine[None]:
        """Computes the next shifts by the updates of a round that has gathered them.

        Args:
            outcome: what the round has received.
            lengths: what `gradient_lengths` returned when it began.
            hidden: whether each tensor is a hidden matrix.
            steps: its local steps.
            at: this rank's address in its site.
            is_adaptive: whether the inner optimizer normalizes its steps.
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
            for rows, move, factor, is_hidden in zip(
                own, differences, factors, hidden, strict=True
            ):
                rate = share * (HIDDEN_RATE if is_hidden else PLAIN_RATE)
                if is_adaptive:
                    rate *= IF_ADAPTIVE
                rows.add_(move.mul_(rate * factor).nan_to_num_(0.0, 0.0, 0.0).to(rows.device))
        yield from self._site.broadcast_in_site(self._params, at, shifts)
        self._coming = Known(known.count + 1, shifts, norms=norms)

    def frame(self, ctx: RoundContext, asks: bool = False) -> bytes:
        """Returns what this rank sends with a round, and begins the next round's sum.

        With `asks`, the data are known to differ, so shifts begin if this rank has none.
        """
        total, steps, self._sum, self._steps = self._sum, self._steps, None, 0
        kind, body = Kind.HELLO, list[Bytes]()
        if total is not None:
            mean = total.div_(steps).nan_to_num_(0.0, 0.0, 0.0)
            if self._known.shifts:
                made = Codec(ctx, 1).encode(Pending(mean.to(ctx.device)))
                kind, body = (kind, body) if isinstance(made, int) else (Kind.UPDATE, made[0])
            elif ctx.turn % EVERY < LOOKS:
                body = [host.bytes_of(host.to_cpu(mean).to(torch.bfloat16).view(torch.uint8))]
        count = (self._known.count or ASKS * asks).to_bytes(4, "little", signed=True)
        return seal(kind, ctx.address(ctx.rank, DRIFT_PART), count, *body)

    def take(self, frames: Sequence[Bytes], ctx: RoundContext, at: Address) -> CommCoroutine[bool]:
        """Computes the next shifts from the frames of all workers; returns whether they begin."""
        bodies = [_body(frame, rank, ctx) for rank, frame in enumerate(frames)]
        counts = {int.from_bytes(body[:4], "little", signed=True) for body in bodies}
        infos = yield from all_in_site({"counts": sorted(counts)}, self._site, at)
        counts, known = {count for info in infos for count in info["counts"]}, self._known
        sent = {rank: body[4:] for rank, body in enumerate(bodies) if len(body) > 4}
        if counts == {0}:
            self._coming = _compared(known.signs, sent, ctx.rank)
            return False
        if len(counts) > 1 or ASKS in counts:
            # Also if some rank has lost its shift in a resume: the others no longer sum to zero.
            self.begin()
            return ASKS in counts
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
        return False

    def apply(self) -> None:
        """Lets local steps use what a round has computed, which may have run beside them."""
        if self._coming.shifts and not self._known.shifts:
            self._sum, self._steps = None, 0
        self._known = self._coming

    def state_dict(self, kept: Callable[[Tensor], Tensor], place: Sequence[int]) -> dict[str, Any]:
        """Returns the entry of a worker's state, if there is anything to keep."""
        both = list(dict.fromkeys((self._known, self._coming)))
        if self._sum is None and not any(known.count or known.signs for known in both):
            return {}
        total = [] if self._sum is None else [kept(self._sum)]
        known = [dict(vars(each)) for each in both]  # Their tensors are never overwritten.
        return {DRIFT: {"place": list(place), "known": known, "sum": total, "steps": self._steps}}

    def load_state_dict(self, saved: Mapping[str, Any], place: Sequence[int]) -> None:
        """Takes what this very rank has saved; else the workers compare their gradients anew."""
        own = saved.get(DRIFT, {})
        if own.get("place") != list(place):
            own = {"known": [{}], "sum": [], "steps": 0}
        both = [self._at_home(Known(**each)) for each in own["known"]]
        self._known, self._coming, self._steps = both[0], both[-1], own["steps"]
        self._sum = own["sum"][0].to(self._device, copy=True) if own["sum"] else None

    def _at_home(self, known: Known) -> Known:
        pairs = zip(known.shifts, self._params, strict=False)
        shifts = [shift.to(self._home(p)) for shift, p in pairs]
        return replace(known, shifts=shifts, signs=list(map(host.to_cpu, known.signs)))

    @property
    def _device(self) -> torch.device:
        """Where the sum is. That of a sample stays on the card, so that no step waits."""
        return self._home(self._params[0]) if self._known.shifts else self._params[0].device

    def _home(self, p: Tensor) -> torch.device:
        return host.CPU if self.on_host else p.device

    def _pieces(self) -> list[Tensor]:
        return [self._site.piece(p) for p in self._params]


def drift_beside(
    exchange: CommCoroutine[R], own: bytes, ctx: RoundContext
) -> CommCoroutine[tuple[R, list[Bytes]]]:
    """Runs an exchange; returns its result, and each worker's `Drift.frame` in rank order."""
    others = [(ctx.rank + hop) % ctx.N for hop in range(1, ctx.N)]
    most = max_update_bytes(ctx) + 2 * SAMPLE + 4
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


def _sample(grad: Tensor, entries: int) -> Tensor:
    return spread(grad, entries) if grad.numel() > entries else grad.flatten()


def _compared(signs: list[Tensor], sent: Mapping[int, memoryview], rank: int) -> Known:
    """Returns what is known after a round in which workers have sent these samples."""
    if rank not in sent:
        return Known()
    samples = {r: as_tensor(body).clone().view(torch.bfloat16).float() for r, body in sent.items()}
    signs = [*signs[-2:], (samples[rank] - torch.stack([*samples.values()]).mean(0)).sign()]
    pairs = [signs[1] * other for other in signs[::2]] if len(signs) == 3 else []
    # Among few entries, many signs agree by chance.
    lasts = [
        both.sum() > max(LASTING * (n := float(both.abs().sum())), 3 * n**0.5) for both in pairs
    ]
    return Known(ASKS) if lasts and all(lasts) else Known(signs=signs)
