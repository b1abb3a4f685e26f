"""Turns the results of `python -m bench.gpu run` into rows of the scoreboard."""

from __future__ import annotations

import math
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench import stored
from bench.gpu.card import describe_machine
from bench.gpu.scheduler import Outcome, Scheduler
from bench.gpu.tasks import chosen_tasks
from bench.scoreboard.page import NAME
from bench.stored import Row
from thinwire.errors import ThinwireError

COMMAND = "python -m bench.gpu run losses codec times"
PARTS = ("losses", "codec", "times")


def rows_in(about: Row, results: dict[str, Row]) -> Iterator[Row]:
    """Yields the rows of the tasks that have passed. `about` describes their machine."""
    origin = {name: about[name] for name in ("seed", "commit", "rule", "machine")}
    for task, result in results.items():
        part, _, job = task.partition("/")
        if part in PARTS and result["outcome"] == Outcome.PASSED:
            yield from ({"job": job, "part": part, **row, **origin} for row in result["rows"])


def measure(job: str, seed: int, data: Path) -> list[Row]:
    """Returns the rows of a job on this machine's GPU."""
    about = describe_machine() | {"seed": seed}
    tasks = chosen_tasks([f"losses/{job}", f"times/{job}"], data, data, seed)
    file = Path(tempfile.gettempdir(), f"{job}-results.json")
    scheduler = Scheduler(tasks, about, file)
    scheduler.run(math.inf)
    if any(result["outcome"] != Outcome.PASSED for result in scheduler.results.values()):
        raise ThinwireError(f"the job {job} has failed; its logs are in {file}")
    return [*rows_in(about, scheduler.results)]


def store(rows: Sequence[Row]) -> None:
    """Replaces the stored rows of each part of a job that these rows have."""
    for job, part in {(row["job"], row["part"]) for row in rows}:
        key = {"job": job, "part": part}
        stored.replace(NAME, COMMAND, key, stored.find(rows, **key))
