"""Records the latest job of a working folder, for `thinwire status`, `report` and `stop`."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from thinwire.base.files import write_atomically
from thinwire.cli.hosts.files import LOGS, create_logs_folder

RECORD = Path(LOGS, "job.json")
ROUNDS_LOG = Path(LOGS, "job.jsonl")
"""The log of a job without `--log`."""


class JobRecord(NamedTuple):
    """A job that `--hosts` has started.

    Args:
        method: the job's method, in words.
        machines: the names of its machines.
        log: the file to which it logs its rounds.
        process, created_at: identify its launcher.
        outcome: "finished", "stopped" or "failed"; "" until the launcher has ended.
    """

    method: str
    machines: list[str]
    log: str
    process: int = 0
    created_at: float = 0.0
    outcome: str = ""

    @staticmethod
    def read() -> JobRecord | None:
        """Returns the record in the working folder; None if a run in join mode has begun since."""
        with suppress(OSError, ValueError, TypeError):
            return JobRecord(*json.loads(RECORD.read_bytes()))
        return None

    def write(self) -> None:
        """Stores this record as that of this process."""
        create_logs_folder()
        own = self._replace(process=os.getpid(), created_at=psutil.Process().create_time())
        write_atomically(RECORD, json.dumps(own).encode())

    def launcher(self) -> psutil.Process | None:
        """Returns the job's launcher if it still runs."""
        with suppress(psutil.Error):
            process = psutil.Process(self.process)
            if not self.outcome and process.create_time() == self.created_at:
                return process
        return None

    @property
    def state(self) -> str:
        """The outcome, or else "running" or "killed"."""
        return self.outcome or ("killed" if self.launcher() is None else "running")

    def last_step(self) -> int | None:
        """Returns the step of the latest round in the log; None without one."""
        with suppress(OSError), open(self.log, "rb") as file:
            file.seek(max(0, os.path.getsize(self.log) - (1 << 16)))
            for line in reversed(file.readlines()):
                with suppress(ValueError, LookupError, TypeError):
                    return int(json.loads(line)["step"])
        return None

    def headline(self) -> str:
        """Describes the job in one line."""
        step = self.last_step()
        position = "" if step is None else f", at step {step:,}"
        machines = ", ".join(self.machines)
        return f"a job in DDP mode with {self.method}, on {machines}: {self.state}{position}"


def forget_ended_job() -> None:
    """Lets the commands find a run in join mode again, unless a job still runs."""
    if (job := JobRecord.read()) is not None and job.launcher() is None:
        RECORD.unlink(missing_ok=True)
