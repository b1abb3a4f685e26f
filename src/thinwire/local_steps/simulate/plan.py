"""Plan: an estimate of what each method would cost over a given link.

seconds of a round = H step + talk + tcp + code
talk   the round's frames in virtual time: bytes with headers at line rate; one latency a step;
       `message` s of software a frame
tcp    what slow start, the send buffer and loss add to that on a long line; see `simulate.tcp`
code   what coding adds to that: `own` s an entry before a round's first frame, and `decode` s an
       entry for each message that arrives, when it arrives; and the time to even out an update
utilisation = H step / seconds of a round

It also chooses H, lateness and fragments with which the default's rounds overlap the local steps.

seconds of a round of a fragment = talk + tcp + code, as in a plan for an F-th of the model
late      the local steps in that time, and a tenth more
H         at least 4 late; F rounds must fit into H steps; and evening, which is never late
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
"""Ranks of a worker."""
USUAL_STEPS = 10_000
"""Steps of a run if no number is given."""
LEAST_ROUNDS = 10
"""With fewer rounds the workers' models drift far apart, and are averaged too seldom."""
COSTLY = 16
"""A larger H costs some tasks of the suite a few percent of loss."""
MOST_H = 512
"""The largest H that was measured here, so no larger one is recommended."""
VECTORS_OF_A_ROUND = 5
"""Vectors beside anchor and state: parameters, delta, u, direction and the new anchor."""
SLICE = 1 / 3
"""Bytes for each parameter that the temporaries of a round in place take; see `slice_bytes`."""
BUFFERS = 32 << 20
"""Bytes of such a round that do not grow with the model: pieces of 2^20 entries as float32, free
memory that is kept for reuse, and the transport's windows. Measured."""
AS_TOKENS = 512
"""Evening is matrix products, like a local step, and takes about as long as one on so many tokens.
That is an estimate for a GPU; a CPU takes a shortcut, and needs less (bench/results/kernels.md)."""
COPIES = 6
"""Temporaries of evening, each of the size of a batch of matrices."""

CIFAR = 'a ResNet on CIFAR-10, beside DDP; see the manual\'s page "The two papers"'
SUITE = "see the manual's page \"Thirteen tasks with DDP's own settings\""
DEFAULT = "isoloco, default"
"""The row of `isoloco`, the method of `thinwire run`."""
NOTHING = "not measured here"


@dataclass(frozen=True)
class Coding:
    """What coding costs on one machine.

    Args:
        own: seconds for each entry of the model to make a worker's own message and residual, and
            to take the outer step.
        decode: seconds for each entry of the model to decode another worker's message and add it.
    """

    own: float = 0.0
    decode: float = 0.0

    def on(self, compute: Compute, sizes: Sizes, shards: int = 1) -> Compute:
        """Returns `compute` with the time that coding takes for a model of these sizes.

        Args:
            compute: without coding.
            sizes: the sizes of one rank's frames.
            shards: ranks of a worker, each of which codes its own at the same time.
        """
        decode = self.decode * sizes.d / (shards * sizes.whole)
        return replace(compute, own=self.own * sizes.d, decode=decode)


@dataclass(frozen=True)
class Job:
    """What is to be trained, with how many workers and over which links.

    Args:
        params: d.
        step: seconds of a local step without communication, while all workers compute.
        workers: N.
        link: each worker's link; its loss slows TCP down.
        utilisation: the part of the time that machines shall compute.
        message: seconds that software adds to each latency.
        coding: by a method's name, for those where it is known.
        cores: of the machine on which all workers run; None if each has its own.
        shards: ranks of a worker, which hold one replica together and share its link.
        steps: local steps that each worker takes in the whole run.
        channels: of all the model's BatchNorm layers together; rounds share their statistics.
        tokens: in one local step of a worker; None leaves out the time to even out an update.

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
        """The most local steps a round that may be recommended."""
        return max(1, min(MOST_H, self.steps // LEAST_ROUNDS))

    def H_for(self, pause: float) -> int:
        """Returns the smallest H that keeps machines busy if a round takes so many seconds."""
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
        """Whether the transport takes the line for a long one."""
        return 2 * self.link.latency >= FAR

    @property
    def links(self) -> list[Link]:
        """The workers' links in virtual time, which leaves their loss to `simulate.tcp`."""
        return [replace(self.link, latency=self.link.latency + self.message, loss=0)] * self.workers

    @property
    def part(self) -> int:
        """Parameters that one rank holds."""
        return math.ceil(self.params / self.shards)


