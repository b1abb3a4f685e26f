"""The files through which runs.py lets loops.py take steps, and learns what they have cost.

Many scripts load their libraries side by side, and are then timed one after the other.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, NamedTuple

from thinwire.base.files import write_atomically

ORDER = "order.json"
REPORT = "report.json"
POLL_SECONDS = 0.02


class Order(NamedTuple):
    """What all machines of a run may do.

    Args:
        steps: they pause once they have taken this many.
        step_bytes: what the bare exchange sends in a step.
    """

    steps: int = 0
    step_bytes: int = 0


class Report(NamedTuple):
    """What a machine has done so far.

    Args:
        seconds: the duration of each step.
        sent: the bytes that its link has carried in each step.
        samples: the share of a batch that it has computed in each step.
        loss: on held-out data, once the training has ended.
        checksum: of the trained weights.
        peak_bytes: the most GPU memory that its tensors have taken.
    """

    seconds: list[float]
    sent: list[int]
    samples: list[float]
    loss: float | None = None
    checksum: int = 0
    peak_bytes: int = 0


def write(file: Path, message: Order | Report) -> None:
    write_atomically(file, json.dumps(message._asdict()).encode())


def read[M](file: Path, kind: type[M]) -> M | None:
    fields: Any = json.loads(file.read_text(encoding="utf-8")) if file.exists() else None
    return None if fields is None else kind(**fields)
