"""The parts of the default that the suite switches off in turn, and the warnings of a run."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager

HEURISTICS = {
    "boost": "missing_steps",
    "brake": "damping",
    "lookahead": "lookahead",
    "correction": "drift_correction",
}
"""What `without=` takes, by its name in stored rows."""


@contextmanager
def logged_warnings() -> Iterator[set[str]]:
    """Collects the names of the warnings of a `with` block."""
    names: set[str] = set()

    class Collector(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            names.update(re.findall(r"\[([a-z-]+)\]$", record.getMessage()))

    log = logging.getLogger("thinwire")
    log.addHandler(collector := Collector())
    try:
        yield names
    finally:
        log.removeHandler(collector)