def check_shards(shards: int, params: int) -> None:
    """Raises a ConfigError unless so many ranks can hold a model of that size together."""
    if not 1 <= shards <= min(MOST_SHARDS, params):
        raise ConfigError(
            f"{shards:,} ranks cannot hold {params:,} parameters together here; write --shards 8, "
            f"or another number up to {min(MOST_SHARDS, params):,}"
        )


@dataclass(frozen=True)
class Cost:
    """What one method costs.

    Args:
        option: the method.
        sent: bytes that the busiest worker sends a round.
        received: bytes that the busiest worker receives a round.
        talk: seconds that frames add to a round, once the run has settled.
        code: seconds that coding adds to a round.
        H: the method's own local steps a round.
        H_needed: the smallest H that reaches the job's utilisation, even if the method cannot have
            it; see `possible`.
        kept: bytes that a rank keeps from round to round beside the model.
        peak: further bytes while its densest round runs.
        exact: whether sizes are exact, not expected.
        tcp: seconds that TCP adds to `talk`, since it cannot fill a long line.
        evening: the part of `code` that evens out the update; no local step runs beside it.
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
        """Seconds that a round waits for the line."""
        return self.talk + self.tcp

    @property
    def pause(self) -> float:
        """Seconds of a round in which no local step runs."""
        return self.wire + self.code

    @property
    def possible(self) -> bool:
        """Whether the method can have the H that it needs: some take one step a round."""
        return self.option.chooses_H or self.H_needed <= self.H

    def seconds(self, H: int, step: float) -> float:
        """Returns the seconds of a round of H steps."""
        return H * step + self.pause

    def utilisation(self, H: int, step: float) -> float:
        """Returns the part of a round of H steps in which machines compute."""
        return H * step / self.seconds(H, step)


def costs(job: Job) -> list[Cost]:
    """Returns the cost of each method for a job.

    Args:
        job: what is to be trained.
    """
    return [cost(option, job) for option in options()]


def cost(option: Option, job: Job) -> Cost:
    """Returns the cost of one method for a job, from a few rounds in virtual time.

    Args:
        option: the method.
        job: what is to be trained.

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
    """Returns the seconds that TCP adds to a round, by the busiest connection of a rank.

    Args:
        method: what the workers send.
        job: on which links.
        talk: the round's seconds without TCP.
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
    # Windows also open while a round waits between its steps.
    return max(0.0, most - max(0.0, talk - line)) if most else 0.0


def relative_size(compressor: Compressor, exchange: Exchange, N: int, round: int) -> float:
    """Returns a round's bytes on the busiest link, divided by those of a run's last rounds."""
    own = link_bytes(compressor.in_round(round), exchange, N)
    return own / link_bytes(compressor.settled, exchange, N)


@lru_cache(maxsize=1024)
def link_bytes(compressor: Compressor, exchange: Exchange, N: int) -> int:
    """Returns the bytes on the busiest link in one round, as a proportion to other compressors'."""
    # Only the proportion counts, so a small model and a few workers stand for all.
    method = Method(exchange, Sizes(compressor, 1 << 17), 1)
    ended = run_sizes(method, [Link(1e9, 0.0)] * min(N, 8), 1, Compute(1.0))
    return max(*ended.sent, *ended.received)


