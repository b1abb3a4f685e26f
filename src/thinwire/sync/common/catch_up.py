"""Holds back the output of a script that fast-forwards, and logs which steps that covers.

A machine that joins late loads the run's weights, but its script starts at its own first step. The
script then *fast-forwards*: it runs the steps that the run has already taken, without training.
Both `thinwire run` and `connect` report those steps to a `CatchUpWatch`, and finally call `end`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

import psutil

from thinwire.base.command import started_machines
from thinwire.base.log import LOG
from thinwire.coordination.machine.backup import Backup
from thinwire.coordination.machine.channel import BACKUP, PASSED, Channel
from thinwire.coordination.machine.fast_forward import FastForwardListing
from thinwire.coordination.machine.inputs import stamp_of
from thinwire.sync.common.held_output import PREFIX, SUFFIX, HeldOutput

BEGINS = (
    "the run is at a later step, so this script passes through the earlier ones without training. "
    f"Meanwhile its printed lines begin with {PREFIX.strip()} and say nothing about the model, its "
    f"logs go to files that end in {SUFFIX}, and its checkpoints are not kept"
)


class CatchUpWatch:
    """Holds back a script's output while it is behind the run; see held_output.py.

    Args:
        channel: the channel to the launcher, which removes the files that were written meanwhile.
        machine: this machine's number.
        is_loading: see `HeldOutput`.

    Attributes:
        first_step: the first step that the script fast-forwards; 0 while it is not behind.
    """

    def __init__(
        self, channel: Channel, machine: int, is_loading: Callable[[], bool] = lambda: False
    ) -> None:
        self.first_step = 0
        self._channel = channel
        self._machine = machine
        self._first_held_step = 0
        self._has_trained = False
        self._listing = FastForwardListing(channel)
        self._is_loading = is_loading
        self._output: HeldOutput | None = None

    @property
    def holds_output(self) -> bool:
        """Whether the script's output is being held back."""
        return self._output is not None

    def step_is_fast_forwarded(self, step: int) -> None:
        """Runs after a step that has not trained."""
        self.first_step = self.first_step or step
        if self._output is not None:
            self._output.step_ends()

    def hold_output(self, logs: bool = True) -> None:
        """Holds back the script's output until `end`."""
        if self._output is None:
            if logs:
                LOG.info(BEGINS)
                self._first_held_step = self._first_held_step or max(1, self.first_step)
                self._channel.mark(PASSED, f"steps from {self._first_held_step:,} on")
                self._complete_backup()
            self._output = HeldOutput(self._is_loading, self._listing)

    def _complete_backup(self) -> None:
        """Keeps the script's earlier files, unless `--hosts` has only lent it a copy of them."""
        machines = started_machines()
        if machines is not None and machines.own:
            return
        if not self._channel.has(BACKUP):
            # A script that has trained, and has then fallen behind, knows only its own files.
            since = psutil.Process().create_time() if self._has_trained else 0.0
            backup = Backup.create(self._machine, sys.argv, since)
            self._channel.mark(BACKUP, str(backup.folder))
        Backup(Path(self._channel.text_of(BACKUP))).copy_linked_files()

    def script_trains(self) -> None:
        """Frees the launcher's backup, once the script trains without having fast-forwarded."""
        self._has_trained = True
        if self._channel.has(BACKUP) and not self._channel.has(PASSED):
            Backup(Path(self._channel.text_of(BACKUP))).discard()
            self._channel.unmark(BACKUP)

    def end(self, last_step: int, logs: bool = True) -> None:
        """Runs when the script has caught up, or has ended, after fast-forwarding `last_step`."""
        if (output := self._output) is not None:
            output.close()
            self._output = None
            if self._first_held_step:
                steps = f"steps between {self._first_held_step:,} and {last_step:,}"
                self._channel.mark(PASSED, steps)
            # The launcher removes a listed file only if it still has this stamp. So a file that
            # the script writes again later stays.
            for path in output.new_paths:
                self._listing.add(path, stamp_of(str(path)))
            for folder in (path for path in output.new_paths if path.is_dir()):
                for path in set(folder.rglob("*")) - output.new_paths:
                    self._listing.add(path, stamp_of(str(path)))
        if logs and 0 < self.first_step <= last_step:
            steps = f"steps {self.first_step:,} to {last_step:,}"
            if self.first_step == last_step:
                steps = f"step {last_step:,}"
            LOG.info("this machine has only passed through %s, which the run had taken", steps)
        self.first_step = 0
