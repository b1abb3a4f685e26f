"""From the scoreboard's stored rows: how long each method takes to DDP's final quality."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from stored import Row, find

NAME, COMMAND = "scoreboard", "python bench/scoreboard/run.py"
SLOW = "20 Mbit/s, 50 ms"
LINES = {SLOW: (20e6, 0.05)}
"""Bits a second, and seconds of a round trip."""
ALONE = "one machine alone"
DILOCO = "torchft DiLoCo"
STREAMING = "torchft DiLoCo, streaming"
PEERS = ("DDP", "DDP, fp16 hook", "PowerSGD", "post-local SGD", DILOCO)
OUTER = ((1.0, 0.2), (1.0, 0.5), (0.9, 0.7), (0.7, 0.9), (0.4, 0.9))
"""Pairs of outer learning rate and Nesterov momentum. DiLoCo's paper has (0.7, 0.9)."""
FIELDS = ("method", "lr", "size", "outer")


class Race(NamedTuple):
    """Where a task is timed.

    Args:
        model: its name on the page.
        parameters: of that model.
        hosts: that share each batch.
        lines: keys of `LINES`.
    """

    model: str
    parameters: int
    hosts: int
    lines: tuple[str, ...]


RACES = {"resnet-sgd": Race("tiny ResNet", 70_378, 4, (SLOW,))}


class Entry(NamedTuple):
    """What one setting needs on one line; zeros if it did not reach DDP's quality."""

    setting: tuple[str, float, int, int]
    steps: float = 0
    seconds: float = 0
    bytes: float = 0
    how: str = "not reached"

    @property
    def method(self) -> str:
        return self.setting[0]

    @property
    def is_peer(self) -> bool:
        return self.method in PEERS


def quality(row: Row) -> float:
    """Returns a run's accuracy, or minus its loss: higher is better."""
    found = row.get("accuracy", -row["loss"])
    return -math.inf if math.isnan(found) else found


def steps_to(runs: Sequence[Row], target: float, name: str = "steps") -> float | None:
    """Returns a figure of the run that would end at the target, between the two either side.

    Example:
        >>> runs = [{"steps": 100, "loss": 3.0}, {"steps": 400, "loss": 2.0}]
        >>> round(steps_to(runs, -2.5)), steps_to(runs, -1.0)
        (200, None)
    """
    for short, long in pairwise(sorted(runs, key=lambda run: run["steps"])):
        if quality(short) < target <= quality(long):
            share = 1 - (quality(long) - target) / (quality(long) - quality(short))
            return short[name] * (long[name] / short[name]) ** share
    return None


def entries(rows: Sequence[Row], line: str) -> Iterator[Entry]:
    """Yields each setting that was timed on a line, given the rows of one task."""
    (ddp,) = find(rows, kind="tuned", method="DDP")
    target = ddp["quality"]
    for probe in find(rows, kind="probe", line=line):
        same = {name: probe[name] for name in FIELDS}
        setting, whole = tuple(same.values()), find(rows, kind="run", line=line, **same)
        if probe["size"]:
            steps = steps_to(find(rows, kind="run", line="", **same), target)
        else:
            steps = find(rows, kind="run", line="", method="DDP")[0]["steps"]
        if steps is None:
            yield Entry(setting)
            continue
        # A whole run has a whole number of rounds, so it is a few steps longer or shorter.
        timed, how = (whole[0], "whole run") if whole else (probe, "extrapolated")
        scaled = (timed[name] * steps / timed["steps"] for name in ("seconds", "bytes"))
        yield Entry(setting, steps, *scaled, how)
    if own := find(rows, kind="run", line=line, method="thinwire"):
        setting = tuple(own[0][name] for name in FIELDS)
        found = [steps_to(own, target, name) for name in ("steps", "seconds", "bytes")]
        yield Entry(setting) if None in found else Entry(setting, *found, "between two whole runs")


def fastest(rows: Sequence[Row], task: str, line: str) -> dict[str, Entry]:
    """Returns each method's fastest setting on a line, the fastest method first."""
    found: dict[str, Entry] = {}
    for entry in sorted(entries(find(rows, task=task), line), key=lambda e: e.seconds or math.inf):
        found.setdefault(entry.method, entry)
    return found
