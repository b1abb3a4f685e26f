"""`Measured` logs a `round` line for each of a worker's rounds, based on its actual frames."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import torch
from torch import Tensor

from thinwire.algorithm.compress.staged import in_stage
from thinwire.algorithm.exchange.hub import Head
from thinwire.algorithm.serialization.body import CLASSES, Reader
from thinwire.algorithm.serialization.frame import (
    BUFFER_PART,
    HEADER,
    Kind,
    address_of,
    part_of,
    peek_kind,
)
from thinwire.algorithm.serialization.sections import sections
from thinwire.algorithm.stats import KEYS, UP, RoundReport, frame_category
from thinwire.base.host import Bytes
from thinwire.base.schedules import sparsity_at
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.runs.log import RunLog

PAYLOADS = (KEYS[Kind.UPDATE], KEYS[Kind.REPAIR_REQUEST])


class Measured:
    """Logs one line per round, with the bytes sent by message class and optionally norms.

    A line has the `RoundReport`'s fields; `step`, the local steps so far; `header`, `index`,
    `scale` and `value`, the bytes of this worker's messages so far by class, which add up to its
    uplink; `staleness`, if a master or hub replies to each worker separately: how many updates of
    others the worker had missed when it sent its update. With `norms`, the line also has
    `delta_norm` and `residual_norm`. If there are several workers, `rank` is this worker's number.

    When a run is resumed with its log, the step and byte counts continue from the logged values.

    If several ranks hold a replica together, `shards` is their number. A round's bytes then cover
    all of these ranks, but classes and norms cover only this rank's part, so measure on rank 0.

    Counting by class costs time only for messages with both an index and entropy-coded values,
    whose index is decoded again. Norms cost a loop over the parameters before a round and one over
    the residual after it, each about as long as copying d float32, and one vector of memory.

    Args:
        optimizer: the worker's optimizer. Its existing `on_round` callback is still called.
        log: the log to write to; None to write nothing and only set `line`.
        norms: whether to measure ||delta|| and ||residual||.
        step: local steps done before, if the run is resumed; 0 for the log's own `from_step`.

    Example:
        >>> import tempfile, thinwire as tw
        >>> from pathlib import Path
        >>> model = torch.nn.Linear(40, 10)
        >>> inner = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> opt = tw.LocalSGD(model, inner, **tw.qsparse_local_sgd(H=1))
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     with tw.RunLog("mine", 0, {}, Path(folder) / "run.jsonl") as log:
        ...         measured = tw.Measured(opt, log, norms=True)
        ...         _ = model(torch.ones(1, 40)).sum().backward()
        ...         opt.step()
        >>> sum(measured.line[c] for c in ("header", "index", "scale", "value")) == opt.stats.uplink
        True
        >>> measured.line["delta_norm"] > measured.line["residual_norm"] > 0
        True
    """

    def __init__(
        self,
        optimizer: LocalSGD,
        log: RunLog | None = None,
        *,
        norms: bool = False,
        step: int = 0,
    ) -> None:
        self.line: dict[str, Any] = {}
        before = {} if log is None else log.last_round
        self.classes: Counter[str] = Counter({c: before.get(c) or 0 for c in CLASSES})
        self.step = step or (0 if log is None else log.from_step)
        self._optimizer, self._log, self._norms = optimizer, log, norms
        self._next, self._delta, self._staleness = optimizer.on_round, 0.0, 0
        optimizer.on_round = self._after
        optimizer.stats.witness = self._saw
        if norms:
            optimizer.runner.on_begin.append(self._before)

    def _before(self) -> None:
        self._delta = norm(self._optimizer.worker.learned())

    def _saw(self, frame: Bytes, made: bool) -> None:
        kind = frame_category(frame)
        if made and kind in UP:
            self.classes.update(self._sections(frame, kind))
        if not made and kind == Kind.ANCHOR.name:
            head = Head.read(Reader(memoryview(frame)[HEADER:], "reply"))
            self._staleness = head.version - head.since - head.taken

    def _sections(self, frame: Bytes, kind: str) -> dict[str, int]:
        o, part = self._optimizer, part_of(frame)
        parts, round, covered = o.worker.parts, address_of(frame).round, None
        turn = round // len(parts)
        C = in_stage(o.compressor, turn, sparsity_at(o.H, turn))
        if kind in PAYLOADS and part != BUFFER_PART:
            in_parts = peek_kind(frame) == Kind.PARTS
            spans = o.worker.whole_spans if in_parts else parts[round % len(parts)].spans
            covered = o.exchange.payload_spans(C, spans, o.worker.place[1], part)
        if covered is None:
            return {"header": HEADER, "value": len(frame) - HEADER}
        return sections(frame, C, covered)

    def _after(self, report: RoundReport) -> None:
        self.step += report.local_steps
        sent = asdict(report)
        site, (rank, N) = self._optimizer.worker.site, self._optimizer.worker.place
        self.line = {"step": self.step, **sent, **self.classes}
        if N * site.size > 1:
            self.line["rank"] = rank * site.size + site.rank
        if site.size > 1:
            self.line["shards"] = site.size
        if self._optimizer.exchange.hands_anchor:
            self.line["staleness"] = self._staleness
        if self._norms:
            self.line["delta_norm"] = self._delta
            residual = self._optimizer.worker.residual
            if residual is not None:
                self.line["residual_norm"] = norm(residual)
        if self._log is not None:
            self._log.write("round", **self.line)
        if self._next is not None:
            self._next(report)


def norm(vector: Tensor) -> float:
    """Returns ||vector||, summed in float64."""
    return float(torch.linalg.vector_norm(vector, dtype=torch.float64))


def consensus_distance(models: Sequence[Tensor]) -> float:
    """Returns how far workers' models are apart: sqrt(mean ||x_i - x||^2) / ||x||, x their mean.

    This takes two loops over all models, which must be in one process, as in a `LockStep`.

    Args:
        models: the flat parameters of each worker, (d,) float32.

    Example:
        >>> consensus_distance([torch.tensor([3.0, 4.0]), torch.tensor([3.0, 4.0])])
        0.0
    """
    mean = torch.stack(list(models)).double().mean(0)
    apart = sum(norm(x - mean) ** 2 for x in models) / len(models)
    return float(apart**0.5 / max(norm(mean), 1e-300))
