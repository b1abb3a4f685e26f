"""Groups runs into a report's series: one per task and method, with a letter and a line style."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import isinf, isnan, nan
from string import ascii_uppercase

from thinwire.base.busiest import ddp_link, times_fewer
from thinwire.base.text import brief, one_line
from thinwire.cli.report.mean import Point, arrived, compared, mean, mean_curve, shared_end
from thinwire.runs import Run
from thinwire.runs.merge import CLASSES, RANKS, settings_of
from thinwire.runs.run import Line, finite, names_of

AXES = {
    "epoch": "epochs",
    "step": "local steps",
    "busiest_link": "bytes on the busiest link",
    "uplink": "bytes sent as updates, all workers",
    "sent": "bytes sent with copies and replies, all workers",
    "bits": "bits sent, if codes had a fixed width, all workers",
    "seconds": "seconds",
    "link_seconds": "seconds for which the busiest link is in use",
}
"""The labels of the possible x-axes, by their keys in an evaluation line."""
NORMS = {
    "residual_norm": "Norm of the residual (what is not sent yet)",
    "delta_norm": "Pseudo-gradient's norm",
    "consensus": "Distance between the workers' models",
    "staleness": "Staleness: updates of others that a worker had not received",
}
"""The titles of the quantities that are plotted against local steps, if they were logged."""
NO_METRIC = {
    *AXES, *NORMS, "t", "event", "method", "round", "rounds", "tokens", "setup", "ddp_link",
}  # fmt: skip
PERCENT = ("accuracy", "test_error", "top1", "top5", "error")
FIRST = (
    "test_error",
    "accuracy",
    "top1",
    "bits_per_byte",
    "loss",
    "training_loss",
    "gradient_bits",
)
"""The metrics that readers care about most, which are shown first."""
MAX_NOTE = 600
NAMED = 3
"""The maximum number of runs that a note lists by name. Further runs are only counted."""


@dataclass(frozen=True)
class Series:
    """The runs of one method on one task, which differ only in their seeds.

    Args:
        letter: the letter that identifies the series in figures.
        number: the index of the series' line style.
        label: the method's name, and the settings that distinguish it from others of that name.
        runs: one run per seed, or several runs whose seeds are unknown.
    """

    letter: str
    number: int
    label: str
    runs: tuple[Run, ...]

    @cached_property
    def compared(self) -> tuple[Run, ...]:
        """The runs used in the curves and the table, which excludes runs that ended early."""
        return compared(self.runs)

    @cached_property
    def _ends(self) -> list[list[Line]]:
        return shared_end(self.compared)

    def curve(self, kind: str, x: str, y: str) -> list[Point]:
        """Returns the mean curve of y against x, up to the point that all compared runs reached.

        Args:
            kind: "rounds" or "evaluations".
            x: the log key for the x-axis.
            y: the log key for the y-axis.
        """
        return mean_curve([getattr(run, kind) for run in self.compared], x, y)

    def last(self, key: str) -> list[float]:
        """Returns a key's value in each run that logs it, at the last step that all evaluated.

        If a run ended with NaN or infinity, that value is returned rather than an earlier one.
        """
        ends = (ending(lines, key) for lines in self._ends)
        return [end[0] for end in ends if end is not None]

    def lost(self, kind: str, key: str) -> str:
        """Returns "NaN" or "inf", with a count of runs, if a value ends as non-finite; else "".

        Args:
            kind: "rounds" or "evaluations".
            key: the value's log key.
        """
        ends = [ending(getattr(run, kind), key) for run in self.runs]
        values = [end[0] for end in ends if end is not None]
        broken = [value for value in values if not finite(value)]
        if not broken:
            return ""
        name = "inf" if all(map(isinf, broken)) else "NaN"
        return name if len(values) == 1 else f"{len(broken)} of {len(values)} {name}"

    @property
    def repeats(self) -> str:
        """The legend's note for a mean curve, like "mean of 3 seeds, band ..."; "" for one run."""
        runs = self.compared
        if len(runs) < 2:
            return ""
        seeds = {run.seed for run in runs}
        what = "seed" if len(seeds) == len(runs) and None not in seeds else "run"
        return f"mean of {len(runs)} {what}s, band from smallest to largest"

    @property
    def trouble(self) -> str:
        """The legend's warning, such as "loss NaN" or "1 of 3 failed"; "" if there is none."""
        lost = ((label_of(m), self.lost("evaluations", m)) for m in metrics_of([self]))
        words = [f"{metric} {how}" for metric, how in lost if how]
        failed = sum(run.status == "failed" for run in self.runs)
        if failed:
            words.append(
                "failed" if len(self.runs) == 1 else f"{failed} of {len(self.runs)} failed"
            )
        early = len(self.runs) - len(self.compared)
        if early > failed:
            words.append(f"{early} of {len(self.runs)} ended early")
        return ", ".join(words)

    @property
    def shares(self) -> dict[str, int]:
        """The first worker's sent bytes by message class, summed over runs; empty if unknown."""
        total = dict.fromkeys(CLASSES, 0)
        for run in self.runs:
            if run.rounds and all(finite(run.rounds[-1].get(c)) for c in CLASSES):
                total = {c: total[c] + run.rounds[-1][c] for c in CLASSES}
        return total if sum(total.values()) else {}

    def times(self, key: str) -> list[float]:
        """Returns each run's sum of `key` as a fraction of the time from first to last round.

        Runs that do not log these times are skipped.

        Args:
            key: "took" or "waited", as `RoundReport` has them.
        """
        parts = []
        for run in self.runs:
            lines = [
                r for r in run.rounds if all(finite(r.get(k)) for k in ("t", "took", "waited"))
            ]
            took = sum(line["took"] for line in lines[1:])
            # If all ranks run in one process, no time is spent on the network.
            if took > 0 and (whole := lines[-1]["t"] - lines[0]["t"]) > 0:
                parts.append(min(1.0, sum(line[key] for line in lines[1:]) / whole))
        return parts

    @property
    def fewer_than_ddp(self) -> float | None:
        """The ratio of DDP's bytes per link to the busiest link's; None if the log lacks the data.

        DDP's bytes come from the log, or else are computed from d and N for float32 gradients.
        """
        links, ddp = self.last("busiest_link"), self.last("ddp_link")
        # An edited log may hold anything, and the ratio must stay a finite number.
        if len(links) == len(ddp) > 0 and all(1 <= n < 2**63 for n in (*links, *ddp)):
            return times_fewer(mean(links), mean(ddp))
        if (found := self._at_end("busiest_link")) is None:
            return None
        d, N, steps, link = found
        return times_fewer(link, ddp_link(d, N, steps))

    @property
    def ratio(self) -> float | None:
        """The papers' uplink ratio: the bytes of per-step float32 gradients over update bytes."""
        if (found := self._at_end("uplink")) is None:
            return None
        d, N, steps, uplink = found
        return 4 * float(d) * N * steps / uplink

    def _at_end(self, key: str) -> tuple[int, int, float, float] | None:
        """Returns d, N, and the mean steps and bytes of that key; None if one is unknown or 0."""
        d, N = self.runs[0].head.get("parameters"), self.runs[0].settings.get("workers")
        steps, counts = (list(filter(finite, self.last(each))) for each in ("step", key))
        if not (finite(d) and finite(N) and steps and counts):
            return None
        # An edited log may hold anything, and the product must stay a finite number.
        if not all(0 < n < 2**63 for n in (d, N, mean(steps), mean(counts))):
            return None
        return int(d), int(N), mean(steps), mean(counts)


