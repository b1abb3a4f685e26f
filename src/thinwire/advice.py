"""Logs and warnings about programs that run, but do less than they seem to.

Nothing here ends a run or changes it. Each warning appears once: on rank 0 alone if all ranks do
the same, else on each rank whose program does it.
"""

from __future__ import annotations

import gc
import logging
import math
import os
import sys
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar
from weakref import finalize

import torch
import torch.distributed as dist
from torch import Tensor, nn

from thinwire.compress import ByTensor, Compressor, TwoLevel
from thinwire.flat import Spans
from thinwire.settings import Settings
from thinwire.stats import Stats
from thinwire.units import format_size
from thinwire.value import H_at, Timed
from thinwire.wire.frame import HEADER

LOG = logging.getLogger("thinwire")
T = TypeVar("T")


def warn(text: str) -> None:
    """Warns, with the line of the user's program that led here."""
    frame, level = sys._getframe(1), 1
    while frame.f_back is not None and _is_library(frame.f_globals.get("__name__", "")):
        frame, level = frame.f_back, level + 1
    warnings.warn(text, UserWarning, stacklevel=level + 1)


class Run(Protocol):
    """What `announce` needs to know of a worker."""

    settings: Settings
    stats: Stats

    @property
    def place(self) -> tuple[int, int]: ...

    @property
    def spans(self) -> Spans: ...

    @property
    def anchor(self) -> Tensor: ...

    @property
    def residual(self) -> Tensor | None: ...


def announce(run: Run) -> Progress:
    """Logs what a run is about to send, and when it ends, what it has sent."""
    settings, d = run.settings, run.spans.d
    H, C = H_at(settings.H, 0), settings.compressor
    first, later = (format_size(expected_bytes(c, run.spans)) for c in (C.in_round(0), C.settled))
    size = later if first == later else f"{first}, falling to {later} by round {C.changes[-1]}"
    when = (
        f"{settings.H.seconds:g} seconds" if isinstance(settings.H, Timed) else f"{H} local steps"
    )
    about = "up to" if _may_shrink_much(C, run.spans) else "about"
    LOG.info(
        "%d workers train %s parameters. After every %s each sends an update of %s %s; "
        "uncompressed it would have %s. Method: %r, %r",
        run.place[1], f"{d:,}", when, about, size, format_size(4 * d), C, settings.exchange,
    )  # fmt: skip
    progress = Progress(run)
    finalize(run, progress.ended, run.stats, os.getpid())
    return progress


def expected_bytes(C: Compressor, spans: Spans) -> int:
    """Returns about how long the frame of an update is, without compressing one.

    The positions of k entries of n take about log2 C(n, k) bits; `nbytes` allows for a bitmap.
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


class Progress:
    """Checks at each `sync()` if a run has sent enough to learn; logs the result when it ends.

    Args:
        run: of this worker, before its first round.

    Attributes:
        sends_gradients: whether the program also sends whole gradients at every step.
    """

    def __init__(self, run: Run) -> None:
        self._start: Tensor | None = sampled(run.anchor)
        self._problem: str | None = None
        self.sends_gradients = False

    def forget_start(self) -> None:
        """Stops judging: after a checkpoint was loaded, how far the model has moved is unknown."""
        self._start = None

    def look(self, run: Run) -> None:
        """Judges the run as if it ended here."""
        if run.residual is not None and self._start is not None:
            now, left = sampled(run.anchor), sampled(run.residual)
            C, rounds = run.settings.compressor, run.stats.rounds
            self._problem = too_much_unsent(self._start, now, left, C, rounds)

    def ended(self, stats: Stats, process: int) -> None:
        """Logs what a run has sent, and whether that was too little."""
        if not stats.rounds or process != os.getpid():
            return
        more = ", gradients that DistributedDataParallel sent not counted"
        LOG.info("training ended after %r%s", stats, more if self.sends_gradients else "")
        if self._problem is not None:
            LOG.warning(self._problem)


def show_log() -> None:
    """Shows thinwire's log, a few lines a run, if the program has not set up logging itself."""
    if not (LOG.handlers or LOG.level or logging.getLogger().handlers):
        screen = _Screen()
        screen.setFormatter(logging.Formatter("thinwire: %(message)s"))
        LOG.addHandler(screen)
        LOG.setLevel(logging.INFO)


class _Screen(logging.StreamHandler):  # type: ignore[type-arg]
    """Writes to standard error until the program sets up logging of its own."""

    def emit(self, record: logging.LogRecord) -> None:
        if not logging.getLogger().handlers:
            super().emit(record)


def _is_library(module: str) -> bool:
    return module.partition(".")[0] in (
        "thinwire",
        "thinwire_cli",
        "torch",
        "contextlib",
        "functools",
    )


def launched_with_others() -> bool:
    """Returns whether a launcher such as torchrun has started this as the first of many ranks."""
    return os.environ.get("RANK") == "0" and os.environ.get("WORLD_SIZE", "1") not in ("", "1")


