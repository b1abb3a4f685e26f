"""Estimates the cost of each method over a given link.

seconds per round = H step + talk + tcp + code
talk   the round's frames in virtual time: bytes with headers at the link's rate, one latency per
       communication step, and `message` s of software overhead per frame
tcp    the delay from slow start, the send buffer and loss on a long link; see `simulate.tcp`
code   the compression time: `own` s per element before a round's first frame, `decode` s per
       element for each message when it arrives, and the time to orthogonalize an update
utilisation = H step / seconds per round

It also chooses H, `late` and `fragments` so that the default method's rounds overlap local steps.

seconds per round of a fragment = talk + tcp + code, as in a plan for 1/F of the model
late      the number of local steps in that time, plus 10%
H         at least 4 late, long enough for F rounds, and long enough to amortize orthogonalization,
          which never overlaps local steps
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import pairwise

from thinwire.algorithm.compress import QSGD, Compressor, Identity, TopK, TwoLevel
from thinwire.algorithm.default_method.update import BATCH
from thinwire.algorithm.exchange import (
    AllReduce,
    Auto,
    Exchange,
    Feedback,
    Gather,
    Ring,
    RoundContext,
    Server,
    Sharded,
)
from thinwire.algorithm.exchange.base import Streaming
from thinwire.algorithm.exchange.statistics import DIRECT, OWNERS
from thinwire.algorithm.exchange.traffic import TENSOR, Sizes, TrafficContext
from thinwire.algorithm.outer import Average, Evened
from thinwire.algorithm.pacing import LADDER
from thinwire.algorithm.presets import (
    Preset,
    choco_sgd,
    diloco,
    ef_sign_sgd,
    isoloco,
    qprsgd_gossip,
    qprsgd_ring,
    qsparse_local_sgd,
    topk_sgd,
    vanilla,
)
from thinwire.algorithm.serialization.update import PLACES_BYTES_PER_ELEMENT
from thinwire.base import host
from thinwire.base.arguments import whole
from thinwire.base.busiest import ddp_link, ring_bytes
from thinwire.base.flat import Spans
from thinwire.base.link import FAR, Link
from thinwire.base.rng import Key
from thinwire.errors import ConfigError
from thinwire.local_steps.simulate.run import Method, run_sizes
from thinwire.local_steps.simulate.tcp import busiest_connection, stall
from thinwire.local_steps.simulate.virtual_time import Compute
from thinwire.local_steps.worker.summary import expected_bytes

MOST_WORKERS = 1024
MOST_SHARDS = 4096
"""The maximum number of ranks per worker."""
USUAL_STEPS = 10_000
"""The default number of steps in a run."""
LEAST_ROUNDS = 10
"""With fewer rounds than this, the workers' models are averaged too seldom, and drift far apart."""
COSTLY = 16
"""An H above this value worsens the loss by a few percent on some tasks of the suite."""
MOST_H = 512
"""The largest H that was measured here, so no larger one is recommended."""
VECTORS_OF_A_ROUND = 5
"""The number of temporary vectors in a round: parameters, delta, u, direction and new anchor."""
SLICE = 1 / 3
"""The bytes per parameter for the temporaries of an in-place round; see `slice_bytes`."""
BUFFERS = 32 << 20
"""The measured bytes of an in-place round that do not grow with the model: float32 pieces of 2^20
elements, free memory that is kept for reuse, and the transport's windows."""
AS_TOKENS = 512
"""Orthogonalization takes about as long as a local step on this many tokens.

Both consist of matrix products. This is an estimate for a GPU; a CPU takes a shortcut and needs
less time (bench/results/kernels.md).
"""
COPIES = 6
"""The number of temporaries in orthogonalization, each the size of a batch of matrices."""

CIFAR = 'a ResNet on CIFAR-10, beside DDP; see the manual\'s page "The two papers"'
SUITE = "see the manual's page \"Thirteen tasks with DDP's own settings\""
DEFAULT = "isoloco, default"
"""The row of `isoloco`, the method of `thinwire run`."""
NOTHING = "not measured here"


