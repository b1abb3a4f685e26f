"""The channel between a machine's launcher and the processes of its command: a private folder.

    view            from the launcher: what the heartbeats of the other machines say
    status          from the script's first rank, after each step
    traffic         from the launcher: the bytes that the launcher has sent and received
    stopping        exists once the launcher or the script has seen a signal to stop
    halted          exists after the last round that `thinwire stop` asks for
    notified        exists for a few steps after SIGUSR1 or SIGUSR2, which may mean "save and exit"
    undecided       from the launcher: the run may yet be replaced by a new experiment
    new_experiment  why the script cannot continue the run, and must start again in a new one
    synchronous     exists while the script takes synchronous steps, which need no particular store
    no_peer_port    the script has forbidden a port for other machines
    first_step      the script's step count when it reached its first step
    begun, trained  the last training that a process of the command has begun, and has finished
    saved           the last file in which the script has saved its model
    backup          the folder of the `Backup` of the files that the script had written before
    passed          the steps that the script has run through without training, in words
    inputs.123      the `Inputs` of the process with this ID
    behind.123      the files that this process has created while it was behind the run
    trains.123      the process with this ID has rounds
    signalled.123   that process's own signal handler has been called
    error.123       the error with which that process ended

The *launcher* is the machine's `thinwire run` process. A *flag* is one of these files, which may
hold a text. A *heartbeat* is the status that a launcher publishes in the run's store. Only
launchers write and read heartbeats, so *rounds*, the exchanges of model updates, carry none.
"""

from __future__ import annotations

import json
import os
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, NamedTuple

from thinwire.base.platforms import native
from thinwire.base.units import format_seconds, format_size
from thinwire.transport.listener.address import Deputy

State = Literal["starting", "training", "stopping", "stopped", "failed", "finished", "silent"]
"""A machine's state. It is "silent" if its launcher has sent no heartbeat for a while."""
RUNNING: tuple[State, ...] = ("starting", "training")
STOPPING = "stopping"
HALTED = "halted"
NOTIFIED = "notified"
UNDECIDED = "undecided"
NEW_EXPERIMENT = "new_experiment"
INPUTS = "inputs"
SAVED = "saved"
BEHIND = "behind"
BACKUP = "backup"
PASSED = "passed"
SYNCHRONOUS = "synchronous"
NO_PEER_PORT = "no_peer_port"
FIRST_STEP = "first_step"
BEGUN = "begun"
TRAINED = "trained"
STATUS_BYTES = 3072
"""The status is padded to this size, so that a write in place covers the previous status."""
TransferKind = Literal[
    "model", "frozen", "rounds", "send", "receive", "store", "store frozen", "state", "stream"
]
ACTIVITIES: dict[TransferKind, str] = {
    "model": "receives the run's model",
    "frozen": "receives the run's frozen tensors",
    "rounds": "replays the run's latest rounds",
    "send": "sends its update",
    "receive": "receives a round's updates",
    "store": "stores the run's model in the background",
    "state": "stores the run's state",
    "stream": "sends the run's state",
    "store frozen": "stores the run's frozen tensors in the background",
}


class Transfer(NamedTuple):
    """A long transfer of one machine, of which `done` of `total` bytes have crossed its link.

    Example:
        >>> print(Transfer("model", 12_000_000, 48_000_000, 90.0))
        receives the run's model: 12.0 MB of 48.0 MB (25 %), 90 s left
    """

    kind: TransferKind
    done: int
    total: int
    seconds_left: float
    """The estimated seconds until the transfer ends; 0 if unknown."""

    @property
    def catches_up(self) -> bool:
        """Whether the transfer brings its machine closer to the run's newest model."""
        return self.kind in ("model", "frozen", "rounds")

    def __str__(self) -> str:
        percent = 100 * self.done // max(1, self.total)
        left = (
            f", {format_seconds(round(self.seconds_left))} left" if self.seconds_left >= 1 else ""
        )
        sizes = f"{format_size(self.done)} of {format_size(self.total)}"
        return f"{ACTIVITIES[self.kind]}: {sizes} ({percent} %){left}"


def parse_transfer(data: Sequence[Any] | None) -> Transfer | None:
    """Builds a `Transfer` from plain data; returns None if the data is empty."""
    return Transfer(*data) if data else None


