"""The stored format of a machine's *history*: its progress and its events over all its starts.

It is one JSON list of `Point` rows and `Event` rows, which are told apart by their length.
meter.py builds it.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from thinwire.base.text import one_line
from thinwire.cli.join.heartbeat import MAX_REASON, has_type, parse_json

HISTORY_LIMIT = 1 << 16
"""The maximum size in bytes of a history. Larger objects are ignored."""


class Point(NamedTuple):
    """One point of a machine's history, with fields from its heartbeat. None means unknown."""

    time: float
    start: int
    step: int
    loss: float | None
    speed: float
    waiting: float
    share: float | None = None
    bits: float | None = None


class Event(NamedTuple):
    """An event on a machine, such as "has failed". It is stored with the history's points."""

    time: float
    step: int
    text: str


def read_history(data: bytes | None) -> list[Point]:
    """Parses the points of a stored history; returns [] if it is damaged or too large."""
    # A row may lack the last two fields, which have defaults.
    points = (Point(*row) for row in _rows(data) if 6 <= len(row) <= 8)
    return [point for point in points if _is_point(point)]


def read_events(data: bytes | None) -> list[Event]:
    """Parses the events of a stored history; returns [] if it is damaged or too large."""
    events = (Event(*row) for row in _rows(data) if len(row) == 3)
    valid_events = (event for event in events if all(map(has_type, event, (float, int, str))))
    return [event._replace(text=one_line(event.text, MAX_REASON)) for event in valid_events]


def _rows(data: bytes | None) -> list[list[Any]]:
    rows = parse_json(data, HISTORY_LIMIT)
    return [row for row in rows if isinstance(row, list)] if isinstance(rows, list) else []


def _is_point(point: Point) -> bool:
    values = point._replace(loss=point.loss or 0, share=point.share or 0, bits=point.bits or 0)
    return all(has_type(value, float) for value in values)