Tasks = dict[str, list[Series]]
"""Series by task."""


def tasks_of(runs: Sequence[Run]) -> Tasks:
    """Groups runs into series by task, and assigns letters and styles in the order of the runs."""
    by_task: dict[str, dict[str, list[Run]]] = defaultdict(lambda: defaultdict(list))
    for run in runs:
        by_task[run.task][f"{run.method}\n{settings_of(run)}"].append(run)
    return {task: _series(list(groups.values())) for task, groups in by_task.items()}


def metrics_of(series: Sequence[Series]) -> list[str]:
    """Returns the names of the evaluated metrics, starting with the metrics in `FIRST`."""
    found: dict[str, None] = {}
    for run in (run for s in series for run in s.runs):
        for line in run.evaluations:
            found |= {k: None for k, v in line.items() if k not in NO_METRIC and _number(v)}
    order = {name: number for number, name in enumerate(FIRST)}
    return sorted(found, key=lambda name: order.get(name, len(order)))


def has(series: Sequence[Series], kind: str, *keys: str) -> bool:
    """Whether any line of that kind has all these keys, with values that can be drawn."""
    lines = (line for s in series for run in s.runs for line in getattr(run, kind))
    return any(all(finite(line.get(key)) for key in keys) for line in lines)


def ending(lines: Sequence[Line], key: str) -> tuple[float, Line | None] | None:
    """Returns a key's last value, and the last line in which the value is finite.

    A null after a number counts as NaN, which JSON cannot represent. If all values are null, the
    result is None.
    """
    with_it = [line for line in lines if key in line and (_number(line[key]) or line[key] is None)]
    if all(line[key] is None for line in with_it):
        return None
    last = with_it[-1][key]
    sound = next((line for line in reversed(with_it) if finite(line[key])), None)
    return nan if last is None else last, sound