class ExchangeStatus(NamedTuple):
    """How a machine exchanges its gradients. The names of its fields are keys of `status --json`.

    Args:
        bits: the number of bits per gradient element.
        owners: the number of machines that sum shards; 0 if the machines swap their gradients.
        is_owner: 1 if this machine sums a shard.
        relayed: the number of machines that this machine reaches only through the listener.
        gradients_on_link: the number of gradients that the busiest link carries each way per step.
        overlap: the fraction of the transfer that runs during the backward pass.
    """

    bits: float
    owners: int
    is_owner: int
    relayed: int
    gradients_on_link: float
    overlap: float

    def __str__(self) -> str:
        unit = "bit" if self.bits == 1 else "bits"
        noun = "gradient" if self.gradients_on_link == 1 else "gradients"
        route = "swapped between the machines"
        if self.owners:
            route = f"summed by {self.owners} of the machines"
        return (
            f"gradients: {self.bits:g} {unit}, {route}; the busiest link carries "
            f"{self.gradients_on_link:.3g} {noun} per step, and {self.overlap:.0%} of the "
            "transfer overlaps the backward pass"
        )


class CompressionStatus(NamedTuple):
    """The widths that a training with synchronous steps has used.

    Args:
        steps: the number of steps at each width (bits per gradient element), the widest first.
    """

    steps: Mapping[float, int]

    def numbers(self) -> list[float]:
        """Returns [-1, width, steps, width, steps, ...]; [] before the first step.

        Stored heartbeats of earlier releases have another number in the first place.
        """
        pairs = [number for pair in self.steps.items() for number in pair]
        return [-1.0, *pairs] if pairs else []

    @staticmethod
    def of(numbers: Sequence[float]) -> CompressionStatus:
        """Parses the result of `numbers`."""
        steps = dict(zip(numbers[1::2], map(int, numbers[2::2]), strict=False))
        return CompressionStatus(steps)

    def __str__(self) -> str:
        """Describes the widths.

        Example:
            >>> print(CompressionStatus({4: 12, 1: 1200}))
            12 steps at 4 bits, 1,200 at 1 bit
        """
        counts = [f"{steps:,}" for steps in self.steps.values()]
        if counts:
            counts[0] += " step" if counts[0] == "1" else " steps"
        names = (f"{bits:g} bit{'' if bits == 1 else 's'}" for bits in self.steps)
        return ", ".join(f"{count} at {name}" for count, name in zip(counts, names, strict=True))


class Peer(NamedTuple):
    """The parts of another machine's heartbeat that the rounds need.

    A *phase* is a part of one optimizer's training, with its own folder in the run's store.

    Args:
        state: what the machine is doing.
        incarnation: a random number that identifies this start of the machine's command.
        is_old: whether the machine had ended a while before the local machine started.
        first_step: the step count at which the machine's script began; -1 before it begins.
        holds: the folders of the phases whose model the machine has.
        has_rounds: whether the machine has taken part in a round since its start.
        idle_at: the step at which the script has been paused for a long time; otherwise 0.
        steps: the step count at which the script is expected to end; 0 if unknown.
        listens: whether the run's store is on the machine's own disk.
        is_transferring: whether a store call of the machine's rounds has been moving bytes for a
            while.
        transfer: the progress of that transfer, if it is known.
        uploads: whether the machine is storing the model in the background.
        trains, alone, unpublished_step: see `Status`.
        is_hung: whether the script has made no progress for minutes.
        is_stalled: whether the script is hung or dead, even before its first step or after its
            last. Synchronous steps do not wait for such a machine.
        is_late: whether several of the machine's heartbeats in a row are missing. That alone may
            be a congested link.
    """

    state: State
    incarnation: int = 0
    is_old: bool = False
    first_step: int = -1
    holds: tuple[str, ...] = ()
    has_rounds: bool = False
    idle_at: int = 0
    steps: int = 0
    listens: bool = False
    is_transferring: bool = False
    transfer: Transfer | None = None
    uploads: bool = False
    trains: tuple[str, ...] = ()
    alone: tuple[str, ...] = ()
    is_hung: bool = False
    unpublished_step: int = 0
    is_stalled: bool = False
    is_late: bool = False


