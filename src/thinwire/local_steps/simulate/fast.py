"""A compiled `VirtualTime`, for frames without content over links without jitter or loss.

Events have the same order and the same times as there, to the last bit; a test compares them. The
heap is a tournament tree over each worker's next resumption and the next frame of its uplink.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import product
from typing import Any

import numpy as np
import numpy.typing as npt

from thinwire.algorithm.compress import Compressor
from thinwire.algorithm.exchange import Exchange
from thinwire.algorithm.exchange.neighbours import OverGraph, Stepping
from thinwire.algorithm.exchange.traffic import Sizes, Traffic, TrafficContext
from thinwire.base.link import MESSAGE, PACKET, SEGMENT, Link
from thinwire.base.schedules import HSchedule
from thinwire.kernels.cpu.support import kernel
from thinwire.local_steps.simulate.site import traffic_of
from thinwire.local_steps.simulate.virtual_time import Compute, Outcome
from thinwire.transport.ranks.base import AllReduceOp, CommOp, SiteOp

Ints = npt.NDArray[np.int64]

Array = npt.NDArray[Any]
WINDOW = 4
"""Rounds by which a worker may be ahead of one that receives from it."""
EVENTS = 4_000_000
"""After so many events the caller learns how far the run is, and Ctrl-C takes effect."""
GOES_ON, OVER, TOO_FAR_AHEAD = range(3)
COMPUTES, CODES, TALKS, DONE = range(4)


def run_compiled(
    exchange: Exchange,
    sizes: Sizes,
    links: Sequence[Link],
    H: HSchedule,
    rounds: int,
    compute: Compute,
    on_rounds: Callable[[int], None],
    shards: int = 1,
    far: bool = False,
) -> Outcome | None:
    """Runs a `sized_worker` on each rank; returns None if only `VirtualTime` can run them.

    Args:
        exchange: the workers'.
        sizes: of the frames.
        links: one of each worker.
        H: local steps of a round.
        rounds: how many to run.
        compute: how long a step takes, and the seed of the run.
        on_rounds: called now and then with the number of rounds that all workers have finished.
        shards: ranks of a worker, whose frames leave together.
        far: whether frames take the few hops that they do on a long line.
    """
    N = len(links)
    if any(link.jitter or link.loss or link.drop for link in links):
        return None
    # A downlink thins out by a rule of its own. `Sharded`'s way back follows from the updates'.
    operators = [sizes.compressor, getattr(exchange, "downlink", None)]
    thinning = [C for C in operators if isinstance(C, Compressor) and C.thins]
    names = [
        (_frames_key(exchange, N, round), *(C.in_round(round) for C in thinning))
        for round in range(rounds)
    ]
    firsts = {name: round for round, name in reversed(list(enumerate(names)))}
    scripts: list[Script] = []
    for round in firsts.values():
        script = script_of(exchange, sizes, N, round, compute.seed, shards, far)
        if script is None:
            return None
        scripts.append(script)
    which = np.array([list(firsts).index(name) for name in names], np.int64)
    busy = busy_seconds(H, rounds, compute, N)
    state = _State(scripts, links, N)
    sums = np.array(
        [
            max(link.all_reduce(int(n), N) for link in set(links)) if n >= 0 else -1.0
            for script in scripts
            for n in script.sums
        ]
    )
    decoding = np.concatenate([compute.decode * script.received for script in scripts])
    cores = np.zeros(compute.cores or 0)
    while True:
        code = _run(which, busy, compute.own, decoding, cores, sums, EVENTS, *state.arrays)
        on_rounds(int(state.round.min()))
        if code == TOO_FAR_AHEAD:
            return None
        if code == OVER:
            return Outcome(
                float(state.clock[0]),
                state.sent.tolist(),
                state.received.tolist(),
                state.busy.tolist(),
                int(state.count[0]),
            )


def busy_seconds(H: HSchedule, rounds: int, compute: Compute, N: int) -> Array:
    """Returns how long each worker computes in each round, (rounds, N)."""
    busy = np.empty((rounds, N))
    steps = [0] * N
    for round, rank in product(range(rounds), range(N)):
        n = compute.steps_of_round(H, round, rank, steps[rank])
        busy[round, rank] = compute.steps(rank, steps[rank], n)
        steps[rank] += n
    return busy


@dataclass(frozen=True, eq=False)
class Script:
    """All turns of all workers in one round; a turn is one communication step.

    Args:
        first: (N + 1,) each worker's first turn.
        sends: (T + 1,) each turn's first frame.
        to: (P,) the receiver of each frame.
        n: (P,) its bytes.
        slot: (P,) the receiver's turn that takes it.
        recvs: (T,) how many frames a turn receives from others.
        received: (T,) their bytes.
        sums: (T,) bytes that a turn sums over all ranks, -1 if it sums none.
    """

    first: Ints
    sends: Ints
    to: Ints
    n: Ints
    slot: Ints
    recvs: Ints
    received: Ints
    sums: Ints


def _frames_key(exchange: Exchange, N: int, round: int) -> Hashable:
    """Returns a key for the frames of a round; rounds with equal keys have the same traffic."""
    if exchange._is_dense(round):
        return "dense"
    measures = isinstance(exchange, Stepping) and exchange.gamma is None and round == 0
    if isinstance(exchange, OverGraph) and not exchange.topology.fixed:
        period = exchange.topology.period(N)
        return measures, round if period is None else round % period
    return measures


@lru_cache(maxsize=2)
def script_of(
    exchange: Exchange,
    sizes: Sizes,
    N: int,
    round: int,
    seed: int,
    shards: int = 1,
    far: bool = False,
) -> Script | None:
    """Returns all workers' traffic in that round; None if a frame is received after the round.

    Args:
        exchange: the workers'.
        sizes: of the frames.
        N: workers.
        round: which round.
        seed: the run's seed.
        shards: ranks of a worker.
        far: whether frames take the few hops that they do on a long line.
    """
    first, counts, sums = array("q", [0]), array("q"), array("q")
    senders, to, n = array("q"), array("q"), array("q")
    receivers, source, turn_of, taken = array("q"), array("q"), array("q"), array("q")
    for rank in range(N):
        turn = -1
        at = TrafficContext(rank, N, round, seed, sizes, far=far)
        for turn, ask in enumerate(asks_of(traffic_of(exchange, at, shards))):
            assert not isinstance(ask, SiteOp)
            sends, recvs = ((), ()) if isinstance(ask, AllReduceOp) else (ask.sends, ask.recvs)
            sums.append(ask.vector.nbytes if isinstance(ask, AllReduceOp) else -1)
            away = [post for post in sends if post.to != rank]
            senders.extend([rank] * len(away))
            to.extend([post.to for post in away])
            n.extend([len(post.frame) for post in away])
            counts.append(len(away))
            sources = [take.source for take in recvs if take.source != rank]
            receivers.extend([rank] * len(sources))
            source.extend(sources)
            turn_of.extend([turn] * len(sources))
            taken.append(len(sources))
        first.append(first[-1] + turn + 1)
    # A worker receives the frames of another in the order in which they were sent.
    sent, received = np.lexsort((senders, to)), np.lexsort((source, receivers))
    for ours, theirs in ((senders, source), (to, receivers)):
        if not np.array_equal(_ints(ours)[sent], _ints(theirs)[received]):
            return None
    slot = np.zeros(len(to), np.int64)
    slot[sent] = _ints(turn_of)[received]
    starts = np.concatenate([[0], np.cumsum(_ints(counts))])
    bytes_of = np.zeros(len(sums), np.int64)
    np.add.at(bytes_of, _ints(first)[_ints(to)] + slot, _ints(n))
    arrays = (_ints(to), _ints(n), slot, _ints(taken), bytes_of, _ints(sums))
    return Script(_ints(first), starts, *arrays)


def _ints(values: array[int]) -> Ints:
    return np.array(values, np.int64)


def asks_of(coroutine: Traffic) -> Iterator[CommOp]:
    """Yields the requests of a worker's traffic in a round, without running the other workers."""
    try:
        ask = next(coroutine)
        while True:
            yield ask
            # Coroutines of `traffic` do not look at what they receive.
            ask = coroutine.send([])
    except StopIteration:
        return


