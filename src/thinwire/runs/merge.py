"""Merges logs into runs: joins resumptions in order, keeps one rank's log, and drops copies.

Each time a run's program starts, it writes a *piece* of a log, either after the previous piece in
the same file or in a new file. Pieces belong together if task, method, seed and model agree, and

- one begins after a step that another had reached: it continues that run;
- several ranks wrote them at the same time: the first rank's piece is used;
- one begins with all lines of the other: the other is a copy, and the longer piece is used.

Two runs that both began at the first step remain separate, even if they have the same seed.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path

from thinwire.base.text import one_line
from thinwire.runs.run import Line, Run, finite, names_of

RANKS = ("rank", "local_rank", "global_rank")
"""Settings that name the rank that wrote a log, and do not change the run."""
APART = 60.0
"""The allowed lag in seconds between ranks that start together; loading a model takes time."""
NAMED = 3
"""The maximum number of logs that a note lists by name. Further logs are only counted."""
_RANK = re.compile(r"(?:^|[^a-z])(?:rank|worker|process|proc)[-_. ]?([0-9]{1,6})(?![0-9])", re.I)


@dataclass(eq=False)
class Piece:
    """The part of a run's log that one start of the program has written.

    Args:
        run: a `Run` with only the lines of this piece.
        time: the piece's start time in seconds; None if the log does not record it.
        at: the local step after which the piece continues a run, if the log records it.
        before: the run's previous piece in the same file.
    """

    run: Run
    time: float | None = None
    at: float | None = None
    before: Piece | None = None

    @property
    def lasted(self) -> float:
        """Seconds from the piece's start to its last line."""
        lines = [*self.run.rounds[-1:], *self.run.evaluations[-1:]]
        return max((line["t"] for line in lines if finite(line.get("t"))), default=0.0)

    @property
    def rank(self) -> int | None:
        """The rank that wrote this piece, if the log or its file name shows it."""
        own = self.run.rounds[0].get("rank") if self.run.rounds else None
        settings = (self.run.settings.get(key) for key in RANKS)
        found = [*(n for n in (own, self.run.head.get("rank"), *settings) if finite(n))]
        if found:
            return int(found[0])
        named = _RANK.findall("/".join(self.run.file.parts[-2:]))
        return int(named[-1]) if named else None

    @property
    def first(self) -> float:
        """The position (step, epoch or round) of the piece's first line, or 0."""
        lines = self.run.rounds or self.run.evaluations
        return next(iter(places(lines[:1], place_key(lines))), 0.0)

    @property
    def begin(self) -> float | None:
        """The local step after which this piece resumes a run; 0 for a new run, None if unknown."""
        if self.at is not None:
            return self.at
        line = self.run.rounds[0] if self.run.rounds else {}
        step, local = line.get("step"), line.get("local_steps")
        if line.get("round") == 0:
            return 0.0
        if finite(step) and finite(local) and step > local:
            return float(step - local)
        return None

    @property
    def resumed(self) -> bool:
        """Whether the piece's own lines show that it continues a run."""
        number = self.run.rounds[0].get("round") if self.run.rounds else None
        return bool(self.begin) or (finite(number) and number > 0)


Chain = list[Piece]
"""The pieces of one run, in order."""
Names = dict[Path, str]
"""The name of each log in notes."""
Notes = dict[str, list[str]]
"""Notes on merged logs, by kind. Each kind becomes one sentence for all runs of a folder."""
COPIES = "Copies of other logs, which are left out"
SEVERAL = "Logs of several ranks of one run, of which the first rank's is read"
RESUMED = "Runs that were resumed, and are each read as one run"
AGAIN = "These counts started at 0 again at a resume, so their earlier totals are added"


def settings_of(run: Run) -> str:
    """Returns a run's settings without seed, notes and rank, as text to compare."""
    left_out = ("seed", "notes", *RANKS)
    return json.dumps(
        {k: v for k, v in run.settings.items() if k not in left_out}, sort_keys=True, default=str
    )