class ClusterView(NamedTuple):
    """The state of the run and of the other machines, as the launcher last read it in the store.

    Args:
        peers: the other machines that have a heartbeat.
        stop: whether `thinwire stop` was called.
        store_was_lost: whether the store has lost the run, and a machine has since restored the
            run's name there.
        is_connected: False while the store does not answer; the other fields are then out of date.
        wants_model: whether `thinwire export` waits for a model that the store lacks.
        deputy: the HOST:PORT of the peer port that serves the run; "" while the listener does.
        own_port, announced_port: the HOST:PORT of this machine's peer port, for its own processes
            and for other machines; "" if they cannot use it.
    """

    peers: dict[int, Peer]
    stop: bool = False
    store_was_lost: bool = False
    is_connected: bool = True
    wants_model: bool = False
    deputy: str = ""
    own_port: str = ""
    announced_port: str = ""


@dataclass
class Status:
    """The progress of a script, as reported to its launcher.

    Args:
        first_step: the step count at which the script began; -1 before it begins.
        step: the script's current step count.
        steps: the step count at which the script is expected to end; 0 if unknown.
        taken: the number of steps that this process has taken itself.
        step_weight: the amount that each taken step adds to `step`; above 1 if the script keeps up
            with the run on a slower machine.
        round: the run's round number after the script's latest round.
        rounds: the number of rounds in which this process has taken part.
        holds: the folders of the phases whose model this process has.
        loss_sum, losses: a sum of step losses, and the number of steps in that sum.
        waited: the total seconds for which rounds have blocked the script.
        waits_since: the monotonic time at which the current wait began; 0 if there is no wait.
        has_open_round: whether one of the script's rounds has begun, and not yet ended.
        moving_since: like `waits_since`, for a store call that may move many bytes.
        transfer_since: like `waits_since`, for `transfer`.
        transfer: the `Transfer` that the script's rounds wait for; empty if there is none.
        upload: the `Transfer` that runs in the background; empty if there is none.
        activity: a count of evaluation batches and transfers, which shows that the script is alive.
        H: the number of local steps per round.
        traffic: the bytes that this machine has sent and received.
        left_out: the fraction of the data so far that absent machines have not trained on.
        trains: if steps are split, the folder of each optimizer that trains or is about to.
        alone: the folders of the optimizers whose newest model is only on this machine.
        unpublished_step: while the run has dropped all other machines and the store lacks this
            machine's model, that model's step count; otherwise 0.
        share: the fraction of each step that this machine computes; -1 unless steps are split.
        behind: the number of steps by which the run is ahead of the script.
        exchange: an `ExchangeStatus`; empty unless the script takes synchronous steps with others.
        compression: the numbers of a `CompressionStatus`; empty before any synchronous step.
        warnings: the text of each warning that the script has logged, by name.
        process: the ID of the process that reports.
    """

    first_step: int = -1
    step: int = 0
    steps: int = 0
    taken: int = 0
    step_weight: float = 1.0
    round: int = 0
    rounds: int = 0
    holds: list[str] = field(default_factory=list)
    loss_sum: float = 0.0
    losses: int = 0
    waited: float = 0.0
    waits_since: float = 0.0
    has_open_round: bool = False
    moving_since: float = 0.0
    transfer_since: float = 0.0
    transfer: Sequence[Any] = ()
    upload: Sequence[Any] = ()
    activity: int = 0
    H: int = 0
    traffic: Sequence[int] = (0, 0)
    left_out: float = 0.0
    trains: list[str] = field(default_factory=list)
    alone: list[str] = field(default_factory=list)
    unpublished_step: int = 0
    share: float = -1.0
    behind: int = 0
    exchange: Sequence[float] = ()
    compression: Sequence[float] = ()
    warnings: Mapping[str, str] = field(default_factory=dict)
    process: int = 0

    @property
    def steps_left(self) -> int | None:
        """The number of steps that the script still expects to take; None if that is unknown."""
        return self.steps - self.step if self.steps else None