def early_rounds(compressor: Compressor, exchange: Exchange, N: int, rounds: int) -> int:
    """Returns what the first rounds of a run cost in addition, as a number of later rounds.

    If later rounds keep fewer entries, a plan shows the cost of one of those. The first rounds of a
    run send more, once.

    Args:
        compressor: the method's.
        exchange: the method's; replies need not shrink as fast as updates.
        N: workers.
        rounds: how long the run is.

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
    """Returns the seconds of a whole run, and the bytes on its busiest link.

    The workers are taken to start from equal models, so that no first model is sent.

    Args:
        cost: the method's.
        H: its local steps a round.
        job: what is trained, for `job.steps`.
    """
    rounds, preset = max(1, job.steps // H), cost.option.preset
    early = early_rounds(preset["compressor"], preset["exchange"], job.workers, rounds)
    seconds = rounds * cost.seconds(H, job.step) + early * (cost.pause - cost.evening)
    link = max(cost.sent, cost.received)
    return seconds, rounds * link + early * (link - job.statistics)


def _settled(
    method: Method, links: list[Link], compute: Compute
) -> tuple[float, list[int], list[int]]:
    """Returns the seconds of a settled round, and the bytes that each rank sends and receives.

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
    """Returns the bytes that the busiest rank keeps, and those that its densest round adds.

    A round in place holds all its frames until it applies them. A master, gossip and the
    engine's all-reduce also make whole vectors.

    Args:
        preset: the method.
        d: parameters that the rank holds.
        N: workers.
        received: bytes that it receives in a settled round; only other rounds need it.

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
    """Returns the memory in which a rank evens out an update of d entries, on "cpu" or "cuda"."""
    return 2 * d + 4 * COPIES * min(d, BATCH[device])


def _bytes_an_entry(C: Compressor) -> float:
    """Returns the bytes of one round's frame for each entry of the model."""
    return expected_bytes(C, Spans.of(TENSOR)) / TENSOR


def _frames_held(exchange: Exchange, C: Compressor, N: int, frame: float, feedback: bool) -> float:
    """Returns the bytes of the frames that a rank holds, given those of a whole update."""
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
    """Returns the default's cost, of those of all methods."""
    return next(each for each in found if each.option.name == DEFAULT)


def advice(job: Job, found: list[Cost]) -> tuple[Cost, int, str]:
    """Returns the method to take, a fixed H for it, and the reason, in a sentence or two.

    That is the default, unless the link is fast enough for DDP. Some methods send less, but none
    has been compared with DDP's loss on as many tasks.

    Args:
        job: what is to be trained.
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
    """Returns a method that needs at most half the default's H, if that H is long; else None."""
    needed = default_of(found).H_needed
    most = min(needed // 2, job.most_H) if needed > COSTLY else 0
    # The table begins with the methods that drop least.
    return next((c for c in found if c.option.chooses_H and c.H_needed <= most), None)


@dataclass(frozen=True)
class Option:
    """One line of a plan's table.

    Args:
        name: as in the table.
        code: the Python code that creates it, with {H} to fill in if the method has a choice of it.
        preset: the method.
        quality: what was measured of its quality, and where.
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
        """Whether its code takes an H; else the method takes one step a round."""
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
"""A round gets so many times the steps that it needs, since some rounds take longer."""
SHARE = 4
"""A round that is late by up to H / SHARE steps costs little more loss than one on time."""
LOOKED_AT = 8
"""The utilisation is measured over so many times H steps."""


@dataclass(frozen=True)
class Overlapped:
    """A method whose rounds run while local steps go on.

    Args:
        option: the method.
        H: local steps from a tensor's round to its next.
        late: local steps that a round may take.
        fragments: parts of the model that take turns.
        utilisation: the part of virtual time in which machines compute.
    """

    option: Option
    H: int
    late: int
    fragments: int
    utilisation: float

    @property
    def code(self) -> str:
        """The arguments of `LocalSGD` that make it."""
        turns = "" if self.fragments == 1 else f", fragments={self.fragments}"
        return f"**{self.option.code.format(H=self.H)}, late={self.late}{turns}"


def overlapped(job: Job, found: Sequence[Cost]) -> Overlapped | None:
    """Returns an overlap that keeps machines busy; None if none is needed or possible.

    Args:
        job: what is to be trained.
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
    """Returns the local steps that a round of one of F parts of the model takes."""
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
