"""`thinwire run --log FILE` writes a `RunLog` for an unmodified script."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from dataclasses import asdict
from itertools import count
from pathlib import Path
from typing import Any
from weakref import finalize, proxy

from thinwire.algorithm.stats import RoundReport
from thinwire.base.busiest import times_fewer
from thinwire.base.ending import ending_error
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError, TransportError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.runtime.runner import RoundRunner
from thinwire.local_steps.worker.summary import method_in_words
from thinwire.runs.log import RunLog

GAP = 60.0
"""The most seconds between two points of the curves, unless a round takes longer."""
_NUMBERS = count(1)
"""Numbers the logs of this process, since each optimizer writes a separate log."""


def log_rounds(optimizer: LocalSGD, file: str) -> None:
    """Writes an optimizer's rounds to a file, if this is the first rank of its machine."""
    runner = optimizer.runner
    # A cycle would keep the runner's connections open.
    log = CommandLog(proxy(runner), Path(file))
    runner.on_applied.append(log.round_ended)
    runner.on_peer_lost.append(log.peer_lost)
    finalize(runner, log.close, os.getpid())


class CommandLog:
    """Logs every round, and periodically the traffic saved over DDP and the time spent waiting.

    The file is opened after the first round: only then is it known whether the run resumes.
    """

    def __init__(self, runner: RoundRunner, file: Path) -> None:
        self._runner, self._file = runner, file
        self._log: RunLog | None = None
        self._lost: Exception | None = None
        self._unwritten: dict[str, Any] = {}
        self._at_last_point, self._gave_up = (0.0, 0.0), False

    def round_ended(self, report: RoundReport) -> None:
        """Logs a round. If writing fails, this warns once, and training continues."""
        runner, self._lost = self._runner, None
        if self._gave_up or not runner.worker.members.speaks_for_machine:
            return
        step = runner.position_after(runner.run_rounds - runner.begun + runner.applied)[1]
        try:
            self._log = self._log or self._open(max(0, step - report.local_steps))
            self._log.write("round", step=step, **asdict(report))
            self._add_point(self._log, step)
        except (ConfigError, OSError) as error:
            self._gave_up = True
            log_warning(
                "cannot-write", "training continues without --log %s: %s", self._file, error
            )

    def peer_lost(self, error: Exception) -> None:
        """Records the error as the cause of the run's failure, unless another round follows."""
        self._lost = TransportError(str(error))  # The error's traceback would keep the runner.

    def close(self, process: int) -> None:
        """Ends the log with the script's outcome, if called in the process with ID `process`."""
        if self._log is None or process != os.getpid():
            return
        with suppress(OSError):  # A report then calls the run unfinished.
            if self._unwritten:
                self._log.write("evaluation", **self._unwritten)
            self._log.__exit__(None, self._lost or ending_error(), None)

    def _open(self, step: int) -> RunLog:
        worker, file, number = self._runner.worker, self._file, next(_NUMBERS)
        settings, task = worker.settings, Path(sys.argv[0]).name
        if number > 1:
            file, task = file.with_stem(f"{file.stem}-{number}"), f"{task}, optimizer {number}"
        log = RunLog(
            "run", None, dict(worker.agreed_settings), file, task=task,
            method=settings.preset or method_in_words(settings),
            parameters=sum(p.numel() for _, p in worker.named), from_step=step or None,
        )  # fmt: skip
        log.write("sources", **settings.sources)
        return log

    def _add_point(self, log: RunLog, step: int) -> None:
        progress = self._runner.progress
        link, ddp = progress.links
        seconds = progress.seconds - self._at_last_point[0]
        waited = progress.waited - self._at_last_point[1]
        self._unwritten = {
            "step": step,
            "round": self._runner.applied,
            "seconds": round(progress.seconds, 3),
            "busiest_link": link,
            **({"ddp_link": ddp, "saving_against_DDP": times_fewer(link, ddp)} if ddp else {}),
            "percent_of_time_waiting": round(100 * min(1.0, waited / (seconds or 1.0)), 1),
        }
        if seconds >= min(GAP, progress.seconds / 20):
            log.write("evaluation", **self._unwritten)
            self._unwritten, self._at_last_point = {}, (progress.seconds, progress.waited)