class Channel(ABC):
    """The state that a launcher shares with its command: flags, its view, and a script's status."""

    @abstractmethod
    def mark(self, flag: str, text: str = "") -> None:
        """Sets a flag."""

    @abstractmethod
    def unmark(self, flag: str) -> None:
        """Clears a flag, if it is set."""

    @abstractmethod
    def has(self, flag: str) -> bool:
        """Returns whether a flag is set."""

    @abstractmethod
    def text_of(self, flag: str) -> str:
        """Returns the text with which a flag was set; "" if it is not set."""

    @abstractmethod
    def publish(self, view: ClusterView) -> None:
        """Gives the command the launcher's view."""

    @abstractmethod
    def view(self) -> ClusterView:
        """Returns the launcher's newest view."""

    @abstractmethod
    def report(self, status: Status) -> None:
        """Gives the launcher the script's status."""

    def report_soon(self, status: Status) -> None:
        """Like `report`, for changes in every step. The status may arrive a little later."""
        self.report(status)

    @abstractmethod
    def status(self) -> Status | None:
        """Returns the script's status; None if there is none, or it is just being written."""

    def deputy(self) -> Deputy | None:
        """Returns the port that serves the run instead of the listener's, if any."""
        view = self.view()
        return Deputy(view.deputy, view.deputy == view.own_port) if view.deputy else None

    def is_stopping(self) -> bool:
        """Returns whether this machine was told to stop."""
        return self.has(STOPPING)

    def is_notified(self) -> bool:
        """Returns whether this machine has just received a signal that may mean "save and exit"."""
        return self.has(NOTIFIED)

    def was_signalled(self) -> bool:
        """Returns whether a signal may be the reason if the script ends now."""
        return self.has(STOPPING) or self.has(NOTIFIED)

    def halt(self) -> None:
        """Records that the script has had the last round that `thinwire stop` asks for."""
        self.mark(HALTED)
        self.mark(STOPPING)


class FolderChannel(Channel):
    """A `Channel` that uses a private folder. A full disk only makes its content stale."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._view = ClusterView({})
        self._view_text = b""
        self._status_file: int | None = None

    def mark(self, flag: str, text: str = "") -> None:
        with suppress(OSError):
            (self.folder / flag).write_text(text)

    def unmark(self, flag: str) -> None:
        with suppress(OSError):
            native.remove(self.folder / flag)

    def has(self, flag: str) -> bool:
        return os.path.exists(self.folder / flag)

    def text_of(self, flag: str) -> str:
        with suppress(OSError, ValueError):
            return (self.folder / flag).read_text()
        return ""

    def publish(self, view: ClusterView) -> None:
        text = json.dumps(view).encode()
        if text == self._view_text and self.has("view"):
            return
        with suppress(OSError):
            self.folder.mkdir(0o700, exist_ok=True)  # Systems clean up their temporary folders.
            (self.folder / "view.part").write_bytes(text)
            native.replace(self.folder / "view.part", self.folder / "view")
            self._view = view
            self._view_text = text

    def view(self) -> ClusterView:
        with suppress(OSError):
            text = (self.folder / "view").read_bytes()
            if text != self._view_text:
                peers, *flags = json.loads(text)
                self._view = ClusterView({int(m): _peer(peer) for m, peer in peers.items()}, *flags)
                self._view_text = text
        return self._view

    def publish_traffic(self, sent: int, received: int) -> None:
        """Gives the command the bytes that the launcher has moved over this machine's link."""
        with suppress(OSError):
            # One write in place, since each message calls this.
            file = os.open(f"{self.folder}/traffic", os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                os.write(file, b"%20d %20d" % (sent, received))
            finally:
                os.close(file)

    def traffic(self) -> tuple[int, int]:
        """Returns the bytes sent and received, as last passed to `publish_traffic`."""
        with suppress(ValueError):
            sent, received = map(int, self.text_of("traffic").split())
            return sent, received
        return 0, 0

    def report(self, status: Status) -> None:
        # One write in place, since this is called many times a second.
        with suppress(OSError):
            # Reopen the file if someone has removed it.
            if self._status_file is not None and not os.fstat(self._status_file).st_nlink:
                os.close(self._status_file)
                self._status_file = None
            if self._status_file is None:
                self._status_file = os.open(self.folder / "status", os.O_WRONLY | os.O_CREAT, 0o600)
            text = json.dumps(vars(status)).encode()
            native.overwrite(self._status_file, text.ljust(STATUS_BYTES))

    def close(self) -> None:
        """Closes the status file."""
        if self._status_file is not None:
            os.close(self._status_file)
        self._status_file = None

    def status(self) -> Status | None:
        with suppress(OSError, ValueError, TypeError):
            # The rest of an earlier and longer status may follow, since `report` never truncates.
            fields, _ = json.JSONDecoder().raw_decode((self.folder / "status").read_text("utf-8"))
            return Status(**fields)
        return None


def _peer(data: Sequence[Any]) -> Peer:
    peer = Peer(*data)
    return peer._replace(transfer=parse_transfer(peer.transfer))
