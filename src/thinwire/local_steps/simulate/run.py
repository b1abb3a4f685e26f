"""Simulates N workers in virtual time, with real training or with frame sizes alone."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, cast

from thinwire.algorithm.exchange import Exchange
from thinwire.algorithm.exchange.traffic import Sizes, TrafficContext
from thinwire.algorithm.fragments import split_into_fragments, steps_to
from thinwire.algorithm.serialization.body import decoded_once
from thinwire.algorithm.stats import Stats
from thinwire.base.flat import Spans
from thinwire.base.link import Link
from thinwire.base.schedules import H_at, HSchedule, Timed
from thinwire.errors import ConfigError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.simulate import LockStep
from thinwire.local_steps.simulate.fast import run_compiled
from thinwire.local_steps.simulate.site import SiteProgram, traffic_of
from thinwire.local_steps.simulate.virtual_time import (
    Busy,
    Compute,
    Cores,
    Outcome,
    Program,
    Timeline,
    VirtualTime,
)
from thinwire.transport.ranks.base import CommCoroutine, CommOp, CommResult, CommStep
from thinwire.transport.ranks.work import Await, Begin, Work

MOST_FRAMES = 5_000_000
"""The maximum number of frames in one round; each takes about 100 bytes of memory."""
AllDid = Callable[[int], None]
"""Called with the number of rounds that all workers have finished."""

OnRound = Callable[[int, int], None]
"""Called when a worker has finished a round, with its rank and the round's number."""


@dataclass(frozen=True)
class Method:
    """The communication pattern of a simulated run: its exchange, frame sizes and schedule.

    Args:
        exchange: the workers' exchange.
        sizes: the frame sizes; per rank, if several ranks hold a replica together.
        H: the number of local steps per round.
        shards: the number of ranks that hold a replica together; their frames are sent as one.
        late: the number of local steps that overlap a round; see `LocalSGD`.
        fragments: the number of model parts, which are exchanged in turn.
        far: whether frames take routes with few hops, as they do on a high-latency link.
    """

    exchange: Exchange
    sizes: Sizes
    H: HSchedule
    shards: int = 1
    late: int = 0
    fragments: int = 1
    far: bool = False

    def of_round(self, round: int) -> Sizes:
        """Returns the frame sizes of a round, for the fragment that it exchanges."""
        F, model = self.fragments, self.sizes.model
        if F == 1:
            return self.sizes
        if isinstance(model, int):
            part: Spans | int = model * (round % F + 1) // F - model * (round % F) // F
        else:
            part = split_into_fragments(model, model.sizes, F)[round % F].spans
        return Sizes(self.sizes.compressor, part)


def run_sizes(
    method: Method,
    links: Sequence[Link],
    rounds: int,
    compute: Compute,
    on_rounds: AllDid = lambda _: None,
    timeline: Timeline | None = None,
) -> Outcome:
    """Runs N workers whose frames have a size and no content; no tensor is allocated.

    Args:
        method: the communication pattern.
        links: one link per worker.
        rounds: the number of rounds to run.
        compute: the step times, and the seed of the run.
        on_rounds: called now and then with the number of rounds that all workers have finished.
        timeline: records each worker's activity, which slows the simulation down.

    Raises:
        ConfigError: the method's traffic depends on more than sizes, or has too many frames.

    Example:
        >>> from thinwire import QSGD, Gossip
        >>> eight = QSGD(bits=8, norm="max", scale="none", bucket=1024, coding="fixed")
        >>> method = Method(Gossip(), Sizes(eight, 7850), H=1)
        >>> outcome = run_sizes(method, [Link(1e8, 0.02)] * 8, 3, Compute(0.01))
        >>> round(outcome.now, 3), outcome.sent[0] // 3
        (0.094, 15816)
    """
    check_frames(method, len(links), compute.seed)
    what, S, far = (method.exchange, method.sizes), method.shards, method.far
    overlapped = method.late or method.fragments > 1
    if timeline is None and not overlapped:
        fast = run_compiled(*what, links, method.H, rounds, compute, on_rounds, S, far)
        if fast is not None:
            return replace(fast, frames=S * fast.frames)
    N, did = len(links), _All(len(links), on_rounds)
    if overlapped:
        programs = [late_sized_worker(method, (rank, N), rounds, compute, did) for rank in range(N)]
    else:
        programs = [
            sized_worker(*what, (rank, N), method.H, rounds, compute, did, S, far)
            for rank in range(N)
        ]
    cores = Cores(compute.cores)
    outcome = _ended(VirtualTime(programs, links, None, compute.seed, timeline, cores))
    return replace(outcome, frames=S * outcome.frames, lost=S * outcome.lost)