def gradient_senders(
    params: Sequence[Tensor], across: Sequence[int]
) -> list[nn.parallel.DistributedDataParallel]:
    """Returns the DDP modules that send gradients of these parameters between the same ranks.

    Such a module may be made before or after the optimizer, and leaves no mark on the parameters.
    So this looks once through all objects of the program.

    Args:
        params: the model's parameters.
        across: the ranks that exchange rounds, as numbered among all processes.
    """
    ours, ranks, found = {id(p) for p in params}, set(across), []
    for held in objects_of(nn.parallel.DistributedDataParallel):
        theirs = set(dist.get_process_group_ranks(held.process_group))
        shares = len(ranks & theirs) > 1 and any(id(p) in ours for p in held.parameters())
        if shares and held.require_backward_grad_sync:
            found.append(held)
    return found


def objects_of(kind: type[T]) -> list[T]:
    """Returns all objects of a class that exist in the program."""
    # Not isinstance: it asks lazy objects for their class, and some of them then import modules.
    # Not issubclass: for an abstract class it takes a second per million objects.
    return [held for held in gc.get_objects() if kind in type(held).__mro__]


@dataclass(eq=False)
class Unsent:
    """Counts local steps that no round has sent yet, and warns if they are about to be lost.

    Args:
        steps: how many.
        saved: whether the optimizer's state has been saved since the last of them.
        exported: whether the model has been saved since, and the optimizer's state has not.
        warned: whether the program was warned of that.
        reads_agreed: whether `model.state_dict()` now returns the model that all agree on.
        process: the one that made the optimizer; a forked child does not count.
    """

    steps: int = 0
    saved: bool = False
    exported: bool = False
    warned: bool = False
    reads_agreed: Callable[[], bool] = bool
    process: int = field(default_factory=os.getpid)

    def stepped(self) -> None:
        """Counts a local step; warns if the model was saved just before it."""
        self.warn_of_export()
        self.steps, self.saved = self.steps + 1, False

    def sent(self) -> None:
        """Resets the count after a round has sent the steps."""
        self.warn_of_export()
        self.steps, self.saved = 0, False

    def state_saved(self) -> None:
        """Notes that the optimizer's state, which holds these steps, was saved."""
        self.saved, self.exported = True, False

    def model_saved(self, pickled: bool = False) -> None:
        """Notes that the program has read the model's state, perhaps to save it.

        Args:
            pickled: whether the module itself was pickled, with this rank's own parameters.
        """
        if self.steps and not self.saved and os.getpid() == self.process:
            self.exported = pickled or not self.reads_agreed()

    def warn_of_export(self) -> None:
        """Warns if the model was saved between two rounds."""
        if self.exported and not self.warned:
            self.warned = True
            warn(
                f"the model was saved after {self.steps} local steps that no round has sent: it "
                "is this rank's alone. Save it inside `with optimizer.agreed_model():`, on all "
                "ranks of a site. To resume later, save each rank's optimizer.state_dict(), too"
            )
        self.exported = False

    def ended(self) -> None:
        """Warns, when the optimizer is gone, that local steps are lost with it."""
        failed = hasattr(sys, "last_value") or sys.exc_info()[0] is not None
        if not self.steps or self.saved or failed or os.getpid() != self.process:
            return
        LOG.warning(
            "the optimizer ended with %d local steps that no round has sent: the ranks' models "
            "differ by them. Call optimizer.sync() on all ranks after the last step", self.steps,
        )  # fmt: skip


class SaveHook:
    """Lets `Unsent` know when a module's state is read; in a copy of the module it does nothing.

    Hooks are pickled and copied with their module, and a copy must work without thinwire.
    """

    def __init__(self, unsent: Unsent) -> None:
        self._unsent = unsent

    def __call__(self, module: nn.Module, prefix: str, keep_vars: bool) -> None:
        """Notes that the module's state is being read."""
        self._unsent.model_saved()

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        """Returns a callable that accepts any three arguments and does nothing."""
        return slice

    def __reduce__(self) -> tuple[Any, ...]:
        """Notes that the module is being pickled; the unpickled hook does nothing."""
        self._unsent.model_saved(pickled=True)
        return type, (slice(None),)


# A warning at the end of a run that has sent too little of what its workers learned. Error
# feedback keeps what a round leaves out. If a run ends before most of that was sent, the model
# knows little of what its workers learned, and nothing else would show it.

MOST = 0.5
"""A run was too short if its residual is longer than this times the way that the model moved."""
ENTRIES = 1 << 16
"""The most entries of a vector that are compared, evenly spread: they show as much as all."""


def sampled(vector: Tensor) -> Tensor:
    """Returns a copy of at most 65536 entries of a vector, always the same ones.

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
        start: what was `sampled` of the model before the first round.
        end: of the model now.
        residual: of this worker's residual now.
        compressor: of the run.
        rounds: how many the run had.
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