def troubles(tasks: Tasks) -> Iterator[str]:
    """Yields notes about non-finite metrics, failed runs, and runs that are not comparable."""
    series = [s for group in tasks.values() for s in group]
    runs = [run for s in series for run in s.runs]
    for metric in metrics_of(series):
        ends = [(run, ending(run.evaluations, metric)) for run in runs]
        broken = [(run, end) for run, end in ends if end is not None and not finite(end[0])]
        if broken:
            yield f"{label_of(metric)} is not finite at the end of {_listed(broken, metric)}."
    failed = [(run, None) for run in runs if run.status == "failed"]
    if failed:
        yield f"Failed: {_listed(failed, '')}."
    yield from _unequal(series)
    for run in runs:
        for note in dict.fromkeys(run.notes):
            yield f"{run.file.name}: {one_line(note, MAX_NOTE)}"
    own = [(run, None) for run in runs if _of_one_worker(run)]
    if own:
        yield (
            "These runs log the bytes of one worker with their evaluations, where the sum over "
            f"all workers belongs: {_listed(own, '')}."
        )
    parts = [(run, None) for run in runs if run.rounds and finite(run.rounds[-1].get("shards"))]
    if parts:
        yield (
            "In these runs several ranks hold a replica together, and the norms and the parts of "
            f"the bytes are those of one rank: {_listed(parts, '')}."
        )


def _of_one_worker(run: Run) -> bool:
    """Whether a multi-worker run's evaluations log one worker's bytes instead of the total."""
    workers = run.settings.get("workers") or run.head.get("ranks")
    lines = [line for line in run.evaluations if finite(line.get("uplink")) and line["uplink"] > 0]
    if not (finite(workers) and workers > 1 and lines and finite(step := lines[-1].get("step"))):
        return False
    rounds = [(r.get("step"), r.get("uplink")) for r in run.rounds]
    own = [sent for at, sent in rounds if finite(at) and at <= step and finite(sent)]
    # Allow a 1 % difference, since merged counts may be rounded.
    return bool(own) and abs(sum(own) - lines[-1]["uplink"]) <= lines[-1]["uplink"] / 100


def _unequal(series: Sequence[Series]) -> Iterator[str]:
    """Yields notes about runs that ended at different steps, and about repeated seeds."""
    early = [run for s in series for run in s.runs if run not in s.compared]
    if early:
        where = [f"{one_line(r.method, 60)} in {r.file.name} at {_where(r)}" for r in early[:NAMED]]
        more = [f"{len(early) - NAMED:,} more"] if len(early) > NAMED else []
        yield f"Ended early, and left out of the mean: {'; '.join([*where, *more])}."
    for s in series:
        ends = sorted(s.compared, key=arrived)
        if arrived(ends[0]) < arrived(ends[-1]):
            yield (
                f"{one_line(s.label, 60)}: its runs end between {_where(ends[0])} and "
                f"{arrived(ends[-1]):g}. They are compared up to the first end."
            )
    again = Counter(
        (s.runs[0].method, settings_of(s.runs[0]), r.seed) for s in series for r in s.runs
    )
    twice = {
        f"{one_line(method, 60)} with seed {seed}": None
        for (method, _, seed), times in again.items()
        if times > 1 and seed is not None
    }
    if twice:
        more = [f"{len(twice) - NAMED:,} more"] if len(twice) > NAMED else []
        yield (
            f"Run more than once: {'; '.join([*list(twice)[:NAMED], *more])}. Each of these runs "
            "has its own curve, because a mean is taken only over different seeds."
        )


