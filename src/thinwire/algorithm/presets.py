"""Presets for published methods: `LocalSGD(model, optimizer, **preset())`.

Presets whose docstring says "For research" are baselines. They keep their paper's exchange so that
results can be compared, and do not run over an object store or a hub.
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
    """The arguments of `LocalSGD` that define a method."""

    H: HSchedule
    compressor: Compressor
    exchange: Exchange
    outer: Outer


class Streaming(Preset):
    """A `Preset` whose rounds overlap with local steps."""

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

    The first round sends every element. Later rounds send fewer and fewer, down to 5 % of each
    tensor at two bits per element. So even a run of three rounds learns, and a run of a thousand
    rounds sends little.

    Args:
        H: local steps per round.
        compressor: a compressor to use instead of the default, or a dictionary of per-tensor
            compressors, as in `LocalSGD`.
        exchange: by default `Auto()`. Up to four workers send directly to each other; in a larger
            group, each worker averages a part of the model. The paper's master, `Server()`, sends
            far more.
        density: if given, every round sends this fraction of each tensor, at one bit per element.
            This is the paper's SignTopK, which needs about 1/density rounds before it learns well.
        outer_momentum: the momentum of the outer step. 0.3 helps most short runs. Momentum sends no
            extra bytes, but takes 4 more bytes of memory per parameter.

    Raises:
        ConfigError: both a compressor and a density are given.

    Source: arXiv 1906.02367, Algorithm 1.
    Differs: the paper uses the same density in all rounds, a plain outer step, and a master.
    """
    C = _sparse(compressor, density)
    outer = Nesterov(lr=1.0, momentum=outer_momentum) if outer_momentum else Average()
    return Preset(H=H, compressor=C, exchange=exchange or Auto(), outer=outer)


