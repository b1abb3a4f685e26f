"""Keeps and exchanges the shifts that correct one rank's gradients for non-IID data.

See algorithm/default_method/drift_correction.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.default_method.drift_correction import ByGradients, ByUpdates, corrected
from thinwire.algorithm.exchange.base import add, max_update_bytes
from thinwire.algorithm.exchange.beside import frames_beside
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.outcome import Outcome
from thinwire.algorithm.exchange.updates import Codec
from thinwire.algorithm.serialization.frame import DRIFT_PART, Address, Kind, seal, unseal
from thinwire.base import flat, host
from thinwire.base.host import Bytes
from thinwire.errors import FrameError
from thinwire.local_steps.worker.site import Named, Site, all_in_site, local
from thinwire.transport.ranks.base import CommCoroutine, Recv, Send

DRIFT = "drift"
"""The key of the drift correction's entry in a worker's state."""


@dataclass(frozen=True, eq=False)
class Known:
    """The state of the drift correction after a round.

    Args:
        count: the number of rounds since the correction began; 0 before that.
        shifts: the float32 gradient shift of each tensor, shaped like this rank's local tensor.
        norms: (2, tensors), the average norms of this rank's mean gradient and of the mean update;
            empty until `ByUpdates` has measured any.
    """

    count: int = 0
    shifts: list[Tensor] = field(default_factory=list)
    norms: list[Tensor] = field(default_factory=list)


class Drift:
    """The drift correction of one rank.

    Memory: 8 bytes per parameter once the correction has begun, and 8 more during a round.

    Args:
        named: the tensors that rounds update.
        site: this rank's site.
        on_host: whether to keep the state on the host, because the GPU lacks the memory.
    """

    def __init__(self, named: Named, site: Site, on_host: bool = False) -> None:
        self.on_host, self._stretch = on_host, 1.0
        self._params, self._site = [p for _, p in named], site
        self._known = self._coming = Known()
        self._sum: Tensor | None = None
        self._steps = 0

    def is_of(self, named: Named) -> bool:
        """Returns whether this object was created for exactly these tensors."""
        return [id(p) for _, p in named] == list(map(id, self._params))

    @property
    def has_begun(self) -> bool:
        """Whether local steps are corrected."""
        return bool(self._known.shifts)

    def begin(self) -> None:
        """Starts the correction with zero shifts, once the current round is applied."""
        zeros = [
            torch.zeros(local(p).shape, dtype=torch.float32, device=self._home(p))
            for p in self._params
        ]
        self._coming = Known(1, zeros)

    def set_stretch(self, stretch: float) -> None:
        """Sets the number of steps in the mean update, divided by that in this worker's update."""
        self._stretch = stretch

    def move(self, on_host: bool) -> None:
        """Moves the shifts and the gradient sum to the host, or to the parameters' devices."""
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
            if grad is not None:
                total.add_(self._site.piece(p, corrected(grad, shift, scale)).to(total.device))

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
        """Computes the next shifts from the updates of a round that has all-gathered them.

        Args:
            outcome: the round's result, with the received updates.
            lengths: the result of `gradient_lengths` when the round began.
            rates: the result of `rates_for`.
            steps: the round's number of local steps.
            at: this rank's address in its site.
        """
        if outcome.results[0].sent is None:
            return  # This worker's update does not count in this round.
        if not self.has_begun:
            self.begin()
        known, device = self._known if self.has_begun else self._coming, outcome.ctx.device
        rule = ByUpdates(len(outcome.results[0].updates), steps, rates)
        sent = outcome.ctx.zeros()
        mean = outcome.ctx.zeros()
        for tile in outcome.tiles():
            kernels.active(device).add_entries(sent[tile.low : tile.high], tile.sent, self._stretch)
            tile.mean(mean[tile.low : tile.high])
        shifts = [rule.kept * shift for shift in known.shifts]
        own = list(map(self._site.piece, self._params, shifts))
        norms = known.norms
        if lengths:
            latest = torch.stack([each.norm() for each in flat.pieces(mean, own)])
            norms = rule.averaged(norms, [torch.stack([*lengths]).to(device), latest])
            factors = rule.factors(norms, latest)
            differences = flat.pieces(sent.sub_(mean), own)
            for rows, move, factor in zip(own, differences, factors, strict=True):
                move.mul_(factor).nan_to_num_(0.0, 0.0, 0.0)
                rows.add_(move.to(rows.device))
        yield from self._site.broadcast_in_site(self._params, at, shifts)
        self._coming = Known(known.count + 1, shifts, norms=norms)

    def frame(self, ctx: RoundContext) -> bytes:
        """Returns this rank's frame with its mean gradient, and begins the next round's sum."""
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
            # Also restart if a rank lost its shift in a resume: the others no longer sum to zero.
            self.begin()
            return
        sent = {rank: body[4:] for rank, body in enumerate(bodies) if len(body) > 4}
        rule = ByGradients(ctx.N, ctx.rank)
        change = ctx.zeros()
        shifts = [rule.kept * shift for shift in known.shifts]
        for rank, body in sent.items():
            reader = ctx.reader(body, rank)
            add(change, reader, rank, ctx, rule.factor(rank))
            reader.end()
        own = list(map(self._site.piece, self._params, shifts))
        for rows, more in zip(own, flat.pieces(change, own), strict=True):
            rows.add_(more.to(rows.device))
        yield from self._site.broadcast_in_site(self._params, at, shifts)
        self._coming = Known(known.count + 1, shifts)

    def apply(self) -> None:
        """Activates the shifts from the last round, which may have overlapped local steps."""
        if self._coming.shifts and not self._known.shifts:
            self._sum, self._steps = None, 0
        self._known = self._coming

    def state_dict(self, kept: Callable[[Tensor], Tensor], place: Sequence[int]) -> dict[str, Any]:
        """Returns the correction's entry for a worker's state; empty if there is none to save."""
        both = list(dict.fromkeys((self._known, self._coming)))
        if self._sum is None and not any(known.count for known in both):
            return {}
        total = [] if self._sum is None else [kept(self._sum)]
        known = [dict(vars(each)) for each in both]  # Their tensors are never overwritten.
        return {DRIFT: {"place": list(place), "known": known, "sum": total, "steps": self._steps}}

    def load_state_dict(self, saved: Mapping[str, Any], place: Sequence[int]) -> None:
        """Restores the correction if this same rank saved it; otherwise the shifts start over."""
        own = saved.get(DRIFT, {})
        if own.get("place") != list(place):
            own = {"known": [{}], "sum": [], "steps": 0}
        names = [each.name for each in fields(Known)]  # A stored state may have more fields.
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
        """The device that holds the gradient sum."""
        return self._home(self._params[0])

    def _home(self, p: Tensor) -> torch.device:
        return host.CPU if self.on_host else p.device

    def _pieces(self) -> list[Tensor]:
        return [self._site.piece(p) for p in self._params]


def drift_beside[R](
    exchange: CommCoroutine[R], own: bytes, ctx: RoundContext
) -> CommCoroutine[tuple[R, list[Bytes]]]:
    """Runs an exchange; returns its result, and each worker's `Drift.frame` in rank order."""
    others = [(ctx.rank + hop) % ctx.N for hop in range(1, ctx.N)]
    most = max_update_bytes(ctx) + 4
    sends, recvs = tuple(Send(r, own, most) for r in others), tuple(Recv(r, most) for r in others)
    result, came = yield from frames_beside(exchange, sends, recvs)
    frames: dict[int, Bytes] = {ctx.rank: own, **dict(zip(others, came, strict=True))}
    for rank in others:
        _body(frames[rank], rank, ctx)  # A corrupt frame must fail before the round is applied.
    return result, [frames[rank] for rank in range(ctx.N)]


def _body(frame: Bytes, rank: int, ctx: RoundContext) -> memoryview:
    try:
        return unseal(frame, ctx.address(rank, DRIFT_PART), Kind.HELLO, Kind.UPDATE)[1]
    except FrameError as error:
        raise FrameError(f"{error}. Use the same optimizer and thinwire on all ranks") from error