def _where(run: Run) -> str:
    lines = run.evaluations or run.rounds
    unit = "step" if all(finite(line.get("step")) for line in lines) else "line"
    return f"{unit} {arrived(run):g}"


def _listed(found: Sequence[tuple[Run, tuple[float, Line | None] | None]], metric: str) -> str:
    words = []
    for run, end in found[:NAMED]:
        if end is None:
            about = f" ({run.error})" if run.error else ""
        elif end[1] is None:
            about = " (it never was)"
        else:
            at = f" at step {end[1]['step']:g}" if finite(end[1].get("step")) else ""
            about = f" (last {shown(metric, end[1][metric])}{at})"
        words.append(f"{one_line(run.method, 60)} in {run.file.name}{about}")
    more = [f"{len(found) - NAMED:,} more"] if len(found) > NAMED else []
    return "; ".join([*words, *more])


def label_of(name: str) -> str:
    """Returns a key of a log as a label in plain words.

    Example:
        >>> label_of("test_error"), label_of("bits_per_byte")
        ('test error', 'bits per byte')
    """
    return name.replace("_", " ")


def shown(name: str, value: float) -> str:
    """Formats a metric's value for display.

    Example:
        >>> shown("test_error", 0.1032), shown("loss", 0.4291), shown("loss", float("nan"))
        ('10.3 %', '0.429', 'NaN')
    """
    if not finite(value):
        return "NaN" if isnan(value) else f"{value:g}"
    return f"{100 * value:.3g} %" if name in PERCENT else f"{value:.3g}"


def _series(groups: list[list[Run]]) -> list[Series]:
    found = [
        (label, runs)
        for group, name in zip(groups, _labels(groups), strict=True)
        for label, runs in _apart(group, name)
    ]
    return [Series(_letter(n), n, label, tuple(runs)) for n, (label, runs) in enumerate(found)]


def _apart(group: list[Run], label: str) -> list[tuple[str, list[Run]]]:
    """Splits runs with equal settings into labelled series; a repeated seed starts a new series."""
    times: Counter[int] = Counter()
    repeats: dict[int, list[Run]] = defaultdict(list)
    for run in sorted(group, key=lambda run: str(run.head.get("time") or "")):
        repeats[0 if run.seed is None else times[run.seed]].append(run)
        if run.seed is not None:
            times[run.seed] += 1
    if len(repeats) == 1:
        return [(label, group)]
    names = names_of([run.file for run in group])
    files = Counter(run.file for run in group)
    found = []
    for number, runs in repeats.items():
        name = names[runs[0].file]
        if len(runs) > 1:
            own = f"{label}, seeds run again: {name} and {len(runs) - 1} more" if number else label
        elif files[runs[0].file] > 1:
            own = f"{label}, run {number + 1} in {name}"
        else:
            own = f"{label} in {name}"
        found.append((own, runs))
    return found


def _labels(groups: list[list[Run]]) -> list[str]:
    """Labels each group with its method, plus the differing settings if groups share a method."""
    named: dict[str, list[Line]] = defaultdict(list)
    for group in groups:
        named[group[0].method].append(group[0].settings)
    differ: dict[str, set[str]] = {}
    for method, every in named.items():
        keys = {key for settings in every for key in settings} - {"seed", "notes", *RANKS}
        differ[method] = {k for k in keys if any(s.get(k) != every[0].get(k) for s in every)}
    labels = []
    for group in groups:
        method, settings = group[0].method, group[0].settings
        own = [key for key in settings if key in differ[method]]
        words = ", ".join(f"{label_of(key)} {_value(settings[key])}" for key in own)
        labels.append(f"{method} ({words})" if words else method)
    return labels


def _value(value: object) -> str:
    return value if isinstance(value, str) else brief(value)


def _letter(number: int) -> str:
    """Returns the letter of a series by its index: A to Z, then AA to ZZ, then AAA and so on."""
    high, low = divmod(number, len(ascii_uppercase))
    return (_letter(high - 1) if high else "") + ascii_uppercase[low]


def _number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)
