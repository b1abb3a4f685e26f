"""Synchronizes the running statistics of normalization layers alongside a round's exchange.

Each rank sends the layers that its local steps have changed. A layer's result is the mean over the
ranks that sent it.

Cost, for b bytes of statistics: up to 4 ranks send their statistics directly to each other,
(N - 1) b bytes per rank. These arrive with the exchange's first frames, so no extra step is needed.
In a larger group, the ranks first send each layer to its owner, which takes one extra step, and the
owners' means are sent with the exchange. That costs about 2 b bytes per rank. With more than 16
ranks, each of the 16 owners sends about N b / 16 bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import torch

from thinwire.algorithm.exchange.beside import frames_beside
from thinwire.algorithm.exchange.context import RoundContext
from thinwire.algorithm.exchange.failure import ABORT_BODY, decode_abort, encode_abort
from thinwire.algorithm.serialization.body import Reader
from thinwire.algorithm.serialization.frame import BUFFER_PART, HEADER, Kind, seal, unseal
from thinwire.algorithm.serialization.statistics import (
    Layers,
    max_statistics_bytes,
    pack_layers,
    unpack_layers,
)
from thinwire.base import host
from thinwire.base.host import Bytes
from thinwire.errors import FrameError
from thinwire.transport.ranks.base import CommCoroutine, Recv, Send, sendrecv

Rule = Callable[[Sequence[Layers]], Layers]
"""Combines the layers that the ranks have sent, given in rank order, into one result."""
DIRECT = 4
"""The largest group in which ranks send their statistics directly to each other."""
OWNERS = 16
"""The maximum number of ranks that own layers. Each owner exchanges two frames with every rank."""


def mean_of_layers(layers_by_rank: Sequence[Layers]) -> Layers:
    """Returns each layer's mean over the ranks that sent it; the mean of equal values is exact.

    Example:
        >>> mean_of_layers([{0: torch.ones(1)}, {}, {0: torch.zeros(1)}])
        {0: tensor([0.5000])}
    """
    means = {}
    for number, sent in _by_layer(layers_by_rank).items():
        total = sent[0].double()
        for values in sent[1:]:
            total += values
        means[number] = total.div_(len(sent)).float()
    return means


def median_of_layers(layers_by_rank: Sequence[Layers]) -> Layers:
    """Returns each layer's element-wise median over its senders, which no single rank controls."""
    medians = {}
    for number, sent in _by_layer(layers_by_rank).items():
        ordered = torch.stack(sent).double().sort(dim=0, stable=True).values
        medians[number] = ((ordered[(len(sent) - 1) // 2] + ordered[len(sent) // 2]) / 2).float()
    return medians


def statistics_rule(exchange: object) -> Rule:
    """Returns the median rule if the exchange bounds each worker's update, else the mean rule."""
    return mean_of_layers if getattr(exchange, "bound", None) is None else median_of_layers


def _by_layer(layers_by_rank: Sequence[Layers]) -> dict[int, list[torch.Tensor]]:
    numbers = sorted({number for layers in layers_by_rank for number in layers})
    return {
        number: [layers[number] for layers in layers_by_rank if number in layers]
        for number in numbers
    }


def agree_beside[R](
    exchange: CommCoroutine[R],
    local_layers: Layers,
    sizes: Sequence[int],
    rule: Rule,
    ctx: RoundContext,
) -> CommCoroutine[tuple[R, Layers]]:
    """Runs an exchange; returns its result, and the layers that the ranks agree on meanwhile.

    Args:
        exchange: the coroutine that all ranks run.
        local_layers: the layers that this rank sends.
        sizes: the number of elements in each layer of the model.
        rule: combines the ranks' layers into the result.
        ctx: the round's context.

    Raises:
        FrameError: a frame is broken.
    """
    ctx = replace(ctx, part=BUFFER_PART, device=host.CPU)
    max_bytes = max(max_statistics_bytes(sizes), HEADER + ABORT_BODY)
    peers = [(ctx.rank + hop) % ctx.N for hop in range(1, ctx.N)]
    frame: Bytes | None
    if ctx.N <= DIRECT:
        senders, frame = ctx.N, _sealed(local_layers, sizes, ctx)
    else:
        senders = min(ctx.N, OWNERS, len(sizes))
        frame = yield from _reduce_at_owners(local_layers, sizes, senders, rule, max_bytes, ctx)
    sends = () if frame is None else tuple(Send(peer, frame, max_bytes) for peer in peers)
    sources = [peer for peer in reversed(peers) if peer < senders]
    result, frames = yield from frames_beside(
        exchange, sends, tuple(Recv(r, max_bytes) for r in sources)
    )
    frames_by_rank = {**dict(zip(sources, frames, strict=True)), ctx.rank: frame or b""}
    layers_by_rank = [_unsealed(frames_by_rank[rank], rank, sizes, ctx) for rank in range(senders)]
    # Each layer has one owner, so the rule changes nothing in what owners have sent.
    return result, rule(layers_by_rank)


def _reduce_at_owners(
    local_layers: Layers,
    sizes: Sequence[int],
    owners: int,
    rule: Rule,
    max_bytes: int,
    ctx: RoundContext,
) -> CommCoroutine[Bytes | None]:
    """Sends each layer to its owner. Returns the frame of results on an owner, else None."""
    owned = [
        {n: values for n, values in local_layers.items() if n % owners == r} for r in range(owners)
    ]
    sends = tuple(Send(r, _sealed(layers, sizes, ctx), max_bytes) for r, layers in enumerate(owned))
    recvs = tuple(Recv(rank, max_bytes) for rank in range(ctx.N)) if ctx.rank < owners else ()
    frames = yield from sendrecv(sends, recvs)
    if not recvs:
        return None
    try:
        layers_by_rank = [_unsealed(frame, rank, sizes, ctx) for rank, frame in enumerate(frames)]
    except FrameError as error:
        # The other ranks wait for this owner, and all ranks must drop the round.
        return ctx.seal(Kind.REFUSAL, encode_abort(error))
    return _sealed(rule(layers_by_rank), sizes, ctx)


def _sealed(layers: Layers, sizes: Sequence[int], ctx: RoundContext) -> bytes:
    return seal(Kind.VECTOR, ctx.address(ctx.rank), pack_layers(layers, sizes))


def _unsealed(frame: Bytes, rank: int, sizes: Sequence[int], ctx: RoundContext) -> Layers:
    kind, body = unseal(frame, ctx.address(rank), Kind.VECTOR, Kind.REFUSAL)
    reader = Reader(body, f"statistics from rank {rank}, round {ctx.round}")
    if kind is Kind.REFUSAL:
        raise decode_abort(reader, ctx.round)
    return unpack_layers(reader, sizes)


def no_exchange() -> CommCoroutine[None]:
    """An exchange that sends nothing, for ranks that synchronize only their statistics."""
    yield from ()