@known_names
def isoloco(H: HSchedule = 8, lr: float | None = None, without: str | Sequence[str] = ()) -> Preset:
    """Qsparse-local-SGD's compression of orthogonalized updates, for DDP's learning rate.

    With `H="auto"`, this is the default of `thinwire run`. It does not work with a hub.

    Args:
        H: local steps per round, or "auto".
        lr: the outer learning rate. None selects `Evened`, which needs no learning rate. A number
            selects the paper's outer step; see `Isotropic`.
        without: the parts of `Evened` to switch off, such as "lookahead,damping".

    Raises:
        ConfigError: `without` names an unknown part, or is combined with `lr`.

    Source: IsoLoCo (arXiv 2607.03011).
    Differs: the authors' code does not compress, and orthogonalizes the mean.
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
    """Asynchronous Qsparse-local-SGD: each worker sends and receives on its own schedule.

    Args:
        H: local steps per round; by default a random number from 1 to 8 for each round.
        compressor: by default as in `qsparse_local_sgd`. The sparsity warm-up follows each worker's
            own round count.
        outer: the master's outer step; by default `Average()`.

    Source: arXiv 1906.02367, Algorithm 2.
    """
    C = _sparse(compressor, None)
    exchange = Asynchronous(Feedback(), outer or Average())
    return Preset(H=H or RandomGaps(8), compressor=C, exchange=exchange, outer=Adopt())


@known_names
def topk_sgd(density: float = 0.01, k: int | None = None) -> Preset:
    """TopK-SGD: sends the k largest elements after every step, with error feedback. For research.

    Args:
        density: the kept fraction of each tensor.
        k: the number of elements to keep in each tensor; overrides `density`.
    """
    C = TopK(density=density) if k is None else TopK(k=k)
    return Preset(H=1, compressor=C, exchange=Server(Feedback()), outer=Average())


@known_names
def ef_sign_sgd() -> Preset:
    """EF-SignSGD: sends signs and their scale after every step, with error feedback. For research.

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

    Use AdamW as the inner optimizer, as the paper does.

    Args:
        H: local steps per round; the paper's values range from a few tens to a thousand.

    Source: arXiv 2311.08105.
    Differs: the mean is computed by a ring all-reduce, which sends 2 d elements for any N.
    """
    return Preset(H=H, compressor=Identity(), exchange=Ring(), outer=Nesterov(0.7, 0.9))


@known_names
def streaming_diloco(H: int = 100, late: int = 5, fragments: int = 2, bits: int = 4) -> Streaming:
    """Streaming DiLoCo: DiLoCo with quantized fragments that are sent in turn during local steps.

    Args:
        H: the number of local steps between two rounds of the same tensor.
        late: the number of local steps that may overlap with a round.
        fragments: the number of parts of the model that are exchanged in turn.
        bits: the number of bits per element.

    Source: arXiv 2501.18512.
    Differs: the paper sends 4-bit floats; this preset uses stochastic quantization in buckets of
        1024 elements. The paper mixes models when a round ends; this preset adds the local steps
        taken in the meantime to the round's result. The paper's outer learning rate is 0.4; this
        preset uses DiLoCo's 0.7. The defaults of `late` and `fragments` are not from the paper.
    """
    C = QSGD(bits=bits, norm="max", scale="none", bucket=1024, coding="fixed")
    return Streaming(
        H=H, compressor=C, exchange=Ring(), outer=Nesterov(0.7, 0.9), late=late, fragments=fragments
    )


class _Default(float):
    """Marks a default argument, to distinguish it from an equal number that the caller passes."""


_DENSITY = _Default(0.03)


@known_names
def sparseloco(
    H: HSchedule = 15, density: float = _DENSITY, thinning: float | None = None
) -> Preset:
    """SparseLoCo: sends the largest elements of each chunk in two bits, with a decaying residual.

    Use AdamW as the inner optimizer, as the paper does.

    Args:
        H: local steps per round.
        density: the kept fraction of each chunk of 4096 elements; the paper uses 1 to 3 %.
        thinning: the exponent of the sparsity warm-up, as in `TopK`. The default is 0.75, so that
            short runs learn, or 0 if you give a density.

    Source: arXiv 2508.15706.
    Differs: the paper has its own 2-bit quantizer; this preset sends a sign and one of two fitted
        magnitudes. The authors' code averages an element over the workers that sent it; this preset
        averages over all workers. The paper's chunks are 64 x 64 blocks of a matrix; here they are
        4096 consecutive elements. The paper uses the same density in all rounds.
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
        delegate: whether to use the engine's all-reduce. This is faster, but the engine chooses the
            order of summation, so results are not bit-identical across engines.
    """
    exchange: Exchange = AllReduce() if delegate else Server(NoFeedback())
    return Preset(H=1, compressor=Identity(), exchange=exchange, outer=Average())


@known_names
def qprsgd_ring(H: HSchedule = 5, bits: int = 8, bucket: int = 1024, form: Form = "auto") -> Preset:
    """QPRSGD over a quantized ring: H local steps, then a quantized all-reduce.

    Args:
        H: local steps per round.
        bits: the number of bits per element.
        bucket: the number of elements that share a scale, which is their largest magnitude.
        form: the all-reduce algorithm; see `Ring`.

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
        bits: the number of bits per element.
        bucket: the number of elements that share a scale, which is their largest magnitude.
        topology: which workers are neighbours; by default a ring.
        correction: the strength of the correction for non-IID data. Use 0.5 if the workers' data
            differ greatly. 0 disables the correction, as in the paper (from memory, not checked
            against its text). See `Gossip`.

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
    """CHOCO-SGD: gossip of model differences, with any contractive compressor. For research.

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
        bits: the number of bits per element; with fewer than 8, the consensus error stays high.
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

    Use an inner optimizer with Nesterov momentum, which is what the method adds to SPARQ-SGD.

    Args:
        H: local steps per round.
        trigger: a worker sends nothing while ||u||^2 is at most this threshold. It may also be a
            schedule; see `Choco`.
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
        K: the number of rounds from one full-precision round to the next.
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
"""All presets by name, except `streaming_diloco`: commands have options for late and fragments."""
