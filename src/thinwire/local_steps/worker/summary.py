"""Logs a run's expected traffic at its start, and its actual traffic at its end."""

from __future__ import annotations

import logging
import math
import os
from typing import Protocol
from weakref import finalize

import torch
from torch import Tensor

from thinwire.algorithm.compress import ByTensor, Compressor, Identity, RandK, Sign, TopK, TwoLevel
from thinwire.algorithm.exchange import Auto, Hub
from thinwire.algorithm.outer import Adopt, Average, Evened
from thinwire.algorithm.serialization.frame import HEADER
from thinwire.algorithm.stats import Stats
from thinwire.base.command import SETTINGS, command_options
from thinwire.base.ending import ending_error, is_lost_rank
from thinwire.base.flat import Spans
from thinwire.base.log import detail
from thinwire.base.schedules import H_at, HSchedule, RandomGaps, Stages, Timed
from thinwire.base.units import format_size
from thinwire.base.warning import log_warning
from thinwire.local_steps.worker.settings import Settings
from thinwire.local_steps.worker.site import Named, Site

LOG = logging.getLogger("thinwire")


class Summarized(Protocol):
    """The attributes of a worker that `announce` reads."""

    settings: Settings
    stats: Stats

    @property
    def round(self) -> int: ...

    @property
    def spans(self) -> Spans: ...

    @property
    def site(self) -> Site: ...

    @property
    def named(self) -> Named: ...

    @property
    def anchor(self) -> Tensor: ...

    @property
    def residual(self) -> Tensor | None: ...


def announce(run: Summarized, workers: str) -> Summary:
    """Logs a run's expected traffic, and returns a `Summary` that logs the total at its end.

    `workers` describes the group, such as "4 workers".
    """
    settings, d = run.settings, sum(p.numel() for _, p in run.named)
    when, C = round_length(settings.H), settings.compressor
    # Each rank of a site sends the update of its part.
    parts = d / max(1, run.spans.d)
    sizes = (round(parts * expected_bytes(c, run.spans)) for c in (C.in_round(0), C.settled))
    first, later = map(format_size, sizes)
    if run.site.size > 1:
        workers += f" of {run.site.size} ranks each"
    size = later if first == later else f"{first}, later {later}"
    about = "up to" if _may_shrink_much(C, run.spans) else "about"
    options, method = command_options(), method_in_words(settings)
    # Only a user who has chosen the method needs to see what it does.
    is_default = options and settings.preset and not settings.is_typed("compressor")
    # Joined machines have the same settings, so the first names them for all.
    (detail if options.get("join", {}).get("machine") else LOG.info)(
        "%s train %s parameters. After every %s each sends %s %s. Method: %s%s",
        workers, f"{d:,}", when, about, size, settings.preset if is_default else method,
        _typed(settings),
    )  # fmt: skip
    falls = f", and falls to {later} by round {C.changes[-1]}" if first != later else ""
    detail(
        "an update has %s %s%s; uncompressed it would have %s. Method: %s",
        about, first, falls, format_size(4 * d), method,
    )  # fmt: skip
    if settings.H == 1 and Identity() == C and settings.sources.get("compressor") == "default":
        log_warning(
            "extra-traffic",
            "this run saves nothing: with no method given, every step sends the whole model. Give "
            "a preset, such as **thinwire.isoloco(H=8)",
        )
    summary = Summary(run)
    finalize(run, summary.ended, run.stats, os.getpid())
    return summary


def method_in_words(settings: Settings) -> str:
    """Describes the method for the log: the preset's name, if any, and the compression."""
    C = settings.compressor.settled
    words = [settings.preset] if settings.preset else []
    if isinstance(C, ByTensor):
        words.append("a compressor for each tensor")
    elif Identity() == C:
        words.append("no compression")
    else:
        words.append(_kept(C) + _coded(C))
    if isinstance(settings.outer, Evened):
        off = " and ".join(settings.outer.without)
        words.append(f"without {off}" if off else "with orthogonalized updates")
    elif not (settings.preset or isinstance(settings.outer, (Average, Adopt))):
        words.append(f"with the outer step {type(settings.outer).__name__}")
    if not (settings.preset or isinstance(settings.exchange, (Auto, Hub))):
        words.append(f"over the exchange {type(settings.exchange).__name__}")
    return ", ".join(words)


