"""What a machine's launcher and the processes of its command tell each other, in a private folder.

    news            from the launcher: what the records of the other machines say
    status          from the script's first rank, after each step
    stopping        exists once either has seen a signal to stop
    halted          exists after the last round that `thinwire stop` asks for
    notified        exists for a few steps after SIGUSR1 or SIGUSR2, which may mean "save and exit"
    trains.123      the process with this number has rounds
    signalled.123   its own handler has been called
    error.123       the error with which it has ended

The launcher alone writes and reads records in the run's store, so rounds send nothing for them.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Literal, NamedTuple

from thinwire.base.command import command_options

State = Literal["starting", "training", "stopping", "stopped", "failed", "finished", "silent"]
"""What a machine is doing. It is "silent" if its launcher has written nothing for a while."""
RUNNING: tuple[State, ...] = ("starting", "training")
STOPPING, HALTED, NOTIFIED = "stopping", "halted", "notified"
STATUS_BYTES = 1024


class Peer(NamedTuple):
    """What the rounds need of another machine's record.

    Args:
        state: what it is doing.
        life: a random number that names this start of its command.
        is_old: whether it had ended a while before this machine started.
        first_step: the steps that its script had when it began; -1 before that.
        holds: the folders of the phases whose model it has.
        has_rounds: whether it has taken part in a round since its start.
        idle_at: the step at which its script has paused for long; else 0.
        steps: at which its script is expected to end; 0 if that is not known.
    """

    state: State
    life: int = 0
    is_old: bool = False
    first_step: int = -1
    holds: tuple[str, ...] = ()
    has_rounds: bool = False
    idle_at: int = 0
    steps: int = 0


class ClusterView(NamedTuple):
    """What the launcher has read in the run's store.

    Args:
        peers: the other machines that have a record.
        stop: whether `thinwire stop` was called.
        was_emptied: whether the store has lost the run, and has its name again.
    """

    peers: dict[int, Peer]
    stop: bool = False
    was_emptied: bool = False


@dataclass
class Status:
    """How far a script is.

    Args:
        first_step: the steps that it had when it began; -1 before that.
        step: those that it has now.
        steps: at which it is expected to end; 0 if that is not known.
        taken: the steps that this process has taken itself.
        worth: what one of them adds to `step`; above 1 if the script keeps up on a slower machine.
        round: the run's, after its last one.
        rounds: in how many this process has taken part.
        holds: the folders of the phases whose model it has.
        loss_sum, losses: the sum of the losses of so many steps.
        waited: seconds for which rounds have held it up.
        waits_since: `time.monotonic()` when the current wait began; else 0.
    """

    first_step: int = -1
    step: int = 0
    steps: int = 0
    taken: int = 0
    worth: float = 1.0
    round: int = 0
    rounds: int = 0
    holds: list[str] = field(default_factory=list)
    loss_sum: float = 0.0
    losses: int = 0
    waited: float = 0.0
    waits_since: float = 0.0


class Channel:
    """The private folder. A full disk, or a folder that is gone, only makes its news stale."""

    def __init__(self, folder: Path) -> None:
        self.folder, self._text, self._news = folder, b"", ClusterView({})
        self._status: int | None = None

    def mark(self, name: str, text: str = "") -> None:
        """Makes a file."""
        with suppress(OSError):
            (self.folder / name).write_text(text)

    def unmark(self, name: str) -> None:
        """Removes a file, if it is there."""
        with suppress(OSError):
            (self.folder / name).unlink()

    def has(self, name: str) -> bool:
        """Returns whether a file is there."""
        return os.path.exists(self.folder / name)

    def is_stopping(self) -> bool:
        """Returns whether this machine was told to stop."""
        return self.has(STOPPING)

    def was_signalled(self) -> bool:
        """Returns whether a signal may be the reason if the script ends now."""
        return self.has(STOPPING) or self.has(NOTIFIED)

    def tell(self, news: ClusterView) -> None:
        """Gives the command the launcher's news."""
        if (text := json.dumps(news).encode()) != self._text:
            with suppress(OSError):
                (self.folder / "news.part").write_bytes(text)
                os.replace(self.folder / "news.part", self.folder / "news")
                self._text, self._news = text, news

    def news(self) -> ClusterView:
        """Returns the launcher's newest news."""
        with suppress(OSError):
            if (text := (self.folder / "news").read_bytes()) != self._text:
                peers, *flags = json.loads(text)
                self._news = ClusterView({int(machine): Peer(*p) for machine, p in peers.items()}, *flags)
                self._text = text
        return self._news

    def report(self, status: Status) -> None:
        """Gives the launcher the script's status; one write in place, since each step calls it."""
        with suppress(OSError):
            if self._status is None:
                self._status = os.open(self.folder / "status", os.O_WRONLY | os.O_CREAT, 0o600)
            os.pwrite(self._status, json.dumps(vars(status)).encode().ljust(STATUS_BYTES), 0)

    def status(self) -> Status | None:
        """Returns the script's status; None if it has none, or is just writing it."""
        with suppress(OSError, ValueError, TypeError):
            return Status(**json.loads((self.folder / "status").read_bytes()))
        return None


@cache
def launcher_channel() -> Channel | None:
    """Returns the launcher of this process; None if that runs on another host, as with `srun`."""
    folder = command_options()["join"].get("launcher")
    return Channel(Path(folder)) if folder and os.path.isdir(folder) else None