def join(pieces: Sequence[Piece]) -> tuple[list[Run], list[str]]:
    """Returns the runs that these pieces form, and sentences about what was joined or left out."""
    chains: list[Chain] = []
    of: dict[int, Chain] = {}
    for piece in pieces:
        if piece.before is None:
            chains.append([])
        of[id(piece)] = chains[-1] if piece.before is None else of[id(piece.before)]
        of[id(piece)].append(piece)
    order = {id(piece): number for number, piece in enumerate(pieces)}
    names = names_of([piece.run.file for piece in pieces])
    notes: Notes = defaultdict(list)
    groups: dict[tuple[str, ...], list[Chain]] = defaultdict(list)
    for chain in chains:
        run = chain[0].run
        groups[run.task, run.method, str(run.head.get("parameters"))].append(chain)
    joined: list[Chain] = []
    for group in groups.values():
        alone = _one_rank(_no_copy(group, names, notes), names, notes)
        joined += _resumed(alone, names, notes)
    joined.sort(key=lambda chain: order[id(chain[0])])
    runs = [_one_run(chain, names, notes) for chain in joined]
    return [run for run in runs if run.drawable], [
        f"{what}: {_some(found, '; ')}." for what, found in notes.items()
    ]


def _no_copy(chains: list[Chain], names: Names, notes: Notes) -> list[Chain]:
    """Leaves out copies, such as a backup that was made while the run went on."""
    by_first: dict[str, list[Chain]] = defaultdict(list)
    for chain in chains:
        run = chain[0].run
        by_first[repr((run.head, run.rounds[:1], run.evaluations[:1]))].append(chain)
    left: set[int] = set()
    for alike in by_first.values():
        alike.sort(key=lambda chain: (len(chain), len(_lines(chain[-1]))), reverse=True)
        for number, chain in enumerate(alike):
            same = (c for c in alike[:number] if id(c) not in left and _same(c[0], chain[0]))
            if chain[0].run.drawable and (other := next(same, None)) is not None:
                left.add(id(chain))
                notes[COPIES].append(f"{names[chain[0].run.file]} of {names[other[0].run.file]}")
    return [chain for chain in chains if id(chain) not in left]


def _same(a: Piece, b: Piece) -> bool:
    """Whether one of two pieces begins with all lines of the other."""
    pairs = ((a.run.rounds, b.run.rounds), (a.run.evaluations, b.run.evaluations))
    return all(repr(x) == repr(y) for old, new in pairs for x, y in zip(old, new, strict=False))


def _lines(piece: Piece) -> list[Line]:
    return [*piece.run.rounds, *piece.run.evaluations]


def _one_rank(chains: list[Chain], names: Names, notes: Notes) -> list[Chain]:
    """Keeps only the first rank's log if several ranks wrote one of the same run."""
    by_settings: dict[str, list[Chain]] = defaultdict(list)
    for chain in chains:
        by_settings[settings_of(chain[0].run)].append(chain)
    left: set[int] = set()
    for alike in by_settings.values():
        starts: list[list[Chain]] = []
        for chain in alike:
            of = (s for s in starts if all(_together(other[0], chain[0]) for other in s))
            if (start := next(of, None)) is None:
                starts.append([chain])
            else:
                start.append(chain)
        for start in starts:
            if len(start) > 1:
                start.sort(key=lambda c: (not c[0].run.evaluations, c[0].rank or 0))
                left |= {id(chain) for chain in start[1:]}
                others = [names[chain[0].run.file] for chain in start[1:]]
                notes[SEVERAL].append(f"{names[start[0][0].run.file]}, not {_some(others)}")
    return [chain for chain in chains if id(chain) not in left]


def _together(a: Piece, b: Piece) -> bool:
    """Whether two logs were written by different ranks of the same run."""
    if a.rank is not None and a.rank == b.rank:
        return False
    sure = a.rank is not None and b.rank is not None
    if a.run.seed != b.run.seed and not _own_seeds(a, b):
        return False
    if a.time is None or b.time is None:
        return sure
    early, late = (a, b) if a.time <= b.time else (b, a)
    apart, lasted = abs(a.time - b.time), early.lasted
    if sure:
        return apart <= lasted + APART
    # Without ranks, only timing can tell: a second run with the same seed starts after the first.
    # If rounds took time, each rank is a process, which needs more than a second to start.
    processes = all(x.run.rounds and x.run.rounds[0].get("took") for x in (early, late))
    return apart + 1 < lasted or (apart <= 1 and processes)


