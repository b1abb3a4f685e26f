"""Results as small JSON files in bench/results, from which their pages are generated.

Each row names the commit, the command and the machine that measured it, and the version of the
default method. Several processes may add rows to one file at a time.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from bench import ROOT
from thinwire.runs import machine

FOLDER = ROOT / "bench" / "results"
Row = dict[str, Any]
RULE = 2
"""Raise it when the default method learns differently: pages then say which rows are older."""
OF_DEFAULT = re.compile(
    "isoloco|bench.(suite|headline|peers|optimizers|orthogonalization|overhead|netlab.slow_link"
    "|rented|real_size|saving|gpu_model|machine_memory)"
)
"""Finds the rows that depend on it, among those that name no method."""
DEFAULT_METHOD = re.compile("thinwire|isoloco|joined|unequal|real", re.IGNORECASE)
"""Finds the default among the methods that rows name. The others are baselines."""
AGAIN = "THINWIRE_BENCH_AGAIN"
"""If this variable is not empty, scripts also repeat the rows of other commits."""


def rows_of(name: str, folder: Path = FOLDER) -> list[Row]:
    """Returns the stored rows of a measurement; none if it has not run."""
    if not (path := folder / f"{name}.json").exists():
        return []
    with path.open(encoding="utf-8") as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        return json.loads(file.read() or "[]")


def is_outdated(row: Row) -> bool:
    """Returns whether a row has measured an earlier version of the default method."""
    if row.get("rule") == RULE:
        return False
    if "method" in row:
        return DEFAULT_METHOD.search(row["method"]) is not None
    return OF_DEFAULT.search(json.dumps(row)) is not None


def reusable(name: str, folder: Path = FOLDER) -> list[Row]:
    """Returns the stored rows that a script need not measure again."""
    return [row for row in rows_of(name, folder) if _is_reusable(row)]


def _is_reusable(row: Row) -> bool:
    if os.environ.get(AGAIN) and row.get("commit") != origin()["commit"]:
        return False
    return not is_outdated(row)


def find(rows: Sequence[Row], **wanted: Any) -> list[Row]:
    """Returns the rows that have these values."""
    return [row for row in rows if all(row.get(name) == v for name, v in wanted.items())]


@cache
def origin() -> Row:
    """Returns the commit and the machine of this process; call it before a long measurement."""
    asked = subprocess.run(
        ["git", "rev-parse", "--short=8", "HEAD"], cwd=ROOT, capture_output=True, text=True,
        check=False,
    )  # fmt: skip
    own = machine()
    return {
        "commit": asked.stdout.strip() or "unknown",
        "rule": RULE,
        "machine": f"{own['cpu']}, {own['cores']} cores, torch {own['torch']}",
    }


def store(
    name: str, command: str, key: Mapping[str, Any], found: Mapping[str, Any], folder: Path = FOLDER
) -> None:
    """Adds a row, in place of the one with the same key.

    Args:
        name: of the measurement.
        command: that repeats it.
        key: the settings of the run.
        found: its results.
        folder: of the results.
    """
    with _changing(name, folder) as rows:
        rows[:] = [row for row in rows if not find([row], **key)]
        rows.append({**key, **found, "command": command, **origin()})
    print(json.dumps({**key, **found}), file=sys.stderr, flush=True)


def store_if_missing(
    name: str, command: str, key: Row, measure: Callable[[], Row], folder: Path = FOLDER
) -> None:
    """Like `store` with the results of `measure`, unless a reusable row has that key."""
    if not find(reusable(name, folder), **key):
        store(name, command, key, measure(), folder)


def replace(
    name: str, command: str, key: Mapping[str, Any], new: Sequence[Row], folder: Path = FOLDER
) -> None:
    """Like `store`, for several rows that together replace all those with a key.

    A row that another machine has measured names its own origin.
    """
    with _changing(name, folder) as rows:
        rows[:] = [row for row in rows if not find([row], **key)]
        rows += [{**origin(), **row, "command": command} for row in new]


def discard_skipped(name: str, folder: Path = FOLDER, **wanted: Any) -> None:
    """Removes an earlier search's trials with these values, which a new one has not repeated."""
    with _changing(name, folder) as rows:
        rows[:] = [row for row in rows if _is_reusable(row) or not find([row], **wanted)]


@contextmanager
def _changing(name: str, folder: Path) -> Iterator[list[Row]]:
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / f"{name}.json").open("a+", encoding="utf-8") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        rows = json.loads(file.read() or "[]")
        yield rows
        file.truncate(0)
        file.write("[\n" + ",\n".join(sorted(map(json.dumps, rows))) + "\n]\n")


def source(rows: Sequence[Row]) -> str:
    """Returns the sentence that says where these rows come from."""
    commands, commits, machines = (
        sorted({row[name] for row in rows}) for name in ("command", "commit", "machine")
    )
    run = ", ".join(f"`{command}`" for command in commands)
    text = f"Measured by {run} at commit {', '.join(commits)}, on {'; '.join(machines)}."
    if not any(map(is_outdated, rows)):
        return text
    note = "Figures of the default method come from an earlier rule."
    return f"{text} **{note}**"


def table(head: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    """Returns a table in Markdown."""
    rows = [f"| {' | '.join(line)} |" for line in (head, *lines)]
    return "\n".join([rows[0], "|---" * len(head) + "|", *rows[1:]])


def write_page(name: str, parts: Sequence[str], folder: Path = FOLDER) -> None:
    """Writes the page of a measurement, given its paragraphs and tables."""
    (folder / f"{name}.md").write_text(page_text(parts), encoding="utf-8")


def page_text(parts: Sequence[str]) -> str:
    """Returns the text of a page, given its paragraphs and tables."""
    return "\n\n".join(parts) + "\n"