def _kept(C: Compressor) -> str:
    S = C.sparsifier
    if not S.drops:
        return "all entries"
    if not isinstance(S, (TopK, RandK)):
        return f"the entries that {type(S).__name__} keeps"
    many = f"{100 * S.density:g} % of entries" if S.density else f"{S.k} entries of a {S.scope}"
    return f"the largest {many}" if isinstance(S, TopK) else f"a random {many}"


def _coded(C: Compressor) -> str:
    Q = C.quantizer
    if isinstance(Q, (Sign, TwoLevel)):
        return " in 2 bits each" if isinstance(Q, TwoLevel) else " in 1 bit each"
    return f" quantized by {type(Q).__name__}" if Q.scales else " unquantized"


def _typed(settings: Settings) -> str:
    """Returns a sentence with the options of `thinwire run` that have taken effect, or ""."""
    typed = ["the method"] * settings.is_typed("compressor")
    typed += [f"{n}={getattr(settings, n)!r}" for n in ("H", *SETTINGS) if settings.is_typed(n)]
    return f". From the command line: {', '.join(typed)}" if typed else ""


def round_length(H: HSchedule) -> str:
    """Returns the length of a round in words that can follow "after every".

    Example:
        >>> [round_length(H) for H in (1, 16, RandomGaps(8), Timed(seconds=60))]
        ['local step', '16 local steps', '1 to 8 local steps', '60 seconds']
        >>> round_length(((0, 1), (100, 8))), round_length(lambda round: 4 + round)
        ('local step (at first)', '4 local steps (at first)')
    """
    if isinstance(H, Timed):
        return f"{H.seconds:g} seconds"
    first = H_at(H, 0)
    steps = "local step" if first == 1 else f"{first} local steps"
    if isinstance(H, RandomGaps):
        return steps if first == 1 else f"1 to {steps}"
    return steps if isinstance(H, int) else f"{steps} (at first)"


def expected_bytes(C: Compressor, spans: Spans) -> int:
    """Estimates the size in bytes of an update's frame, without compressing an update.

    The positions of k out of n elements take about log2 C(n, k) bits; `nbytes` allows for a bitmap.
    Codes count at their full width, though entropy coding may shorten them.

    Args:
        C: the compressor of one round.
        spans: the tensors.

    Example:
        >>> from thinwire import Sign, TopK
        >>> expected_bytes(TopK(density=0.01) >> Sign(), Spans.of(1_000_000))
        11379
    """
    if isinstance(C, ByTensor):
        runs = C.runs(spans)
        return HEADER + sum(expected_bytes(run.compressor, run.spans) - HEADER for run in runs)
    most = HEADER + C.nbytes(spans)
    if not C.sends_index:
        return most
    at = C.layout(spans)
    domains = zip(at.domains.diff().tolist(), at.domain_counts.tolist(), strict=True)
    nats = sum(math.lgamma(n + 1) - math.lgamma(k + 1) - math.lgamma(n - k + 1) for n, k in domains)
    return most - max(0, at.index_bytes - math.ceil(nats / math.log(2) / 8))


def _may_shrink_much(C: Compressor, spans: Spans) -> bool:
    """Whether entropy coding may make frames far shorter than `expected_bytes`."""
    each = [run.compressor for run in C.runs(spans)] if isinstance(C, ByTensor) else [C]
    # TwoLevel fits its levels so that all four codes are frequent.
    return any(
        c.quantizer.coding == "smallest" and not isinstance(c.quantizer, TwoLevel) for c in each
    )