def _own_seeds(a: Piece, b: Piece) -> bool:
    """Whether two logs come from ranks of one run whose seeds are a base seed plus the rank.

    Only a rank in a `round` line proves this, since a number in a file name may count seeds.
    """
    ranks = [p.run.rounds[0].get("rank") if p.run.rounds else None for p in (a, b)]
    seeds = [p.run.seed for p in (a, b)]
    if not all(map(finite, (*ranks, *seeds))):
        return False
    return bool(seeds[1] - seeds[0] == ranks[1] - ranks[0])  # type: ignore[operator]


def _resumed(chains: list[Chain], names: Names, notes: Notes) -> list[Chain]:
    """Joins resumptions that have files of their own to the runs that they continue."""
    timed = all(chain[0].time is not None for chain in chains)

    def when(chain: Chain) -> tuple[float, float]:
        piece = chain[0]
        return (piece.time or 0.0) if timed else 0.0, piece.begin or piece.first

    runs: list[Chain] = []
    for chain in sorted(chains, key=when):
        piece = chain[0]
        settings = settings_of(piece.run)
        # Prefer the run with the most similar settings, and among those the newest.
        fitting = [run for run in reversed(runs) if _goes_on(piece, run, settings)]
        if not fitting:
            runs.append(list(chain))
            continue
        run = min(fitting, key=lambda run: _differing(piece.run, run[-1].run))
        runs.append([*run, *chain])
        # Two resumptions of one snapshot are separate runs if their settings differ. Otherwise the
        # later one replaces the earlier one.
        again = piece.begin is not None and piece.begin <= (run[-1].begin or 0.0)
        if again and settings_of(run[-1].run) != settings:
            runs[-1] = [*(p for p in run if (p.begin or 0.0) < (piece.begin or 0.0)), *chain]
        else:
            runs = [other for other in runs if other is not run]
    return runs


def _goes_on(piece: Piece, run: Chain, settings: str) -> bool:
    """Whether a piece continues the given run."""
    last = run[-1]
    if piece.run.seed != last.run.seed:
        return False
    if (
        piece.time is not None
        and last.time is not None
        and piece.time + 5 < last.time + last.lasted
    ):
        return False  # It began while the other was still running.
    if piece.resumed:
        if piece.begin is not None:
            return (run[0].begin or 0.0) < piece.begin
        first, number = ((p.run.rounds or [{}])[0].get("round") for p in (run[0], piece))
        return finite(first) and finite(number) and first < number
    if piece.begin == 0 or settings_of(last.run) != settings:
        return False
    # The log does not record a resumption. A second run with these settings would have its first
    # line at the same position as this run; a resumption has it later.
    old, new = (p.run.rounds or p.run.evaluations for p in (run[0], piece))
    by = place_key(old, new)
    before = [place for p in run for place in places(p.run.rounds or p.run.evaluations, by)]
    here = places(new, by)
    if not here or not before or here[0] <= before[0]:
        return False
    return here[0] > max(before) or here[0] - spacing(new, by) >= before[0]


def _differing(a: Run, b: Run) -> int:
    """Returns in how many settings two runs differ."""
    ours, theirs = a.settings, b.settings
    return sum(ours.get(key) != theirs.get(key) for key in {*ours, *theirs} - {"seed", *RANKS})


def _one_run(chain: Chain, names: Names, notes: Notes) -> Run:
    """Merges a chain into one run, and adds notes on its files and on counters that restarted."""
    run = chain[0].run
    again: dict[str, None] = {}
    steps: list[str] = []
    for piece in chain[1:]:
        run, at, counts = go_on(run, piece.run, piece.begin)
        again |= dict.fromkeys(counts)
        steps += [f"{at:g}"] if counts and at is not None else []
    files = list(dict.fromkeys(piece.run.file for piece in chain))
    first = names[files[0]]
    if len(files) > 1:
        others = [names[file] for file in files[1:]]
        notes[RESUMED].append(f"{first} continues in {_some(others)}")
    if again:
        keys = ", ".join(one_line(key, 60) for key in again)
        where = f" after step {_some(list(dict.fromkeys(steps)))}" if steps else ""
        notes[AGAIN].append(f"{keys} in {first}{where}")
    return run