@dataclass(frozen=True)
class Coding:
    """The time that compression and decompression take on one machine.

    Args:
        own: seconds per model element to compute a worker's own message and residual, and to take
            the outer step.
        decode: seconds per model element to decode another worker's message and add it.
    """

    own: float = 0.0
    decode: float = 0.0

    def on(self, compute: Compute, sizes: Sizes, shards: int = 1) -> Compute:
        """Returns `compute` with the compression times for a model of these sizes.

        Args:
            compute: the compute times without compression.
            sizes: the sizes of one rank's frames.
            shards: the number of ranks per worker, which compress their parts in parallel.
        """
        decode = self.decode * sizes.d / (shards * sizes.whole)
        return replace(compute, own=self.own * sizes.d, decode=decode)


@dataclass(frozen=True)
class Job:
    """A training job to plan: the model's size, the workers and their links.

    Args:
        params: the number of parameters, d.
        step: seconds per local step without communication, while all workers compute.
        workers: the number of workers, N.
        link: each worker's link; its packet loss slows TCP down.
        utilisation: the target fraction of the time that machines spend computing.
        message: seconds of software overhead that are added to each latency.
        coding: the compression times by method name, where they are known.
        cores: the core count of the machine that all workers share; None if each has its own.
        shards: the number of ranks per worker, which hold one replica together and share its link.
        steps: the number of local steps that each worker takes in the whole run.
        channels: the total channel count of all BatchNorm layers, whose statistics rounds share.
        tokens: the tokens in one local step of a worker; None ignores the orthogonalization time.

    Raises:
        ConfigError: a number is out of range.
    """

    params: int
    step: float
    workers: int
    link: Link
    utilisation: float = 0.9
    message: float = 0.0
    coding: Mapping[str, Coding] = field(default_factory=dict)
    cores: int | None = None
    shards: int = 1
    steps: int = USUAL_STEPS
    channels: int = 0
    tokens: int | None = None

    def __post_init__(self) -> None:
        check_shards(self.shards, self.params)
        whole(self, "steps", self.steps, 1, 1 << 40)
        whole(self, "channels", self.channels, 0, 1 << 40)
        if self.cores is not None and self.shards > 1:
            raise ConfigError(
                f"--cores says that all workers run on one machine, where {self.shards} ranks of "
                "a worker share no link; leave out --cores or --shards"
            )
        if not 2 <= self.workers <= MOST_WORKERS:
            raise ConfigError(
                f"a plan is for 2 to {MOST_WORKERS} workers, not {self.workers}; for more, "
                "`thinwire simulate` runs one method"
            )
        if self.cores is not None:
            whole(self, "cores", self.cores, 1, 1 << 16)
        if self.cores is not None and self.cores < self.workers and self.workers % self.cores:
            able = max(n for n in range(1, self.cores) if self.workers % n == 0)
            raise ConfigError(
                f"{self.workers} workers cannot share {self.cores} cores evenly, which a plan "
                f"assumes; write --cores {able}"
            )
        if not self.step > 0:
            raise ConfigError(f"a local step cannot take {self.step} s; write --step-time 0.8s")
        if not 0 < self.utilisation < 1:
            raise ConfigError(
                f"machines cannot be busy {self.utilisation:g} of the time; write 0.9"
            )

    @property
    def most_H(self) -> int:
        """The largest H that a plan may recommend."""
        return max(1, min(MOST_H, self.steps // LEAST_ROUNDS))

    def H_for(self, pause: float) -> int:
        """Returns the smallest H that reaches the target utilisation, given seconds per round."""
        asked = self.utilisation / (1 - self.utilisation)
        return max(1, math.ceil(asked * pause / self.step - 1e-9))

    @property
    def ddp_link(self) -> int:
        """Bytes on each of DDP's links in the whole run."""
        return ddp_link(self.params, self.workers, self.steps)

    @property
    def statistics(self) -> int:
        """Bytes that BatchNorm's means and variances add to the busiest link in a round."""
        N, b = self.workers, 2 * 4 * self.channels
        if N <= DIRECT:
            return (N - 1) * b
        # An owner sends its layers' means to all, and its own statistics of the other layers.
        owners = min(N, OWNERS)
        return (N - 1 + owners - 1) * b // owners

    @property
    def far(self) -> bool:
        """Whether the link's round trip is long enough that the transport treats it as far."""
        return 2 * self.link.latency >= FAR

    @property
    def links(self) -> list[Link]:
        """The workers' links for virtual time, without the loss, which `simulate.tcp` models."""
        return [replace(self.link, latency=self.link.latency + self.message, loss=0)] * self.workers

    @property
    def part(self) -> int:
        """The number of parameters that one rank holds."""
        return math.ceil(self.params / self.shards)


def check_shards(shards: int, params: int) -> None:
    """Raises a ConfigError unless `params` parameters can be sharded over `shards` ranks."""
    if not 1 <= shards <= min(MOST_SHARDS, params):
        raise ConfigError(
            f"{shards:,} ranks cannot hold {params:,} parameters together here; write --shards 8, "
            f"or another number up to {min(MOST_SHARDS, params):,}"
        )


@dataclass(frozen=True)
class Cost:
    """The bytes, time and memory that one method needs per round.

    Args:
        option: the method.
        sent: bytes that the busiest worker sends per round.
        received: bytes that the busiest worker receives per round.
        talk: seconds that communication adds to a round in the steady state.
        code: seconds that compression adds to a round.
        H: the method's own number of local steps per round.
        H_needed: the smallest H that reaches the job's utilisation, even if the method does not
            support it; see `possible`.
        kept: bytes that a rank keeps between rounds, in addition to the model.
        peak: additional bytes during the rank's densest round.
        exact: whether the sizes are exact rather than expected values.
        tcp: seconds that TCP adds to `talk`, since it cannot saturate a long link.
        evening: the part of `code` spent on orthogonalization, which never overlaps local steps.
    """

    option: Option
    sent: int
    received: int
    talk: float
    code: float
    H: int
    H_needed: int
    kept: int
    peak: int
    exact: bool
    tcp: float = 0.0
    evening: float = 0.0

    @property
    def wire(self) -> float:
        """Seconds that a round waits for the link."""
        return self.talk + self.tcp

    @property
    def pause(self) -> float:
        """Seconds of a round in which no local step runs."""
        return self.wire + self.code

    @property
    def possible(self) -> bool:
        """Whether the method supports the H that it needs; some take only one step per round."""
        return self.option.chooses_H or self.H_needed <= self.H

    def seconds(self, H: int, step: float) -> float:
        """Returns the duration in seconds of a round with H steps of `step` seconds each."""
        return H * step + self.pause

    def utilisation(self, H: int, step: float) -> float:
        """Returns the fraction of a round of H steps that machines spend computing."""
        return H * step / self.seconds(H, step)


def costs(job: Job) -> list[Cost]:
    """Returns the cost of each method for a job.

    Args:
        job: the training job.
    """
    return [cost(option, job) for option in options()]


def cost(option: Option, job: Job) -> Cost:
    """Returns the cost of one method for a job, from a few rounds in virtual time.

    Args:
        option: the method.
        job: the training job.

    Example:
        >>> ring = next(o for o in options() if o.name == "8-bit ring")
        >>> found = cost(ring, Job(1_100_000_000, 0.8, 16, Link(2e8, 0.04)))
        >>> round(found.talk, 1), found.H_needed
        (86.7, 977)
    """
    preset, N = option.preset, job.workers
    sizes = Sizes(option.settled["compressor"], job.part)
    H = preset["H"] if isinstance(preset["H"], int) else 1
    method = Method(preset["exchange"], sizes, H, job.shards, far=job.far)
    links = job.links
    silent = Compute(job.step * min(1.0, (job.cores or N) / N), cores=job.cores)
    seconds, sent, received = _settled(method, links, silent)
    talk, code = seconds - H * job.step, 0.0
    if isinstance(preset["exchange"], AllReduce):
        sent = received = [ring_bytes(4 * job.params, N)] * N
    if option.name in job.coding:
        coded = job.coding[option.name].on(silent, sizes, job.shards)
        # Workers that share cores drift, and a few rounds may happen to end a little sooner.
        code = max(0.0, _settled(method, links, coded)[0] - seconds)
    evens = isinstance(preset["outer"], Evened)
    evening = job.step * AS_TOKENS / job.tokens if evens and job.tokens else 0.0
    code += evening
    kept, peak = memory(preset, job.part, N, max(received) // job.shards)
    tcp = _tcp(method, job, talk, math.inf if option.chooses_H else job.step)
    if job.channels:
        talk += job.link.seconds(job.statistics) + job.link.latency * (N > DIRECT)
    out, back = (max(each) + job.statistics for each in (sent, received))
    needed = job.H_for(talk + tcp + code)
    return Cost(option, out, back, talk, code, H, needed, kept, peak, sizes.exact, tcp, evening)


def _tcp(method: Method, job: Job, talk: float, idle: float) -> float:
    """Returns the seconds that TCP adds to a round, estimated from a rank's busiest connection.

    Args:
        method: the exchange and its frame sizes.
        job: the training job, which specifies the links.
        talk: the round's duration in seconds, without TCP's delays.
        idle: seconds between two rounds.
    """
    N, most = job.workers, 0.0
    # Rank 0 may be a master, and the last one stands for all others.
    for rank in (0, N - 1):
        at = TrafficContext(rank, N, 1, 0, method.sizes, far=method.far)
        own, n = busiest_connection(method.exchange.traffic(at), at)
        if n:
            most = max(most, stall(n, n / (own * job.shards), job.link, idle))
            line = job.link.seconds(own * job.shards) + job.link.latency
    # TCP windows also grow while a round waits between its communication steps.
    return max(0.0, most - max(0.0, talk - line)) if most else 0.0


def relative_size(compressor: Compressor, exchange: Exchange, N: int, round: int) -> float:
    """Returns a round's bytes on the busiest link, relative to a steady-state round."""
    own = link_bytes(compressor.in_round(round), exchange, N)
    return own / link_bytes(compressor.settled, exchange, N)


@lru_cache(maxsize=1024)
def link_bytes(compressor: Compressor, exchange: Exchange, N: int) -> int:
    """Returns a round's bytes on the busiest link, valid only relative to other compressors."""
    # Only the ratio matters, so a small model and a few workers are representative.
    method = Method(exchange, Sizes(compressor, 1 << 17), 1)
    ended = run_sizes(method, [Link(1e9, 0.0)] * min(N, 8), 1, Compute(1.0))
    return max(*ended.sent, *ended.received)


def early_rounds(compressor: Compressor, exchange: Exchange, N: int, rounds: int) -> int:
    """Returns the extra cost of a run's first rounds, in units of steady-state rounds.

    With a sparsity warm-up, a plan shows the cost of a steady-state round. The first rounds of a
    run send more, which is a one-time cost.

    Args:
        compressor: the method's compressor.
        exchange: the method's exchange. Its replies need not shrink as fast as the updates.
        N: the number of workers.
        rounds: the number of rounds in the run.

    Example:
        >>> early_rounds(TopK(density=0.01), Gather(), 4, 1000)
        0
        >>> early_rounds(TopK(density=0.01, thinning=0.75), Gather(), 4, 10) < 400
        True
    """
    if not compressor.thins:
        return 0
    changes = compressor.changes
    short = [*(change for change in changes if change < rounds), min(rounds, changes[-1])]
    sent = sum((b - a) * relative_size(compressor, exchange, N, a) for a, b in pairwise(short))
    return round(sent) - short[-1]


def totals(cost: Cost, H: int, job: Job) -> tuple[float, float]:
    """Returns the duration of a whole run in seconds, and the bytes on its busiest link.

    It assumes that the workers start from equal models, so that no initial model is sent.

    Args:
        cost: the method's cost per round.
        H: the number of local steps per round.
        job: the training job, which runs for `job.steps` steps.
    """
    rounds, preset = max(1, job.steps // H), cost.option.preset
    early = early_rounds(preset["compressor"], preset["exchange"], job.workers, rounds)
    seconds = rounds * cost.seconds(H, job.step) + early * (cost.pause - cost.evening)
    link = max(cost.sent, cost.received)
    return seconds, rounds * link + early * (link - job.statistics)


def _settled(
    method: Method, links: list[Link], compute: Compute
) -> tuple[float, list[int], list[int]]:
    """Returns a steady-state round's seconds, and the bytes that each rank sends and receives.

    The first round may measure something, and workers that share cores drift apart for a while.
    """
    few, many = (1, 2) if compute.cores is None else (2, 10)
    first, both = (run_sizes(method, links, rounds, compute) for rounds in (few, many))
    sent, received = (
        [(b - a) // (many - few) for a, b in zip(x, y, strict=True)]
        for x, y in ((first.sent, both.sent), (first.received, both.received))
    )
    return (both.now - first.now) / (many - few), sent, received


def memory(preset: Preset, d: int, N: int, received: int) -> tuple[int, int]:
    """Returns the busiest rank's persistent bytes, and the extra bytes of its densest round.

    An in-place round holds all its frames until it applies them. A master, gossip and the backend's
    all-reduce also allocate full-size vectors.

    Args:
        preset: the method.
        d: the number of parameters that the rank holds.
        N: the number of workers.
        received: the bytes received in a steady-state round; unused for in-place rounds.

    Example:
        >>> kept, peak = memory(qsparse_local_sgd(), 1_000_000_000, 8, 0)
        >>> kept, round(peak / 1e9, 1)
        (8000000000, 1.9)
    """
    spans, C, exchange = Spans.of(1024), preset["compressor"], preset["exchange"]
    states = [exchange.init(RoundContext(r, N, 0, Key(0, 0, r), C, spans, 0)) for r in (0, 1)]
    outer = preset["outer"].init(host.zeros(spans.d))
    held = max(sum(t.numel() // spans.d for t in (*s.values(), *outer.values())) for s in states)
    kept, vectors = 4 * d * (1 + held), 4 * d * VECTORS_OF_A_ROUND
    frame = max(_bytes_an_entry(C.in_round(round)) for round in C.changes)
    if not (isinstance(exchange, Streaming) and preset["outer"].by_pieces):
        return kept, vectors + round(received * frame / _bytes_an_entry(C.settled))
    places = PLACES_BYTES_PER_ELEMENT if C.sends_index else 0.0
    frames = _frames_held(exchange, C, N, frame, feedback="residual" in states[0])
    evening = orthogonalization_bytes(d, "cpu") if isinstance(preset["outer"], Evened) else 0
    return kept, round(d * (frames + places + SLICE)) + min(BUFFERS, vectors) + evening


def orthogonalization_bytes(d: int, device: str) -> int:
    """Returns the bytes needed to orthogonalize an update of d elements, on "cpu" or "cuda"."""
    return 2 * d + 4 * COPIES * min(d, BATCH[device])


def _bytes_an_entry(C: Compressor) -> float:
    """Returns the size of one round's frame, in bytes per model element."""
    return expected_bytes(C, Spans.of(TENSOR)) / TENSOR


def _frames_held(exchange: Exchange, C: Compressor, N: int, frame: float, feedback: bool) -> float:
    """Returns the size of all frames that a rank holds, given the size of one full update."""
    if isinstance(exchange, Auto):
        exchange, _ = exchange.choose(C, N)
    gathers = isinstance(exchange, Ring) and exchange.choose(C)[0] == "gather"
    if gathers or isinstance(exchange, Gather):
        return N * frame
    means = frame
    if isinstance(exchange, Sharded):
        means = max(_bytes_an_entry(exchange.way_back(C.in_round(r))) for r in C.changes)
    # The residual is computed from what the rank has sent, and what it has received as an owner.
    return means + (2 * (N - 1) / N * frame if feedback else 0.0)


def default_of(found: Sequence[Cost]) -> Cost:
    """Returns the default method's entry from the costs of all methods."""
    return next(each for each in found if each.option.name == DEFAULT)


def advice(job: Job, found: list[Cost]) -> tuple[Cost, int, str]:
    """Returns the recommended method, a fixed H for it, and the reason in a sentence or two.

    It recommends the default method, unless the link is fast enough for DDP. Some methods send
    less, but none has been compared with DDP's loss on as many tasks.

    Args:
        job: the training job.
        found: the cost of each method.
    """
    asked, plain, best = f"{job.utilisation:.0%}", found[0], default_of(found)
    if plain.H_needed == 1:
        reason = f"The link is fast: with gradients at every step machines are {asked} busy"
        return plain, 1, reason
    H = min(max(best.H_needed, LADDER[0]), job.most_H)
    reason = f"A fixed H = {H} keeps the machines at least {asked} busy in the later rounds"
    if best.H_needed > H:
        why = f"up to {MOST_H}" if H == MOST_H else f"in a run of {job.steps:,} steps"
        reason = (
            f"No fixed H {why} keeps the machines {asked} busy. H = {H} comes closest, with "
            f"{best.utilisation(H, job.step):.1%}"
        )
    return best, H, reason


def quicker(job: Job, found: Sequence[Cost]) -> Cost | None:
    """Returns a method that needs at most half the default's H, if that H is large; else None."""
    needed = default_of(found).H_needed
    most = min(needed // 2, job.most_H) if needed > COSTLY else 0
    # The table begins with the methods that compress least.
    return next((c for c in found if c.option.chooses_H and c.H_needed <= most), None)


@dataclass(frozen=True)
class Option:
    """One row of a plan's table.

    Args:
        name: the method's name in the table.
        code: the Python code that creates the method, with an {H} placeholder if H can be chosen.
        preset: the method's settings.
        quality: a summary of the method's measured quality, and where to find the results.
    """

    name: str
    code: str
    preset: Preset
    quality: str

    @property
    def settled(self) -> Preset:
        """The preset with its final density."""
        return {**self.preset, "compressor": self.preset["compressor"].settled}

    @property
    def chooses_H(self) -> bool:
        """Whether H can be chosen; otherwise the method takes one step per round."""
        return "{H}" in self.code


def options() -> tuple[Option, ...]:
    """Returns the methods that a plan compares."""
    two = TopK(density=0.01, thinning=0.75) >> TwoLevel()
    two_code = "compressor=tw.TopK(density=0.01, thinning=0.75) >> tw.TwoLevel()"
    four = TopK(density=0.01, thinning=0.75) >> QSGD(bits=4)
    everywhere = Preset(H=8, compressor=Identity(), exchange=AllReduce(), outer=Average())
    return (
        Option("vanilla, all-reduce", "tw.vanilla(delegate=True)", vanilla(True), "the baseline"),
        Option(
            "local SGD, all-reduce",
            "H={H}, exchange=tw.AllReduce()",
            everywhere,
            CIFAR,
        ),
        Option("TopK-SGD 1 %", "tw.topk_sgd()", topk_sgd(), CIFAR),
        Option("EF-SignSGD", "tw.ef_sign_sgd()", ef_sign_sgd(), NOTHING),
        Option(
            DEFAULT,
            "tw.isoloco(H={H})",
            isoloco(),
            f"all tasks of the suite, beside DDP; {SUITE}",
        ),
        Option(
            "Qsparse 5 %",
            "tw.qsparse_local_sgd(H={H})",
            qsparse_local_sgd(),
            f"a higher loss than the default on most tasks; {SUITE}",
        ),
        Option(
            "Qsparse 5 %, gather",
            "tw.qsparse_local_sgd(H={H}, exchange=tw.Gather())",
            qsparse_local_sgd(exchange=Gather(Feedback())),
            "as Qsparse 5 % with up to 4 workers, to the last bit",
        ),
        Option(
            "Qsparse 1 %, server",
            f"tw.qsparse_local_sgd(H={{H}}, {two_code}, exchange=tw.Server())",
            qsparse_local_sgd(compressor=two, exchange=Server(Feedback())),
            "no stored result; language models may fall behind 5 %",
        ),
        Option(
            "Qsparse 1 %, gather",
            f"tw.qsparse_local_sgd(H={{H}}, {two_code}, exchange=tw.Gather())",
            qsparse_local_sgd(compressor=two, exchange=Gather(Feedback())),
            "as with a server, to the last bit",
        ),
        Option(
            "TopK 1 % 4 bit, gather",
            "tw.qsparse_local_sgd(H={H}, compressor=tw.TopK(density=0.01, thinning=0.75) >> "
            "tw.QSGD(bits=4), "
            "exchange=tw.Gather())",
            qsparse_local_sgd(compressor=four, exchange=Gather(Feedback())),
            'digits MLP, H = 8: as good as DDP; see the manual\'s page "Results"',
        ),
        Option(
            "DiLoCo, ring",
            "tw.diloco(H={H})",
            diloco(),
            "torchft's, on a GPT; see the manual's page \"Beside DiLoCo, PowerSGD and Muon\"",
        ),
        Option(
            "8-bit ring",
            "tw.qprsgd_ring(H={H})",
            qprsgd_ring(),
            CIFAR,
        ),
        Option(
            "8-bit gossip, ring",
            "tw.qprsgd_gossip(H={H})",
            qprsgd_gossip(),
            CIFAR,
        ),
        Option("CHOCO TopK 10 %", "tw.choco_sgd(H={H})", choco_sgd(), NOTHING),
    )


FRAGMENTS = (1, 2, 4, 8)
SPARE = 1.1
"""The safety factor on the local steps that a round overlaps, since some rounds take longer."""
SHARE = 4
"""A round that is late by up to H / SHARE steps gives little more loss than one on time."""
LOOKED_AT = 8
"""The utilisation is measured over this many periods of H steps."""


@dataclass(frozen=True)
class Overlapped:
    """A method whose rounds overlap local steps.

    Args:
        option: the method.
        H: the number of local steps between two rounds of the same tensor.
        late: the number of local steps that a round may overlap.
        fragments: the number of model parts, which are exchanged in turn.
        utilisation: the fraction of virtual time that machines spend computing.
    """

    option: Option
    H: int
    late: int
    fragments: int
    utilisation: float

    @property
    def code(self) -> str:
        """The `LocalSGD` arguments for this method, as source code."""
        turns = "" if self.fragments == 1 else f", fragments={self.fragments}"
        return f"**{self.option.code.format(H=self.H)}, late={self.late}{turns}"


def overlapped(job: Job, found: Sequence[Cost]) -> Overlapped | None:
    """Returns an overlap that keeps machines busy; None if none is needed or possible.

    Args:
        job: the training job.
        found: the cost of each method if local steps wait for its rounds.
    """
    if found[0].H_needed == 1:
        return None
    default = default_of(found)
    option, fits = default.option, []
    for F in FRAGMENTS:
        late = _steps(option, job, F)
        fits.append((max(SHARE * late, F * late, job.H_for(default.evening)), F, late))
    H, F, late = min(fits)
    if job.most_H < H:
        return None
    slowdown = 1 / _utilisation(option, job, H, late, F) + default.evening / (H * job.step)
    return Overlapped(option, H, late, F, 1 / slowdown)


def _steps(option: Option, job: Job, F: int) -> int:
    """Returns the number of local steps that a round of 1/F of the model must overlap."""
    part = replace(job, params=max(job.shards, job.params // F), tokens=None)
    return max(1, math.ceil(SPARE * cost(option, part).pause / job.step))


def _utilisation(option: Option, job: Job, H: int, late: int, F: int) -> float:
    C = option.settled["compressor"]
    sizes, turn = Sizes(C, job.part), Sizes(C, max(1, job.part // F))
    method = Method(option.preset["exchange"], sizes, H, job.shards, late, F, job.far)
    compute = Compute(
        job.step * min(1.0, (job.cores or job.workers) / job.workers), cores=job.cores
    )
    if option.name in job.coding:
        compute = job.coding[option.name].on(compute, turn, job.shards)
    first, both = (run_sizes(method, job.links, n * F, compute) for n in (2, 2 + LOOKED_AT))
    return LOOKED_AT * H * job.step / (both.now - first.now)