class _State:
    """All arrays of a run: the scripts end to end, and where each worker and frame is."""

    def __init__(self, scripts: list[Script], links: Sequence[Link], N: int) -> None:
        turns = np.cumsum([0, *(len(s.recvs) for s in scripts)])
        sends = np.cumsum([0, *(len(s.to) for s in scripts)])
        first = np.stack([s.first + t for s, t in zip(scripts, turns, strict=False)])
        self.first = first
        self.sends = np.concatenate(
            [s.sends[:-1] + p for s, p in zip(scripts, sends, strict=False)] + [sends[-1:]]
        )
        self.to, self.n, self.slot, self.recvs = (
            np.concatenate([getattr(s, name) for s in scripts])
            for name in ("to", "n", "slot", "recvs")
        )
        # Frames of one turn share the uplink until the shortest of them is through.
        self.by_size = np.lexsort((self.n, np.repeat(np.arange(turns[-1]), np.diff(self.sends))))
        self.ends = np.zeros(sends[-1])
        # The most turns and posts that a worker has in one round, over all scripts.
        longest = np.diff(first, axis=1).max(0)
        sent = (self.sends[first[:, 1:]] - self.sends[first[:, :-1]]).max(0)
        self.desk = np.concatenate([[0], np.cumsum(longest)])
        self.queue = np.concatenate([[0], np.cumsum(2 * sent + 1)])
        self.got = np.zeros(self.desk[-1] * WINDOW, np.int64)
        self.ready = np.zeros(self.desk[-1] * WINDOW)
        flying = int(self.queue[-1])
        self.fly_first, self.fly_last = np.zeros(flying), np.zeros(flying)
        self.fly_post, self.fly_round = np.zeros(flying, np.int64), np.zeros(flying, np.int64)
        self.head, self.tail = np.zeros(N, np.int64), np.zeros(N, np.int64)
        self.up, self.down = np.zeros(N), np.zeros(N)
        self.phase, self.round = np.full(N, -1, np.int64), np.zeros(N, np.int64)
        self.turn, self.waits = np.zeros(N, np.int64), np.zeros(N, np.int64)
        rates = [(k.bandwidth, k.bandwidth if k.down is None else k.down) for k in links]
        bits = np.array([[np.inf if b is None else b for b in pair] for pair in rates])
        self.up_rate, self.down_rate = bits[:, 0].copy(), bits[:, 1].copy()
        self.latency = np.array([k.latency for k in links])
        self.sent, self.received = np.zeros(N, np.int64), np.zeros(N, np.int64)
        self.busy = np.zeros(N)
        leaves = 1 << max(1, (2 * N - 1).bit_length())
        self.times = np.full(leaves, np.inf)
        self.tree = np.zeros(2 * leaves, np.int64)
        self.tree[leaves:] = np.arange(leaves)
        for node in range(leaves - 1, 0, -1):
            self.tree[node] = self.tree[2 * node]
        self.clock, self.count, self.summing = (
            np.zeros(1),
            np.zeros(1, np.int64),
            np.zeros(1, np.int64),
        )

    @property
    def arrays(self) -> tuple[Array, ...]:
        return tuple(vars(self).values())


