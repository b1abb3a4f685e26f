"""Pure functions that decide whether the machines have saved the same model."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from pathlib import PurePath
from typing import NamedTuple

LAST_FILE = "last file"
LAST_READ = "last read"
"""The labels of the last file with any name, and of the last `state_dict()`."""
UNKNOWN = -1
OTHER_STEP = (
    "If the script keeps its best model, let it choose by a validation score, since each {noun} "
    "has its own training loss. Otherwise let all of them save at the same step"
)
OTHER_WEIGHTS = (
    "A moving average or a copy that reads parameters() during training follows the {noun}'s own "
    "steps, and each of them is a valid model: take any one. In a script of your own, an average "
    "of state_dict() is the same everywhere"
)

ROUNDING = "That is only the rounding of their optimizers: take any one"
MAX_ROUNDING = 1e-5
"""The largest distance between two models, relative to their norm, that counts as rounding."""
CAME_LATE = (
    "Take the file of {noun} {early}: {noun} {late} has joined at step {step:,}, and its script's "
    "best score or average lacks the earlier steps"
)


class Saved(NamedTuple):
    """One model that a script has saved.

    Args:
        step: the step of the round that produced the model; `UNKNOWN` for other weights, such as
            a moving average.
        written_at: the step of the last round before the model was saved.
        checksum: the checksum of the weights; 0 if they are sharded.
        sketch: the result of `count_sketch` for the weights; empty if there is no sketch.
        joined_at: the run's step at which the script began to train, if it joined late.
    """

    step: int
    written_at: int
    checksum: int
    sketch: tuple[float, ...] = ()
    joined_at: int = 0


Saves = Mapping[str, Saved]
"""The latest model under each label."""


def comparison_labels(file: str) -> list[str]:
    """Returns the labels under which a file is compared: with its folder, and without.

    Numbers are left out, since a name may hold a machine's number, its loss or the time.

    Example:
        >>> comparison_labels("/out/run-1/best_0.93.pt"), comparison_labels("")
        (['run-*/best_*.pt', 'best_*.pt'], [])
    """
    parts = PurePath(re.sub(r"\d+(\.\d+)?", "*", file)).parts
    return list(dict.fromkeys("/".join(parts[-n:]) for n in (2, 1) if parts))


def read_saves(text: str) -> Saves:
    """Parses the saves that a machine has posted. A damaged text gives an empty mapping."""
    try:
        return {label: _saved(*fields) for label, fields in json.loads(text).items()}
    except (ValueError, TypeError, AttributeError, LookupError, OverflowError):
        return {}


def _saved(
    step: int,
    written_at: int,
    checksum: int,
    sketch: Sequence[float] = (),
    joined_at: int = 0,
    *_: object,
) -> Saved:
    return Saved(
        int(step), int(written_at), int(checksum), tuple(map(float, sketch)), int(joined_at)
    )


def _relative_distance(first: Saved, second: Saved) -> float:
    """Estimates the distance of two models relative to the first one's norm; NaN if unknown."""
    norm = math.hypot(*first.sketch)
    if len(first.sketch) != len(second.sketch) or not 0 < norm < math.inf:
        return math.nan
    return math.dist(first.sketch, second.sketch) / norm


def _distance(first: Saved, second: Saved) -> str:
    """Returns a sentence on how much two models differ; "" if their sketches cannot show that."""
    percent = float(f"{100 * _relative_distance(first, second):.2g}")
    if math.isnan(percent):
        return ""
    return f". They differ by about {percent:g} % of their norm"


def common_labels(local: Saves, remote: Saves) -> list[str]:
    """Returns the labels to compare: the file names on both machines, or else their last save."""
    common = [label for label in local if label in remote]
    file_labels = [label for label in common if label not in (LAST_FILE, LAST_READ)]
    return file_labels or [label for label in (LAST_FILE, LAST_READ) if label in common][:1]


def difference(noun: str, members: tuple[int, int], local: Saves, remote: Saves) -> str:
    """Returns a warning that says how the saves of two machines differ; "" if they do not."""
    for label in reversed(common_labels(local, remote)):
        first = local[label]
        second = remote[label]
        steps_differ = first.step != second.step and UNKNOWN not in (first.step, second.step)
        has_checksums = first.checksum and second.checksum
        if not (first.checksum != second.checksum if has_checksums else steps_differ):
            continue
        where = "" if label in (LAST_FILE, LAST_READ) else f" in {label}"
        text = f"{noun}s {members[0]} and {members[1]} have saved different models{where}: "
        advice = OTHER_STEP
        if steps_differ:
            text += f"from steps {first.step:,} and {second.step:,}"
        elif first.written_at != second.written_at:
            text += f"written after steps {first.written_at:,} and {second.written_at:,}"
        elif _relative_distance(first, second) < MAX_ROUNDING and first.step != UNKNOWN:
            return f"{text}both of step {first.step:,}{_distance(first, second)}. {ROUNDING}"
        else:
            text += f"at step {first.written_at:,}, each has weights that were never shared"
            advice = OTHER_WEIGHTS
        if first.joined_at != second.joined_at:
            (_, early), (step, late) = sorted(
                zip((first.joined_at, second.joined_at), members, strict=True)
            )
            advice = CAME_LATE.format(noun=noun, early=early, late=late, step=step)
        return f"{text}{_distance(first, second)}. {advice.format(noun=noun)}"
    return ""


def described(saves: Saves, last_step: int) -> str:
    """Returns a description, for the log, of the last model that a machine has saved.

    Example:
        >>> described({LAST_FILE: Saved(96, 96, 1)}, 100)
        'from step 96 of 100'
    """
    last = saves.get(LAST_FILE) or saves[LAST_READ]
    last_step = max(last_step, last.step)  # Another optimizer may have taken fewer steps.
    if last.step == UNKNOWN:
        return f"written after step {last.written_at:,} of {last_step:,}"
    return f"from step {last.step:,} of {last_step:,}"