class Summary:
    """Checks at each `sync()` whether a run has sent enough to learn, and logs that at its end.

    Args:
        run: the worker, before its first round.

    Attributes:
        stages: the schedule that `H="auto"` has chosen, if any.
        what: the subject of the final log line, such as "training".
        speed_up: a sentence on the run's speedup; "" if that is unknown.
        lost_after: the number of rounds after which the worker last lost contact with the others.
    """

    def __init__(self, run: Summarized) -> None:
        self._start: Tensor | None = sampled(run.anchor)
        self._problem: str | None = None
        self.stages: Stages | None = None
        self.what = "training"
        self.speed_up = ""
        self.most_workers = 1
        self.lost_after: int | None = None

    def forget_start(self) -> None:
        """Disables the check: after a checkpoint is loaded, the model's total change is unknown."""
        self._start = None

    def look(self, run: Summarized) -> None:
        """Checks whether the run would have sent too little if it ended now."""
        if run.round > run.stats.rounds:
            self.forget_start()  # This worker has seen only a part of the run.
        if run.residual is not None and self._start is not None:
            now, left = sampled(run.anchor).to(self._start.device), sampled(run.residual)
            C, rounds = run.settings.compressor, run.stats.rounds
            self._problem = too_much_unsent(self._start, now, left, C, rounds)

    def ended(self, stats: Stats, process: int) -> None:
        """Logs the run's total traffic, and warns if it sent too little to learn."""
        if not stats.rounds or process != os.getpid():
            return
        error = ending_error()
        if self.lost_after == stats.rounds or is_lost_rank(error):
            return  # Keep the error as the last line, since other ranks' messages point to it.
        text = repr(stats)
        if join := command_options().get("join"):
            machines = self.most_workers if join.get("elastic") else join.get("machines", 1)
            # A ring all-reduce of the gradients of the same steps.
            ddp = 2 * (machines - 1) / machines * stats.fewer * stats.uplink
            saving = f". DDP among the machines would have sent {format_size(round(ddp))} each way"
            text = stats.traffic + saving * (ddp > 0 and not stats.unknown)
        if self.speed_up and error is None:
            text = f"{text}. {self.speed_up}"
        LOG.info("%s %s after %s", self.what, "ended" if error is None else "was cut short", text)
        if self.stages is not None:
            detail("to repeat this run bit for bit, give this as H: %s", self.stages.text)
        if self._problem is not None and error is None:
            log_warning("short-run", self._problem)


# A warning at the end of a run that has sent too little of its workers' updates. Error feedback
# keeps the part of an update that a round drops. If a run ends before most of that was sent, the
# model lacks most of the workers' progress, and nothing else would reveal it.

MOST = 0.5
"""A run was too short if its residual's norm exceeds this fraction of the model's total change."""
ENTRIES = 1 << 16
"""The maximum number of evenly spaced elements to compare, which represent the whole vector."""


def sampled(vector: Tensor) -> Tensor:
    """Returns a copy of at most 65536 elements of a vector, always at the same positions.

    Example:
        >>> sampled(torch.arange(200_000.0))[:3].tolist()
        [0.0, 4.0, 8.0]
    """
    return vector[:: -(-len(vector) // ENTRIES) or 1].clone()


def too_much_unsent(
    start: Tensor, end: Tensor, residual: Tensor, compressor: Compressor, rounds: int
) -> str | None:
    """Returns a warning, with what to change, if a run has sent too little to learn; else None.

    Args:
        start: the `sampled` model before the first round.
        end: the `sampled` model now.
        residual: the `sampled` residual of this worker now.
        compressor: the run's compressor.
        rounds: the number of rounds in the run.
    """
    moved, left = (float(torch.linalg.vector_norm(v.double())) for v in (end - start, residual))
    if not rounds or not left > MOST * moved:
        return None
    unsent = f"{left / moved:.1f} times as large as" if moved else "more than"
    return (
        f"this run was too short for its compressor: after {rounds} rounds, this worker's "
        f"residual (what it has not sent yet) is {unsent} all that the model has learned. "
        f"{_way_out(compressor)}"
    )


def _way_out(C: Compressor) -> str:
    if isinstance(C, ByTensor) or C.thins or not C.sparsifier.drops:
        return "Take more rounds, with fewer local steps each (H), or send more in each of them"
    density = getattr(C.sparsifier, "density", None) or 0.01
    return (
        f"Let the first rounds send more: {type(C.sparsifier).__name__}(density={density:g}, "
        f"thinning=0.75) in place of {C.sparsifier!r}"
    )
