"""Switches one heuristic of the default off, and observes which ones act in a run."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from thinwire.algorithm import boost, brake, evening, unlike
from thinwire.replica import drift

HEURISTICS = ("boost", "brake", "lookahead", "correction")


class Observed(logging.Handler):
    """The heuristics that have acted, and the names of the warnings that were logged."""

    def __init__(self) -> None:
        super().__init__()
        self.acted = {"lookahead"}
        self.warnings: set[str] = set()

    def emit(self, record: logging.LogRecord) -> None:
        # A task of suite.md ends without a last round, which the command would run.
        names = re.findall(r"\[([a-z-]+)\]$", record.getMessage())
        self.warnings |= set(names) - {"unsent-steps"}


@contextmanager
def observed(off: str = "") -> Iterator[Observed]:
    """Observes the runs of a `with` block, in which this one of `HEURISTICS` is off."""
    seen = Observed()
    next_boost = boost.Boost.after
    next_brake = brake.Brake.after
    begin_correction = drift.Drift.begin

    def boosted(old: boost.Boost, *arguments: Any) -> boost.Boost:
        new = old if off == "boost" else next_boost(old, *arguments)
        if new.factor > 1:
            seen.acted.add("boost")
        return new

    def braked(old: brake.Brake, values: Any, *arguments: Any) -> brake.Brake:
        new = replace(old, values=values) if off == "brake" else next_brake(old, values, *arguments)
        if new.factors.min() < 1:
            seen.acted.add("brake")
        return new

    def corrected(own: drift.Drift) -> None:
        seen.acted.add("correction")
        begin_correction(own)

    unreachable = 2.0 if off == "correction" else None  # No cosine is so high.
    with (
        patch.object(boost.Boost, "after", boosted),
        patch.object(brake.Brake, "after", braked),
        patch.object(drift.Drift, "begin", corrected),
        patch.object(evening.Gain, "lead", 0.0 if off == "lookahead" else evening.Gain.lead),
        patch.object(unlike, "LASTING", unreachable or unlike.LASTING),
        patch.object(unlike, "IN_SEGMENT", unreachable or unlike.IN_SEGMENT),
        patch.object(logging.getLogger("thinwire"), "handlers", [seen]),
    ):
        yield seen
