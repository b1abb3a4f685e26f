"""The published methods, each a few lines: `LocalSGD(model, optimizer, **preset())`.

Those whose docstring says "For research" are baselines: they keep their paper's exchange so that
results can be compared, and do not run over a bucket or a hub.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TypedDict

from thinwire.algorithm.baselines import DPSGD, Choco, DeepSqueeze, Marsit
from thinwire.algorithm.baselines.gossip import Trigger
from thinwire.algorithm.compress import (
    QSGD,
    SPARSE,
    THINNING,
    Compressor,
    Identity,
    Sign,
    TopK,
    TwoLevel,
    compressor_of,
)
from thinwire.algorithm.exchange import (
    AllReduce,
    Asynchronous,
    Auto,
    Exchange,
    Feedback,
    Gather,
    Gossip,
    NoFeedback,
    Ring,
    Server,
)
from thinwire.algorithm.exchange.ring import Form
from thinwire.algorithm.outer import Adopt, Average, Evened, Isotropic, Nesterov, Outer
from thinwire.algorithm.topology import RingGraph, Topology
from thinwire.base.arguments import known_names
from thinwire.base.schedules import HSchedule, RandomGaps
from thinwire.errors import ConfigError


class Preset(TypedDict):
    """The arguments of `LocalSGD` that make a method."""

    H: HSchedule
    compressor: Compressor
    exchange: Exchange
    outer: Outer


class Streaming(Preset):
    """A `Preset` with rounds that local steps do not wait for."""

    late: int
    fragments: int


@known_names
def qsparse_local_sgd(
    H: HSchedule = 8,
    compressor: Compressor | Mapping[str, Compressor] | None = None,
    exchange: Exchange | None = None,
    density: float | None = None,
    outer_momentum: float = 0.0,
) -> Preset:
    """Qsparse-local-SGD: H local steps, then a sparsified and quantized difference, with feedback.

    The first round sends every entry, and later ones ever fewer, down to 5 % of each tensor, two
    bits each. So a run of three rounds learns, and one of a thousand sends little.

    Args:
        H: local steps per round.
        compressor: another compressor; or one for each tensor, as `LocalSGD` takes them.
        exchange: by default `Auto()`: up to four workers send to each other, and of more each
            averages a part of the model. The paper's master, `Server()`, sends far more.
        density: the share of each tensor that every round sends instead, one bit an entry: the
            paper's SignTopK. It needs some 1/density rounds before it learns well.
        outer_momentum: the momentum of the outer step. 0.3 helps most short runs, with the
            same bytes, and takes 4 bytes a parameter more memory.

    Raises:
        ConfigError: both a compressor and a density are given.

    Source: arXiv 1906.02367, Algorithm 1.
    Differs: the paper's share is the same in all rounds, its step is plain, and it has a master.
    """
    C = _sparse(compressor, density)
    outer = Nesterov(lr=1.0, momentum=outer_momentum) if outer_momentum else Average()
    return Preset(H=H, compressor=C, exchange=exchange or Auto(), outer=outer)


@known_names
def isoloco(H: HSchedule = 8, lr: float | None = None, without: str | Sequence[str] = ()) -> Preset:
    """Qsparse-local-SGD's compression of orthogonalized updates, for DDP's learning rate.

    With `H="auto"` it is the default of `thinwire run`. Not for a hub.

    Args:
        H: local steps per round, or "auto".
        lr: None for `Evened`, which needs no rate. A number gives the paper's step with that outer
            learning rate; see `Isotropic`.
        without: the parts of `Evened` to switch off, such as "lookahead,damping".

    Raises:
        ConfigError: `Evened` has no such part, or `lr` is given, too.

    Source: IsoLoCo (arXiv 2607.03011).
    Differs: its authors' code does not compress, and orthogonalizes the mean.
    """
    parts = tuple(without if isinstance(without, list | tuple) else str(without).split(","))
    if parts and lr is not None:
        raise ConfigError(
            f"isoloco: lr={lr!r} selects the paper's outer step, which has no parts that "
            f"without={without!r} could switch off; give one of the two"
        )
    outer = Evened(without=parts) if lr is None else Isotropic(lr)
    return Preset(H=H, compressor=SPARSE, exchange=Auto(), outer=outer)


def _sparse(
    compressor: Compressor | Mapping[str, Compressor] | None, density: float | None
) -> Compressor:
    if compressor is not None and density is not None:
        raise ConfigError(
            f"density={density!r} and compressor={compressor!r}: a compressor has its own density; "
            "give one of the two"
        )
    if density is not None:
        return TopK(density=density) >> Sign()
    return SPARSE if compressor is None else compressor_of(compressor)


@known_names
def qsparse_async(
    H: HSchedule | None = None, compressor: Compressor | None = None, outer: Outer | None = None
) -> Preset:
    """Asynchronous Qsparse-local-SGD: each worker sends and receives at gaps of its own.

    Args:
        H: by default gaps drawn from 1 to 8.
        compressor: by default as in `qsparse_local_sgd`, by each worker's own rounds.
        outer: the master's step; by default the plain one.

    Source: arXiv 1906.02367, Algorithm 2.
    """
    C = _sparse(compressor, None)
    exchange = Asynchronous(Feedback(), outer or Average())
    return Preset(H=H or RandomGaps(8), compressor=C, exchange=exchange, outer=Adopt())


@known_names
def topk_sgd(density: float = 0.01, k: int | None = None) -> Preset:
    """TopK-SGD: one step, the k largest entries exactly, with feedback. For research.

    Args:
        density: the kept fraction of each tensor.
        k: or this many entries of each tensor.
    """
    C = TopK(density=density) if k is None else TopK(k=k)
    return Preset(H=1, compressor=C, exchange=Server(Feedback()), outer=Average())


@known_names
def ef_sign_sgd() -> Preset:
    """EF-SignSGD: one step, one bit an entry and the mean magnitude, with feedback. For research.

    Source: arXiv 1901.09847.
    """
    return Preset(H=1, compressor=Sign(), exchange=Server(Feedback()), outer=Average())


@known_names
def local_sgd(H: HSchedule = 8) -> Preset:
    """Local SGD: H local steps, then the exact mean. For research.

    Args:
        H: local steps per round.

    Source: arXiv 1805.09767.
    """
    return Preset(H=H, compressor=Identity(), exchange=Server(NoFeedback()), outer=Average())


@known_names
def diloco(H: HSchedule = 100) -> Preset:
    """DiLoCo: many local steps, the exact mean, an outer step with Nesterov momentum.

    Give it AdamW as the inner optimizer, as the paper does.

    Args:
        H: local steps per round; the paper goes from some tens to a thousand.

    Source: arXiv 2311.08105.
    Differs: the mean goes round a ring, which sends 2 d entries whatever N is.
    """
    return Preset(H=H, compressor=Identity(), exchange=Ring(), outer=Nesterov(0.7, 0.9))


@known_names
def streaming_diloco(H: int = 100, late: int = 5, fragments: int = 2, bits: int = 4) -> Streaming:
    """Streaming DiLoCo: DiLoCo in fragments that take turns, coded, while local steps go on.

    Args:
        H: local steps from a tensor's round to its next.
        late: local steps that a round may take.
        fragments: parts of the model that take turns.
        bits: of a code.

    Source: arXiv 2501.18512.
    Differs: its codes are 4-bit floats, these are stochastic levels of buckets of 1024 entries; it
        mixes models when a round ends, here the steps since are added to its result. Its outer
        learning rate is 0.4, this one is DiLoCo's 0.7. How late and in how many fragments are
        choices of ours.
    """
    C = QSGD(bits=bits, norm="max", scale="none", bucket=1024, coding="fixed")
    return Streaming(
        H=H, compressor=C, exchange=Ring(), outer=Nesterov(0.7, 0.9), late=late, fragments=fragments
    )


class _Default(float):
    """A number that the caller has not given, even if it equals one that a caller could give."""


_DENSITY = _Default(0.03)


@known_names
def sparseloco(
    H: HSchedule = 15, density: float = _DENSITY, thinning: float | None = None
) -> Preset:
    """SparseLoCo: the largest entries of each chunk in two bits, a residual that fades.

    Give it AdamW as the inner optimizer, as the paper does.

    Args:
        H: local steps per round.
        density: the kept fraction of each chunk of 4096 entries; the paper's lie in 1 to 3 %.
        thinning: above 0 the first rounds keep more, as in `TopK`. By default 0.75, so that short
            runs learn; if you give a density, 0.

    Source: arXiv 2508.15706.
    Differs: its two bits are a quantizer of its own, here they are a sign and one of two
        magnitudes, fitted. Its authors' code takes the mean of an entry over the workers that sent
        it, here over all workers. Its chunks are blocks of 64 x 64 of a matrix, these are 4096
        entries that follow each other. Its density is the same in all rounds.
    """
    if thinning is None:
        thinning = THINNING if density is _DENSITY else 0.0
    density = float(density) if density is _DENSITY else density  # Checkpoints hold plain numbers.
    C = TopK(density=density, scope="chunk", thinning=thinning) >> TwoLevel()
    return Preset(H=H, compressor=C, exchange=Gather(Feedback(decay=0.95)), outer=Average())


@known_names
def vanilla(delegate: bool = False) -> Preset:
    """Vanilla distributed SGD: one step, the exact mean. For research.

    Args:
        delegate: whether to hand the sum to the engine's own all-reduce: faster, but its order
            of summation is its own, so not the same bits as in another engine.
    """
    exchange: Exchange = AllReduce() if delegate else Server(NoFeedback())
    return Preset(H=1, compressor=Identity(), exchange=exchange, outer=Average())


@known_names
def qprsgd_ring(H: HSchedule = 5, bits: int = 8, bucket: int = 1024, form: Form = "auto") -> Preset:
    """QPRSGD over a quantized ring: H local steps, then a quantized all-reduce.

    Args:
        H: local steps per round.
        bits: of a code.
        bucket: entries that share a norm, the largest magnitude.
        form: of the ring; see `Ring`.

    Source: arXiv 2004.09125.
    """
    C = QSGD(bits=bits, norm="max", scale="none", bucket=bucket, coding="fixed")
    return Preset(H=H, compressor=C, exchange=Ring(form=form), outer=Average())


@known_names
def qprsgd_gossip(
    H: HSchedule = 5,
    bits: int = 8,
    bucket: int = 1024,
    topology: Topology | None = None,
    correction: float = 0.0,
) -> Preset:
    """QPRSGD by gossip: H local steps, then quantized differences between neighbours.

    Args:
        H: local steps per round.
        bits: of a code.
        bucket: entries that share a norm, the largest magnitude.
        topology: which workers are neighbours; by default a ring.
        correction: for differences between the workers' data: 0.5 if they differ much; 0 for none,
            as we recall the paper. See `Gossip`.

    Source: arXiv 2004.09125.
    """
    C = QSGD(bits=bits, norm="max", scale="none", bucket=bucket, coding="fixed")
    exchange = Gossip(topology or RingGraph(), correction=correction)
    return Preset(H=H, compressor=C, exchange=exchange, outer=Average())


@known_names
def choco_sgd(
    compressor: Compressor | Mapping[str, Compressor] | None = None,
    topology: Topology | None = None,
    H: HSchedule = 1,
) -> Preset:
    """CHOCO-SGD: gossip by differences with any contraction. For research.

    Args:
        compressor: by default the largest 10 % of each tensor.
        topology: which workers are neighbours; by default a ring.
        H: local steps per round.

    Source: arXiv 1902.00340.
    """
    C = TopK(density=0.1) if compressor is None else compressor_of(compressor)
    return Preset(H=H, compressor=C, exchange=Choco(topology or RingGraph()), outer=Average())


@known_names
def deep_squeeze(topology: Topology | None = None, bits: int = 8, H: HSchedule = 1) -> Preset:
    """DeepSqueeze: gossip of compressed models, with feedback. For research.

    Args:
        topology: which workers are neighbours; by default a ring.
        bits: of a code; with fewer than 8 the consensus error stays high.
        H: local steps per round.

    Source: arXiv 1907.07346.
    """
    C = QSGD(bits=bits, norm="max", bucket=1024, coding="fixed")
    return Preset(H=H, compressor=C, exchange=DeepSqueeze(topology or RingGraph()), outer=Average())


@known_names
def d_psgd(topology: Topology | None = None, H: HSchedule = 1) -> Preset:
    """D-PSGD: neighbours average whole models, uncompressed. For research.

    Args:
        topology: which workers are neighbours; by default a ring. It may change by round.
        H: local steps per round.

    Source: arXiv 1705.09056.
    """
    exchange = DPSGD(topology or RingGraph(), mixing="before")
    return Preset(H=H, compressor=Identity(), exchange=exchange, outer=Average())


@known_names
def squarm_sgd(
    H: HSchedule = 5, trigger: Trigger = 1e-4, topology: Topology | None = None
) -> Preset:
    """SQuARM-SGD: CHOCO every H steps, and only if enough has changed. For research.

    Give it an inner optimizer with Nesterov momentum, which is what the method adds to SPARQ-SGD.

    Args:
        H: local steps per round.
        trigger: the ||u||^2 up to which nothing is sent, or a schedule of it; see `Choco`.
        topology: which workers are neighbours; by default a ring.

    Source: arXiv 2005.07041.
    """
    C = TopK(density=0.1) >> Sign()
    exchange = Choco(topology or RingGraph(), trigger=trigger)
    return Preset(H=H, compressor=C, exchange=exchange, outer=Average())


@known_names
def marsit(K: int = 50, H: HSchedule = 1) -> Preset:
    """Marsit: a one-bit ring, with a full-precision round every K rounds. For research.

    Args:
        K: rounds from one in full precision to the next.
        H: local steps per round.

    Source: arXiv 2204.06787.
    """
    return Preset(H=H, compressor=Sign(), exchange=Marsit(K=K), outer=Average())


PRESETS: dict[str, Callable[..., Preset]] = {
    preset.__name__: preset
    for preset in (
        qsparse_local_sgd,
        qsparse_async,
        topk_sgd,
        ef_sign_sgd,
        local_sgd,
        diloco,
        sparseloco,
        isoloco,
        vanilla,
        qprsgd_ring,
        qprsgd_gossip,
        choco_sgd,
        deep_squeeze,
        d_psgd,
        squarm_sgd,
        marsit,
    )
}
"""Every preset by name, but `streaming_diloco`: commands take late and fragments as options."""