def _some(names: Sequence[str], between: str = ", ") -> str:
    more = len(names) - NAMED
    return between.join([*names[:NAMED], *([f"{more:,} more"] if more > 0 else [])])


# The functions below join the logs of a resumed run, so that no step appears twice and no counter
# restarts. Programs count bytes and seconds themselves, and some restart at 0 when resumed. After
# a resumption, a counter that continues is near its last value, and one that restarted is near 0.
# The earlier total is added to a counter that restarted.

PLACES = ("step", "epoch", "round")
"""Keys that give a line's position in a run, the most reliable first."""
BYTES = ("uplink", "sent", "busiest_link")
"""Keys of an evaluation that count bytes from the start of a run."""
COUNTS = (*BYTES, "received", "ddp_link", "bits", "seconds", "link_seconds", "tokens", "epoch")
"""Keys of an evaluation whose values only grow."""
CLASSES = ("header", "index", "scale", "value")
"""Keys of a round whose values only grow: bytes so far by class."""


def place_key(*logs: Sequence[Line]) -> str:
    """Returns the most reliable position key that all the given logs have, or "step"."""
    logs = tuple(lines for lines in logs if lines)
    every = (k for k in PLACES if all(any(finite(x.get(k)) for x in lines) for lines in logs))
    return next(every, PLACES[0])


def places(lines: Sequence[Line], key: str) -> list[float]:
    """Returns the position under `key` of each line that has one."""
    return [line[key] for line in lines if finite(line.get(key))]


def spacing(lines: Sequence[Line], key: str) -> float:
    """Returns the distance between the first two positions; 0 if there are fewer than two."""
    first = places(lines[:9], key)[:2]
    return first[1] - first[0] if len(first) > 1 else 0.0


def go_on(run: Run, more: Run, at: float | None) -> tuple[Run, float | None, list[str]]:
    """Appends a resumption to a run.

    Args:
        run: the run up to the resumption.
        more: the lines that the resumed program wrote.
        at: the local step after which the run continues; None if the log does not record it.

    Returns:
        The joined run; the step after which it continued, if known; and the keys of the counters
        that had restarted at 0.
    """
    rounds, tests = more.rounds, more.evaluations
    if at is None and rounds and finite(number := rounds[0].get("round")):
        same = (line.get("step") for line in run.rounds if line.get("round") == number - 1)
        at = next((step for step in same if finite(step)), None)
    if at is not None:
        steps, tested = places(rounds, "step"), places(tests, "step")
        # The program's own count of steps may have started again, too.
        again = bool(steps) and steps[0] <= at
        if again:
            rounds = _more(rounds, {"step": at})
        if tested and (tested[0] < at or (again and tested[-1] <= steps[-1])):
            tests = _more(tests, {"step": at})
    old = _kept(run.rounds, rounds, at)
    dropped = run.rounds[len(old) :]
    # Evaluations without a step are placed between the rounds by their time.
    until = next((line["t"] for line in dropped if finite(line.get("t"))), inf)
    tested_before = _kept(run.evaluations, tests, at, until)
    times = [line["t"] for line in (*old[-1:], *tested_before[-1:]) if finite(line.get("t"))]
    # Each process counts its seconds from its own start.
    clock = {"t": max(times, default=0.0)}
    classes = _missing_classes(run.rounds, old, rounds, at)
    missing = _missing(run.evaluations, tested_before, tests, at, COUNTS)
    whole = replace(
        more,
        rounds=[*old, *_more(rounds, {**classes, **clock})],
        evaluations=[*tested_before, *_more(tests, {**missing, **clock})],
        result=more.result or run.result,
    )
    return whole, at, list(missing)


def _kept(old: list[Line], new: Sequence[Line], at: float | None, until: float = inf) -> list[Line]:
    """Returns the lines before a resumption, except for the lines of repeated steps.

    Lines are in chronological order, so everything from the first repeated step on is dropped.
    """
    key = place_key(old, new)
    first = min(places(new[:1], key), default=inf)
    if key != "step":
        # Epochs may start again, too; then their numbers do not show what was repeated.
        at, first = (
            None,
            inf if until < inf or first <= min(places(old, key), default=inf) else first,
        )
    for number, line in enumerate(old):
        place = line.get(key)
        late = finite(place) and (place >= first or (at is not None and place > at))
        if late or (key != "step" and finite(line.get("t")) and line["t"] >= until):
            return old[:number]
    return old