def run_training(
    workers: Sequence[LocalSGD],
    closures: Sequence[Callable[[int], Any]],
    links: Sequence[Link],
    rounds: int,
    compute: Compute,
    on_round: Callable[[int, int, float], None] = lambda *_: None,
    timeline: Timeline | None = None,
) -> Outcome:
    """Trains real workers with real frames, each decoded once however many receive it.

    Args:
        workers: one optimizer per `Seat`, in the order that `LockStep` expects.
        closures: one per worker. It takes a step's number, and computes that step's gradients.
        links: one link per worker, or per site if several ranks hold a replica together.
        rounds: the number of rounds that each worker runs.
        compute: the step times.
        on_round: called after each round of a worker with its rank, the round and virtual seconds.
        timeline: records each worker's activity.

    Raises:
        ConfigError: the workers have different settings, need a hub, or send too much.
    """
    if workers[0].exchange.sync_mode == "asynchronous":
        raise ConfigError(
            f"{workers[0].exchange!r} replies to each worker separately, without rounds; simulate "
            "one of the other exchanges, or run `make demo-hub` in a clone of thinwire"
        )
    one, S = workers[0], workers[0].worker.site.size
    if S > 1 and one.worker.settings.state_in_parts:
        raise ConfigError(
            "workers of several ranks with late= or fragments= can be simulated only by the "
            "sizes of their frames: give --params"
        )
    method = Method(one.exchange, Sizes(one.compressor, one.worker.spans), one.H, S)
    check_frames(method, len(workers) // S, compute.seed, each=S)
    LockStep(workers)
    clock: list[VirtualTime[None]] = []

    def did(rank: int, number: int) -> None:
        on_round(rank, number, clock[0].now)

    programs = [
        trains(w, f, rounds, compute, did if w.worker.site.rank == S - 1 else _nobody)
        for w, f in zip(workers, closures, strict=True)
    ]
    observers: list[Stats] | None = [worker.stats for worker in workers]
    if S > 1:
        at = range(0, len(workers), S)
        together = [(programs[n : n + S], [w.stats for w in workers[n : n + S]]) for n in at]
        programs = [SiteProgram(*one, site).program() for site, one in enumerate(together)]
        observers = None
    cores = Cores(compute.cores)
    clock.append(VirtualTime(programs, links, observers, compute.seed, timeline, cores))
    with decoded_once():
        return _ended(clock[0])


def _ended(clock: VirtualTime[None]) -> Outcome:
    clock.run()
    return Outcome(clock.now, clock.sent, clock.received, clock.busy, clock.frames, clock.lost)


def _nobody(rank: int, number: int) -> None:
    """Ignores a round that another rank of the site reports."""


def check_frames(method: Method, N: int, seed: int, each: int = 1) -> None:
    """Raises an error if a method cannot be simulated or would send too many frames in a round.

    Args:
        method: the communication pattern.
        N: the number of workers.
        seed: the run's seed.
        each: the number of real frames per frame of the method.

    Raises:
        ConfigError: the frame limit is exceeded, or the settings are incompatible.
    """
    if isinstance(method.H, Timed) and (method.late or method.fragments > 1 or method.shards > 1):
        raise ConfigError(
            f"H={method.H!r} can be simulated for workers of one rank that wait for their rounds: "
            "leave out late, fragments and shards, or give a number for H"
        )
    if too_many_frames(method, N, seed, each):
        raise ConfigError(
            f"{N} workers with {method.exchange!r} would send more than {MOST_FRAMES:,} frames in "
            "each round, which is too many for one process; take fewer workers, gossip on a "
            "sparse graph, or a master (--exchange server)"
        )


def too_many_frames(method: Method, N: int, seed: int, each: int = 1) -> bool:
    """Returns whether a round has more frames than one process can simulate."""
    if type(method.exchange).traffic is Exchange.traffic:
        return False  # It sends one or two frames per worker, or is rejected elsewhere.
    # The last rank is representative, since by default it is not the master.
    coroutine = method.exchange.traffic(TrafficContext(N - 1, N, 0, seed, method.sizes))
    sent = 0
    with suppress(StopIteration):
        ask = next(coroutine)
        while sent * N * each <= MOST_FRAMES:
            sent += len(getattr(ask, "sends", ()))
            ask = coroutine.send([])
    coroutine.close()
    return sent * N * each > MOST_FRAMES


class _All:
    """Counts the rounds that all workers have done."""

    def __init__(self, N: int, on_round: AllDid) -> None:
        self._left: dict[int, int] = {}
        self._N, self._on_round = N, on_round

    def __call__(self, rank: int, round: int) -> None:
        left = self._left.get(round, self._N) - 1
        self._left[round] = left
        if not left:
            del self._left[round]
            self._on_round(round + 1)


def trains(
    worker: LocalSGD,
    closure: Callable[[int], Any],
    rounds: int,
    compute: Compute,
    on_round: OnRound,
) -> Program[None]:
    """The program of a worker that takes real local steps and sends real frames, in virtual time.

    Args:
        worker: an optimizer on a `Seat`.
        closure: takes a step's number, and computes that step's gradients.
        rounds: the number of rounds to run. If each worker sends on its own schedule, the run
            lasts this many times the longest gap.
        compute: the step times.
        on_round: called after each round.
    """
    rank, step, took = worker.worker.place[0], 0, 0
    # All must take the same number of steps if a master computes from it which workers send when.
    steps = rounds * H_at(worker.H, 0) if worker.exchange.sync_mode == "scheduled" else None
    overlapped = worker.worker.settings.state_in_parts
    passed = 0.0
    worker.runner.use_clock(lambda: passed)
    while worker.round < rounds if steps is None else step < steps:
        if step == took:
            # One span per round, as in `sized_worker`, so a shared core is held between steps.
            one = overlapped or steps is not None
            n = 1 if one else compute.steps_of_round(worker.H, worker.round, rank, step)
            took = step + n
            yield Busy(compute.steps(rank, step, n))
        closure(step)
        passed += compute.seconds(rank, step)
        step, before = step + 1, worker.round
        if overlapped:
            yield from trains_beside(worker, rank, compute)
        else:
            yield from _coded(worker.steps(), rank, compute)
        worker.zero_grad()
        if worker.round > before:
            on_round(rank, before)


def sized_worker(
    exchange: Exchange,
    sizes: Sizes,
    seat: tuple[int, int],
    H: HSchedule,
    rounds: int,
    compute: Compute,
    on_round: OnRound,
    shards: int = 1,
    far: bool = False,
) -> Program[None]:
    """The program of a worker without tensors: like `trains`, but its frames have only a size.

    Args:
        exchange: the worker's exchange.
        sizes: the frame sizes.
        seat: this worker's rank, and the number of workers.
        H: the number of local steps per round.
        rounds: the number of rounds to run.
        compute: the step times, and the seed of the run.
        on_round: called after each round.
        shards: as in `Method`.
        far: as in `Method`.
    """
    rank, N = seat
    step = 0
    for round in range(rounds):
        steps = compute.steps_of_round(H, round, rank, step)
        yield Busy(compute.steps(rank, step, steps))
        step += steps
        at = TrafficContext(rank, N, round, compute.seed, sizes, far=far)
        coroutine = traffic_of(exchange, at, shards)
        yield from _coded(coroutine, rank, compute)
        on_round(rank, round)


def late_sized_worker(
    method: Method, seat: tuple[int, int], rounds: int, compute: Compute, on_round: OnRound
) -> Program[None]:
    """Like `sized_worker`, for rounds that overlap local steps or exchange fragments.

    Args:
        method: the communication pattern.
        seat: this worker's rank, and the number of workers.
        rounds: the number of rounds to run.
        compute: the step times, and the seed of the run.
        on_round: called after each round.
    """
    (rank, N), F = seat, method.fragments
    step = local = begun = applied = 0
    on_way: deque[tuple[int, int, Work[None]]] = deque()
    while applied < rounds:
        yield Busy(compute.seconds(rank, step))
        step, local = step + 1, local + 1
        while on_way and on_way[0][1] <= step:
            round, _, work = on_way.popleft()
            yield Await(work)
            work.wait()
            applied += 1
            on_round(rank, round)
        while local >= steps_to(begun, H_at(method.H, begun // F), F):
            at = TrafficContext(rank, N, begun, compute.seed, method.of_round(begun), F, method.far)
            coded = _coded(traffic_of(method.exchange, at, method.shards), rank, compute)
            round, begun, local = begun, begun + 1, 0
            if method.late:
                work = Work(cast(CommCoroutine[None], coded))
                yield Begin(work)
                on_way.append((round, step + method.late, work))
            else:
                yield from coded
                applied += 1
                on_round(rank, round)


def trains_beside(worker: LocalSGD, rank: int, compute: Compute) -> Program[None]:
    """Runs one step of a worker with late or fragmented rounds, adding the compression time."""
    coroutine, answer, own = worker.steps_beside(), None, compute.own
    try:
        while True:
            op = coroutine.send(answer)
            if isinstance(op, Begin):
                coded = _coded(op.work.coroutine, rank, compute)
                op.work.coroutine = cast(CommCoroutine[Any], coded)
            if isinstance(op, (Begin, Await)):
                answer = yield op
                continue
            if own:
                yield Busy(own)
                own = 0.0
            answer = yield op
            if decoding := _decoding(op, answer, rank, compute):
                yield Busy(decoding)
    except StopIteration:
        return
    finally:
        coroutine.close()


def _coded[R](
    coroutine: CommCoroutine[R], rank: int, compute: Compute
) -> Generator[CommOp | Busy, CommResult, R]:
    """Runs a coroutine, adding the time to compress its message and decode received frames."""
    try:
        ask = next(coroutine)
        if compute.own:
            yield Busy(compute.own)
        while True:
            answer = yield ask
            if decoding := _decoding(ask, answer, rank, compute):
                yield Busy(decoding)
            ask = coroutine.send(answer)
    except StopIteration as stop:
        result: R = stop.value
        return result
    finally:
        coroutine.close()


def _decoding(ask: CommOp, answer: Any, rank: int, compute: Compute) -> float:
    """Returns the seconds that decoding an answer takes."""
    if not compute.decode or not isinstance(ask, CommStep):
        return 0.0
    received = zip(ask.recvs, answer, strict=True)
    return compute.decode * sum(len(frame) for take, frame in received if take.source != rank)
