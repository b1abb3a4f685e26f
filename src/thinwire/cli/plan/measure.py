"""Measures a job's link, step time and compression time for `thinwire plan`."""

from __future__ import annotations

import importlib
import os
import statistics
import struct
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist

from thinwire import kernels
from thinwire.algorithm.exchange import RoundContext
from thinwire.algorithm.exchange.traffic import Sizes, normal
from thinwire.algorithm.exchange.updates import Codec
from thinwire.algorithm.presets import Preset
from thinwire.algorithm.serialization.body import Reader, pack
from thinwire.algorithm.serialization.frame import HEADER, Address, Kind, length, seal
from thinwire.base.flat import Spans
from thinwire.base.link import Link
from thinwire.base.rng import Key
from thinwire.errors import ConfigError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.simulate import LockStep
from thinwire.local_steps.simulate.plan import Coding, Job, Option, cost, options
from thinwire.local_steps.worker.membership import Seat
from thinwire.transport.ranks import CommStep, DistributedTransport, Recv, Send, Transport

ENTRIES = 1 << 20
"""The length of the vector on which the compression time is measured."""
FEWEST = 1 << 14
MOST_TALK = 1.0
"""The most seconds of communication per timed round; the vector shrinks to fit, to `FEWEST`."""
ROUNDS = 4
"""The number of rounds in a measurement. The first one loads the kernels."""


def measured_coding() -> dict[str, Coding]:
    """Measures the compression time of each method on this machine; see `coding_of`."""
    return {option.name: coding_of(option.settled) for option in options()}


