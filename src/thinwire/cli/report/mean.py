"""The mean of several seeds: which runs count, up to which step, and values between logged steps.

Runs of one method seldom have one length. One was killed, one is still going on, one met its target
earlier. A mean over runs at different steps would be that of no step, so all are compared where all
have arrived, and a run that ended early is left out rather than cutting the others short.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass

from thinwire.runs import Run
from thinwire.runs.run import Line, finite


@dataclass(frozen=True)
class Point:
    """A mean over seeds, and the least and the greatest of them."""

    x: float
    y: float
    low: float
    high: float


Places = dict[float, tuple[float, float]]
"""x and y by the step at which they were measured."""


def compared(runs: Sequence[Run]) -> tuple[Run, ...]:
    """Returns the runs that count in a mean: all but those that ended before the others.

    A run counts as ended early where it is not done and others are that went further, or where it
    failed and others went further that are still going on.
    """
    if len(runs) < 2:
        return tuple(runs)
    for status in ("done", "unfinished"):
        whole = [arrived(run) for run in runs if run.status == status]
        if whole:
            return tuple(run for run in runs if run.status == status or arrived(run) >= min(whole))
    return tuple(runs)


def arrived(run: Run) -> float:
    """Returns the last place of a run that its log has: a step, or a number of lines."""
    lines = run.evaluations or run.rounds
    return _places(lines, _by_step([lines]))[-1] if lines else 0.0


def shared_end(runs: Sequence[Run]) -> list[list[Line]]:
    """Returns the evaluations of each run, up to the last step that all have evaluated."""
    every = [run.evaluations for run in runs if run.evaluations]
    if len(every) < 2:
        return every
    by_step = _by_step(every)
    places = [_places(lines, by_step) for lines in every]
    common = set(places[0]).intersection(*places[1:])
    end = max(common) if common else min(own[-1] for own in places)
    return [
        [line for line, place in zip(lines, own, strict=True) if place <= end]
        for lines, own in zip(every, places, strict=True)
    ]


def mean_curve(logs: Sequence[Sequence[Line]], x: str, y: str) -> list[Point]:
    """Returns the mean of y along x, as far as all runs have come.

    Where seeds were measured at different steps, the values between them are taken from the
    straight line: a sum of the nearest ones would jump.
    """
    by_step = _by_step(logs)
    own, lost = [], set[float]()
    for lines in logs:
        points: Places = {}
        for line, place in zip(lines, _places(lines, by_step), strict=True):
            if finite(line.get(x)) and finite(line.get(y)):
                points[place] = (line[x], line[y])
            elif y in line:
                lost.add(place)
        if points:
            own.append(points)
    if not own:
        return []
    begin, end = max(min(points) for points in own), min(max(points) for points in own)
    if begin > end:  # They have no step in common: the longest is drawn alone.
        own = [max(own, key=len)]
        begin, end = min(own[0]), max(own[0])
    # Where the run with the fewest lines has them, and at both ends.
    grid = {begin, end, *(place for place in min(own, key=len) if begin <= place <= end)}
    between = [(sorted(points), points) for points in own]
    curve = []
    for place in sorted(grid):
        if place in lost and len(own) > 1:
            continue
        xs, ys = zip(*(_at(places, points, place) for places, points in between), strict=True)
        curve.append(Point(mean(xs), mean(ys), min(ys), max(ys)))
    return curve


def mean(values: Sequence[float]) -> float:
    """Returns the mean, also of the largest floats there are, whose sum may be none."""
    total = sum(values)
    return total / len(values) if finite(total) else sum(value / len(values) for value in values)


def _by_step(logs: Sequence[Sequence[Line]]) -> bool:
    return all(finite(line.get("step")) for lines in logs for line in lines)


def _places(lines: Sequence[Line], by_step: bool) -> list[float]:
    """Returns the step of each line of a log, or the line numbers if some have no step."""
    return [line["step"] if by_step else number for number, line in enumerate(lines)]


def _at(places: Sequence[float], points: Places, place: float) -> tuple[float, float]:
    if place in points:
        return points[place]
    after = bisect_left(places, place)
    low, high = places[after - 1], places[after]
    part = (place - low) / (high - low)
    return tuple(a + part * (b - a) for a, b in zip(points[low], points[high], strict=True))  # type: ignore[return-value]
