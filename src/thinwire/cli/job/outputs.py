"""Finds the ignored checkpoints that jobs have written on this machine, so that the hosts get them.

In a DDP script, only the first rank saves the checkpoint from which all ranks must resume. This is
a guess from the files' times and content. A rank that still lacks a file is refused; see
script/ddp_mode/inputs.py.

Each job has an empty file from its start on, so that no crash can lose it. The file's name is the
time of that start, and its own time is renewed while the job runs.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from thinwire.cli.hosts.files import LOGS, Listing, create_logs_folder, is_secret_file
from thinwire.coordination.machine.file_kinds import MAX_FOLDER_ENTRIES, is_checkpoint

JOB_TIMES = Path(LOGS, "jobs")
SLACK = 5.0
"""Seconds by which a job may outlive the time of its file."""
Period = tuple[float, float]


def new_job_file() -> Path:
    """Creates the file of a job that starts now. Touch it while the job runs."""
    create_logs_folder()
    JOB_TIMES.mkdir(exist_ok=True)
    file = JOB_TIMES / str(int(time.time()))
    file.touch()
    return file


def earlier_outputs() -> list[Path]:
    """Returns the ignored checkpoints from earlier jobs, and what those wrote beside them."""
    files = (file for file in JOB_TIMES.glob("*") if file.name.isdecimal())
    periods = [(float(file.name), file.stat().st_mtime + SLACK) for file in files]
    if not periods:
        return []
    listing = Listing()
    listing.add_project(Path.cwd())
    written = [file for path in sorted(listing.ignored) for file in _written_in(periods, path)]
    folders = {file.parent for file in written if is_checkpoint(file)}
    outputs = (file for file in written if file.parent in folders and not is_secret_file(file))
    return [file.relative_to(Path.cwd()) for file in outputs]


def _written_in(periods: Sequence[Period], path: Path) -> Iterator[Path]:
    with suppress(OSError):
        if path.is_dir():
            entries = [*islice(path.iterdir(), MAX_FOLDER_ENTRIES + 1)]
            for entry in entries if len(entries) <= MAX_FOLDER_ENTRIES else ():
                if not entry.is_symlink():
                    yield from _written_in(periods, entry)
        elif any(start <= path.stat().st_mtime <= end for start, end in periods):
            yield path