@kernel
def _set(times: Array, tree: Array, leaf: int, time: float) -> None:
    """Gives a leaf a new time and updates the tree up to the root; ties go to the lower leaf."""
    times[leaf] = time
    node = (leaf + len(times)) >> 1
    while node:
        a, b = tree[2 * node], tree[2 * node + 1]
        tree[node] = b if times[b] < times[a] else a
        node >>= 1


@kernel
def _line(n: int, rate: float) -> float:
    packets = (n + MESSAGE + SEGMENT - 1) // SEGMENT
    return 8 * (n + MESSAGE + PACKET * packets) / rate


@kernel
def _served(cores: Array, now: float, seconds: float) -> float:
    if not len(cores):
        return now + seconds
    core = np.argmin(cores)
    cores[core] = max(now, cores[core]) + seconds
    return float(cores[core])


@kernel
def _run(  # noqa: PLR0915
    which: Array, work: Array, own: float, decoding: Array, cores: Array, sums: Array, most: int,
    first: Array, sends: Array, to: Array, n: Array, slot: Array, recvs: Array, by_size: Array,
    ends: Array, desk: Array, queue: Array, got: Array, ready: Array, fly_first: Array,
    fly_last: Array, fly_post: Array, fly_round: Array, head: Array, tail: Array, up: Array,
    down: Array, phase: Array, round: Array, turn: Array, waits: Array, up_rate: Array,
    down_rate: Array, latency: Array, sent: Array, received: Array, busy: Array, times: Array,
    tree: Array, clock: Array, count: Array, summing: Array,
) -> int:  # fmt: skip
    N, rounds = len(phase), len(which)
    if phase[0] < 0:
        for rank in range(N):
            phase[rank] = COMPUTES
            busy[rank] += work[0, rank]
            _set(times, tree, 2 * rank, _served(cores, 0.0, work[0, rank]))
    for _ in range(most):
        event = tree[1]
        now = times[event]
        if now == np.inf:
            return OVER
        clock[0] = now
        rank = event >> 1
        if event & 1:
            # The first bit of this sender's next frame reaches the receiver's downlink.
            size = queue[rank + 1] - queue[rank]
            at = queue[rank] + head[rank] % size
            post, sent_in = fly_post[at], fly_round[at]
            there = fly_last[at]
            head[rank] += 1
            following = queue[rank] + head[rank] % size
            more = head[rank] < tail[rank]
            _set(times, tree, event, fly_first[following] if more else np.inf)
            receiver = to[post]
            if sent_in >= round[receiver] + WINDOW:
                return TOO_FAR_AHEAD
            took = _line(n[post], down_rate[receiver])
            down[receiver] = max(down[receiver], now) + took
            there = max(there, down[receiver])
            received[receiver] += n[post]
            box = (desk[receiver] + slot[post]) * WINDOW + sent_in % WINDOW
            got[box] += 1
            ready[box] = max(ready[box], there)
            waiting = waits[receiver] == 1 and turn[receiver] == slot[post]
            if waiting and round[receiver] == sent_in:
                g = first[which[sent_in], receiver] + turn[receiver]
                if got[box] == recvs[g]:
                    waits[receiver] = 0
                    _set(times, tree, 2 * receiver, ready[box])
            continue
        _set(times, tree, event, np.inf)
        script = which[round[rank]]
        turns = first[script, rank + 1] - first[script, rank]
        coding = 0.0
        if phase[rank] == COMPUTES:
            turn[rank] = 0
            coding = own if turns else 0.0
        elif phase[rank] == TALKS:
            box = (desk[rank] + turn[rank]) * WINDOW + round[rank] % WINDOW
            got[box], ready[box] = 0, 0.0
            coding = decoding[first[script, rank] + turn[rank]]
            turn[rank] += 1
        phase[rank] = TALKS
        if coding:
            phase[rank] = CODES
            busy[rank] += coding
            _set(times, tree, event, _served(cores, now, coding))
            continue
        if turn[rank] == turns:
            round[rank] += 1
            phase[rank] = DONE
            if round[rank] < rounds:
                phase[rank] = COMPUTES
                busy[rank] += work[round[rank], rank]
                _set(times, tree, event, _served(cores, now, work[round[rank], rank]))
            continue
        g = first[script, rank] + turn[rank]
        if sums[g] >= 0:
            summing[0] += 1
            if summing[0] == N:
                summing[0] = 0
                for each in range(N):
                    _set(times, tree, 2 * each, now + sums[g])
            continue
        size = queue[rank + 1] - queue[rank]
        began, passed, before, left = max(up[rank], now), 0.0, 0.0, sends[g + 1] - sends[g]
        for post in by_size[sends[g] : sends[g + 1]]:
            took = _line(n[post], up_rate[rank])
            passed += (took - before) * left
            before, left, ends[post] = took, left - 1, began + passed
        if sends[g] < sends[g + 1]:
            up[rank] = began + passed
        for post in range(sends[g], sends[g + 1]):
            if tail[rank] - head[rank] == size:
                return TOO_FAR_AHEAD
            at = queue[rank] + tail[rank] % size
            fly_first[at] = began + latency[rank]
            fly_last[at] = ends[post] + latency[rank]
            fly_post[at], fly_round[at] = post, round[rank]
            if head[rank] == tail[rank]:
                _set(times, tree, 2 * rank + 1, fly_first[at])
            tail[rank] += 1
            sent[rank] += n[post]
            count[0] += 1
        box = (desk[rank] + turn[rank]) * WINDOW + round[rank] % WINDOW
        ready[box] = max(ready[box], now)
        if got[box] == recvs[g]:
            _set(times, tree, event, ready[box])
        else:
            waits[rank] = 1
    return GOES_ON