def _missing(
    old: list[Line], kept: list[Line], new: Sequence[Line], at: float | None, keys: Sequence[str]
) -> dict[str, float]:
    """Returns the offset to add to each counter that restarted at 0 on resumption, by key."""
    by = place_key(old, new)
    here = places(new, by)
    if not here or not kept:
        return {}
    apart = spacing(new, by) or spacing(old, by)
    last = places(kept, by)
    if by != "step":
        at = None
        if last and here[0] <= last[-1]:  # The epochs themselves started again.
            shift = last[-1] + apart - here[0]
            new, here = _more(new, {by: shift}), [place + shift for place in here]
            more = _missing(old, kept, new, None, [key for key in keys if key != by])
            return {by: shift, **more}
    if at is None:
        at = max(last[-1] if last else 0.0, here[0] - apart)
        # Between two evaluations, only extrapolating the byte counts shows where they were 0.
        zeros = (_zero(_points(new, by, key)) for key in BYTES)
        at = next((zero for zero in zeros if zero is not None and zero > at), at)
    found: dict[str, float] = {}
    for key in keys:
        before, after = _points(old, by, key), _points(new, by, key)
        if key == by or not before or not after:
            continue
        was, (place, value) = _at(before, at), after[0]
        pace = (after[1][1] - value) / (after[1][0] - place) if len(after) > 1 else was / (at or 1)
        began = value - pace * (place - at)
        latest = (_points(kept, by, key) or [(0.0, 0.0)])[-1][1]
        # Start-up takes seconds too, so a clock that restarted may be far above 0.
        if was > 0 and (began < was / 2 or (key == "seconds" and value < latest)):
            # Epochs may be counted from 0 or from 1; bytes and seconds are from 0.
            found[key] = was - began if key == "epoch" else was
        elif value < latest:
            found[key] = latest - value
        if key in found and all(isinstance(count, int) for _, count in (*before, *after)):
            found[key] = round(found[key])
    return found


def _missing_classes(
    old: list[Line], kept: list[Line], new: Sequence[Line], at: float | None
) -> dict[str, float]:
    """Like `_missing`, but for the byte counts by class, which restart together or not at all."""

    def summed(lines: Sequence[Line]) -> list[Line]:
        known = (line for line in lines if all(finite(line.get(c)) for c in CLASSES))
        return [{**line, "classes": sum(line[c] for c in CLASSES)} for line in known]

    if not _missing(summed(old), summed(kept), summed(new), at, ["classes"]):
        return {}
    last = next(line for line in reversed(kept) if all(finite(line.get(c)) for c in CLASSES))
    return {c: last[c] for c in CLASSES}


def _points(lines: Sequence[Line], by: str, key: str) -> list[tuple[float, float]]:
    return [
        (line[by], line[key]) for line in lines if finite(line.get(by)) and finite(line.get(key))
    ]


def _zero(points: Sequence[tuple[float, float]]) -> float | None:
    """Returns the position at which a counter was 0, extrapolated from its first two points."""
    if len(points) < 2:
        return None
    (x, y), (after, more), *_ = points
    return x - y * (after - x) / (more - y) if more > y > 0 else None


def _at(points: Sequence[tuple[float, float]], place: float) -> float:
    """Returns a counter's value at a position, by linear interpolation or extrapolation."""
    before = [(0.0, 0.0), *(point for point in points if point[0] <= place)]
    after = next((point for point in points if point[0] > place), None)
    x, y = before[-1]
    (x0, y0), (x1, y1) = (
        ((x, y), after) if after else (before[-2] if before[1:] else (x, y), (x, y))
    )
    return y + (y1 - y0) / (x1 - x0) * (place - x) if x1 > x0 else y


def _more(lines: Sequence[Line], offsets: dict[str, float]) -> list[Line]:
    """Returns the lines with each offset added to the values of its key."""
    return [
        {**line, **{key: line[key] + n for key, n in offsets.items() if finite(line.get(key))}}
        for line in lines
    ]