def coding_of(preset: Preset) -> Coding:
    """Measures a method's compression time on this machine, with a vector of 2^20 elements.

    `own` covers a whole round of a single worker: reading the parameters, building and encoding the
    message, keeping the residual, and the outer step. `decode` covers decoding one message and
    adding it. Each time is the fastest of five, since other programs can only slow it down.

    Args:
        preset: the method.
    """
    model = torch.nn.Linear(ENTRIES // 1024, 1024, bias=False)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    cluster = LockStep([LocalSGD(model, inner, group=Seat(0, 1), **preset)])
    spans, C, key = Spans.of(ENTRIES), preset["compressor"], Key(0)
    u = normal(ENTRIES, key)
    body = pack(C.compress(u, key, spans), C)
    total, codec = torch.zeros(ENTRIES), Codec(RoundContext(0, 1, 0, key, C, spans, 0), 1)

    def sync() -> None:
        with torch.no_grad():
            model.weight.view(-1).add_(u, alpha=1e-3)
        cluster.sync()

    def decode() -> None:
        update = codec.read(Reader(body, "measured"), 0)
        kernels.active().add_entries(total, next(update.entries([0, ENTRIES])), 1.0)

    own, received = (min(took(action, 6)[1:]) / ENTRIES for action in (sync, decode))
    return Coding(own, received)


class Work:
    """Records the CPU time that a rank spends in each part of a round.

    Args:
        transport: the transport whose communication steps are timed from now on.

    Attributes:
        rounds: for each round, the CPU seconds up to the end of each communication step, then the
            seconds after the last step, then the seconds of the engine's own threads.
    """

    def __init__(self, transport: Any) -> None:
        self.rounds: list[list[float]] = []
        self._marks: list[float] = []
        answer = transport.sendrecv

        def step(asked: Any) -> Any:
            frames = answer(asked)
            self._marks.append(time.thread_time())
            return frames

        transport.sendrecv = step

    def note(self, sync: Callable[[], Any]) -> None:
        """Runs a round and records its CPU times."""
        self._marks, before = [time.thread_time()], time.process_time()
        sync()
        self._marks.append(time.thread_time())
        own = [b - a for a, b in pairwise(self._marks)]
        self.rounds.append([*own, time.process_time() - before - sum(own)])

    def medians(self) -> list[float]:
        """Returns each part's median time over the recorded rounds, skipping longer rounds."""
        # Some rounds have an extra communication step, in which the replicas are compared.
        usual = min(map(len, self.rounds))
        rounds = [own for own in self.rounds if len(own) == usual]
        return [statistics.median(step) for step in zip(*rounds, strict=True)]


def coding_in_job(option: Option, d: int, link: Link) -> Coding:
    """Measures a method's compression time in real rounds; all ranks get the same result.

    Args:
        option: the method.
        d: the parameter count of the planned model. The measurement uses at most 2^20 elements,
            and fewer over a slow link.
        link: the link between the ranks.
    """
    n, N, preset = min(d, ENTRIES), dist.get_world_size(), option.settled
    while n > FEWEST and cost(option, Job(n, 1.0, N, link)).talk > MOST_TALK:
        n //= 2
    weight = torch.nn.Parameter(normal(n, Key(0)))
    inner = torch.optim.SGD([weight], lr=0.1)
    optimizer = LocalSGD([("w", weight)], inner, **preset)
    work, delta = Work(optimizer.worker.members.transport), normal(n, Key(1))
    received = 0
    for _ in range(ROUNDS):
        with torch.no_grad():
            # Scale by rank, since the log warns about identical updates.
            weight.add_(delta, alpha=1e-3 * (1 + dist.get_rank()))
        before = optimizer.stats.totals()[2]
        work.note(optimizer.sync)
        received = optimizer.stats.totals()[2] - before
    work.rounds.pop(0)  # The first one loads kernels.
    return agreed_coding(work.medians(), received, Sizes(preset["compressor"], n))


def agreed_coding(medians: list[float], received: float, sizes: Sizes) -> Coding:
    """Combines the ranks' measurements into a compression time that is the same on all ranks.

    `own` is the slowest rank's time until the first communication step returns. The time after that
    grows with the bytes received. It is pooled over all ranks, since a master receives more than
    its workers.

    Args:
        medians: this rank's result of `Work.medians`.
        received: the bytes that this rank receives per round.
        sizes: the sizes of the frames.
    """
    own = torch.tensor([medians[0]], dtype=torch.float64)
    rest = torch.tensor([sum(medians[1:-1]), received], dtype=torch.float64)
    dist.all_reduce(own, dist.ReduceOp.MAX)
    dist.all_reduce(rest)
    seconds, received_by_all = rest.tolist()
    decode = seconds * sizes.whole / received_by_all if received_by_all else 0.0
    return Coding(float(own) / sizes.d, decode / sizes.d)


def took(action: Callable[[], Any], times: int) -> list[float]:
    """Runs an action `times` times in a row, and returns the seconds of each run."""
    seconds = []
    for _ in range(times):
        began = time.perf_counter()
        action()
        seconds.append(time.perf_counter() - began)
    return seconds


PINGS = 15
SMALL = 64
LONG = 0.5
"""The minimum seconds for the longest probe message, so that it reaches the link's rate."""
TRIPS = 5
"""The minimum duration of the longest probe message, in round trips.

TCP needs one more round trip for each message until its window fills the link."""
SHORTEST = 1 << 16
"""Half the size in bytes of the first probe message. Each further message doubles in size."""
MOST_BYTES = 64_000_000


def measured(
    d: int,
    asked: float,
    step: float | None,
    step_from: str | None,
    on_measured: Callable[[str], None] | None,
) -> Job | None:
    """Measures the link between this job's processes; returns the job on rank 0, elsewhere None.

    Args:
        d: the number of parameters.
        asked: the target utilisation.
        step: the seconds per local step, if known.
        step_from: a "package.module:function" that takes one local step, if it should be timed.
        on_measured: called with the name of each measured method; None skips timing compression.

    Raises:
        ConfigError: this process is not in a torchrun job of two or more processes, neither `step`
            nor `step_from` is given, or the step function cannot be run.
    """
    if "RANK" not in os.environ or int(os.environ["WORLD_SIZE"]) < 2:
        raise ConfigError(
            "--measure needs a job of two or more processes, one on each machine; write "
            "torchrun --nnodes 4 --nproc-per-node 1 ... -m thinwire.cli plan --measure ..."
        )
    if step is None and step_from is None:
        raise ConfigError(
            "a plan needs the step time: pass --step-time 0.8s, or --step-from module:function"
        )
    took = step if step_from is None else step_seconds(step_from)
    dist.init_process_group("gloo", timeout=timedelta(seconds=300))
    try:
        slowest = torch.tensor([took or 0.0], dtype=torch.float64)
        dist.all_reduce(slowest, dist.ReduceOp.MAX)
        link = measured_link()
        coding = {}
        if on_measured is not None:
            for option in options():
                coding[option.name] = coding_in_job(option, d, link)
                on_measured(option.name)
        if dist.get_rank():
            return None
        return Job(d, float(slowest), dist.get_world_size(), link, asked, coding=coding)
    finally:
        dist.barrier()
        dist.destroy_process_group()


def measured_link(wire: Transport | None = None) -> Link:
    """Measures the slowest link between rank 0 and another rank; all ranks get the same result.

    Pairs are measured one after another. The latency is half the median round-trip time of a small
    frame, including software overhead, which cannot be measured separately. The bandwidth comes
    from a long frame and includes headers. Each direction is measured separately, and the slower
    one is used. Links that do not involve rank 0 are not measured.

    Args:
        wire: a transport between two or more ranks; None for the default process group.
    """
    wire = DistributedTransport(None, HEADER, length) if wire is None else wire
    slowest = torch.zeros(2, dtype=torch.float64)
    for other in range(1, wire.size):
        dist.barrier()
        if wire.rank in (0, other):
            pair = _pair(wire, other if wire.rank == 0 else 0)
            slowest = slowest.maximum(torch.tensor(pair, dtype=torch.float64))
    dist.all_reduce(slowest, dist.ReduceOp.MAX)
    latency, per_bit = slowest.tolist()
    return Link(bandwidth=1 / per_bit, latency=latency)


def _pair(wire: Transport, peer: int) -> tuple[float, float]:
    """Returns the latency to a peer in seconds, and the seconds per bit in the slower direction."""
    trips = [_there_and_back(wire, peer, SMALL, SMALL) for _ in range(PINGS)]
    trip, per_bit = _same(wire, peer, statistics.median(trips)), 0.0
    for outwards in (True, False):
        n, took = SHORTEST, 0.0
        while took < max(LONG, TRIPS * trip) and n < MOST_BYTES:
            n *= 2
            there, back = (n, SMALL) if outwards else (SMALL, n)
            took = _same(wire, peer, _there_and_back(wire, peer, there, back) - trip)
        bits = 8 * (Link().wire_bytes(n) - Link().wire_bytes(SMALL))
        per_bit = max(per_bit, max(took, 1e-9) / bits)
    return trip / 2, per_bit


def _there_and_back(wire: Transport, peer: int, there: int, back: int) -> float:
    """Returns the seconds in which rank 0 sends some bytes to the peer and receives its answer.

    Args:
        wire: the transport between the two ranks.
        peer: the other rank of the pair.
        there: the size of rank 0's frame in bytes.
        back: the size of the answer in bytes.
    """
    leads = wire.rank == 0
    outgoing, incoming = (there, back) if leads else (back, there)
    frame, ready = (
        seal(Kind.UPDATE, Address(0, 0, wire.rank, 0), bytes(n - HEADER)) for n in (outgoing, SMALL)
    )
    # A peer that is still building a long frame would look like a slow link.
    wire.sendrecv(
        CommStep((), (Recv(peer, SMALL),)) if leads else CommStep((Send(peer, ready, SMALL),))
    )
    turns = CommStep((Send(peer, frame, outgoing),)), CommStep((), (Recv(peer, incoming),))
    began = time.perf_counter()
    for step in turns if leads else turns[::-1]:
        wire.sendrecv(step)
    wire.flush()
    return time.perf_counter() - began


def _same(wire: Transport, peer: int, took: float) -> float:
    """Returns rank 0's value of `took` on both ranks, so that they continue or stop together."""
    n = HEADER + 8
    if wire.rank == 0:
        frame = seal(Kind.NUMBER, Address(0, 0, 0, 0), struct.pack("<d", took))
        wire.sendrecv(CommStep((Send(peer, frame, n),)))
        wire.flush()
        return took
    (received,) = wire.sendrecv(CommStep((), (Recv(peer, n),)))
    (shown,) = struct.unpack("<d", received[HEADER:])
    return float(shown)


def step_seconds(source: str) -> float:
    """Returns the median seconds of five local steps, after two warm-up steps.

    Args:
        source: a "package.module:function" that takes one local step.

    Raises:
        ConfigError: there is no such function, or it raises.
    """
    step = load_step(source)
    try:
        return statistics.median(took(step, 7)[2:])
    except Exception as error:
        raise ConfigError(f"--step-from {source} failed: {_summary(error)}") from error


def load_step(source: str) -> Callable[[], Any]:
    """Returns the function that takes one local step.

    Raises:
        ConfigError: there is no such function, or its module cannot be imported.
    """
    module, colon, name = source.partition(":")
    if not colon:
        raise ConfigError(f"{source!r} names no function; write --step-from my_train:one_step")
    sys.path.insert(0, "")
    try:
        step: Callable[[], Any] = getattr(importlib.import_module(module), name)
    except Exception as error:
        # Importing the user's module may raise any exception.
        raise ConfigError(f"--step-from {source} cannot be imported: {_summary(error)}") from error
    finally:
        sys.path.remove("")
    if not callable(step):
        raise ConfigError(
            f"--step-from {source} names a value of type {type(step).__name__}; name a function "
            "that takes one local step"
        )
    return step


def _summary(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"
