"""The heartbeat that a machine's launcher writes, and conclusions drawn from all heartbeats.

A *heartbeat* is the status that a launcher publishes for its machine in the run's store;
registry.py writes and reads it. From all heartbeats, launchers and `thinwire status` find out
whether the run has finished, and which machines have an unusual loss.

A machine's *history* is a separate object: one JSON list of `Point` rows and `Event` rows, which
are told apart by their length. meter.py builds it.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, NamedTuple, get_args

from thinwire.base.text import one_line
from thinwire.base.warning import WarningName
from thinwire.coordination.machine.channel import ExchangeStatus, State, Transfer, TransferKind

LIMIT = 1 << 14
HISTORY_LIMIT = 1 << 16
"""The maximum sizes in bytes of a heartbeat and of a history. Larger objects are ignored."""
MAX_REASON = 400
"""The maximum length of a reason, in characters."""
ENDED: tuple[State, ...] = ("stopped", "failed", "finished")
BY_REQUEST = "by `thinwire stop`"
"""The reason in the heartbeat of a machine that was stopped by `thinwire stop`."""
RECENT = 6
"""The number of recent losses, and of shares, in a heartbeat."""
OUTLIER_FACTOR = 1.3
"""A machine's recent losses are far from another's if they are all higher by this factor."""


@dataclass(frozen=True)
class Heartbeat:
    """The status that a launcher publishes for its machine.

    Args:
        state: see `State`.
        reason: why the machine is stopping, has stopped or has failed.
        error: the reason for the machine's last failure, which may be from an earlier start.
        run: the run's seed.
        start: how many times the machine has been started.
        incarnation: a random number that identifies this start.
        by_port: whether the machine's command reaches the run through a listener.
        command: a 16-bit checksum of the command that the machine last trained with; 0 for none.
        may_replace: whether the command has changed, and may still begin a new experiment.
        time: when this heartbeat was written, by the machine's own clock.
        step: the script's current step.
        steps: the step at which the script is expected to end; 0 if unknown.
        reached: the highest step that any of the machine's incarnations has reached.
        round: the run's round number after this machine's last round.
        losses: the recent losses, oldest first. Each is a mean over several steps.
        speed: steps per second, including the time spent waiting.
        waiting: the fraction of recent time spent waiting for rounds.
        waited: the seconds spent waiting for rounds since this start.
        first_step, holds, has_rounds, idle_at, listens, is_transferring: see `Peer`, which like
            `Status` is in coordination/machine/channel.py.
        transfer, upload, H, left_out, trains, alone, unpublished_step, behind: see `Status`.
        shares: if steps are split, the latest changes of the machine's share of a step, as
            `[step, share]` pairs.
        since_step, since_round: the seconds since the script's last step and round; -1 for none.
        is_hung, is_stalled: see `HangWatch`.
        sent, received: the bytes sent and received over the machine's link since this start.
        exchange, compression: see `Status`.
        warnings: the names of the warnings that the script has logged.
        peer_port: the HOST:PORT at which other machines can call this one; "" if they cannot.
        restarts: whether the launcher has `--restart`.
        release: the launcher's release of thinwire; "" if it does not tell.
        name: the machine's name, if `--hosts` has started it; otherwise "".
    """

    state: State = "starting"
    reason: str = ""
    error: str = ""
    run: int = 0
    start: int = 0
    incarnation: int = field(default=0, metadata={"key": "life"})
    by_port: bool = False
    command: int = 0
    may_replace: bool = False
    time: float = 0.0
    step: int = 0
    steps: int = 0
    reached: int = 0
    round: int = 0
    losses: list[float] = field(default_factory=list)
    speed: float = 0.0
    waiting: float = 0.0
    waited: float = 0.0
    first_step: int = -1
    holds: list[str] = field(default_factory=list)
    has_rounds: bool = False
    idle_at: int = 0
    listens: bool = False
    is_transferring: bool = False
    transfer: list[Any] = field(default_factory=list)
    upload: list[Any] = field(default_factory=list)
    H: int = 0
    left_out: float = 0.0
    since_step: int = -1
    since_round: int = -1
    is_hung: bool = False
    sent: int = 0
    received: int = 0
    trains: list[str] = field(default_factory=list)
    alone: list[str] = field(default_factory=list)
    unpublished_step: int = 0
    shares: list[list[float]] = field(default_factory=list)
    behind: int = 0
    exchange: list[Any] = field(default_factory=list)
    compression: list[float] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    is_stalled: bool = False
    peer_port: str = ""
    restarts: bool = False
    release: str = ""
    name: str = ""

    @property
    def step_of_run(self) -> int:
        """The step count of the model that the machine is training. Users are shown this step."""
        return self.step + self.behind

    @property
    def share(self) -> float | None:
        """The machine's current fraction of a step; None unless steps are split."""
        return self.shares[-1][1] if self.shares else None

    @property
    def takes_part(self) -> bool:
        """Whether this start has had a round, or takes synchronous steps with other machines."""
        is_synchronous = bool(self.trains) and not (self.holds or self.alone)
        return self.has_rounds or (is_synchronous and self.since_step >= 0)

    @property
    def urgent(self) -> tuple[object, ...]:
        """The fields whose changes the other machines must learn of immediately."""
        script = (self.first_step, self.holds, self.has_rounds, self.idle_at, self.is_hung)
        # The slice is a `Transfer`'s kind, bytes done and total, without its estimated time.
        link = (self.is_transferring, self.transfer[:3], bool(self.upload))
        models = (self.trains, self.alone, bool(self.unpublished_step))
        member = (self.is_stalled, self.peer_port)
        return self.state, self.reason, script, link, models, member, self.may_replace

    def to_bytes(self) -> bytes:
        """Serializes the heartbeat into the format that `read` parses."""
        stored = {_KEYS[n]: value for n, value in vars(self).items() if value != _DEFAULTS[n]}
        return json.dumps(stored, separators=(",", ":")).encode()

    @staticmethod
    def read(data: bytes | None) -> Heartbeat | None:
        """Parses a stored heartbeat; returns None if it is damaged or too large.

        Strings are truncated, and cannot control a terminal. Fields of later releases are ignored.
        """
        stored = _parse_json(data, LIMIT)
        if not isinstance(stored, dict) or stored.get("state", "starting") not in get_args(State):
            return None
        values = {name: stored[key] for name, key in _KEYS.items() if key in stored}
        if not all(_matches_default_type(value, _DEFAULTS[name]) for name, value in values.items()):
            return None
        if not all(map(_is_number, [*values.get("losses", ()), *values.get("compression", ())])):
            return None
        folders = (f for name in ("holds", "trains", "alone") for f in values.get(name, ()))
        if not all(isinstance(folder, str) for folder in folders):
            return None
        if "warnings" in values:
            values["warnings"] = [n for n in values["warnings"] if n in get_args(WarningName)]
        if not all(map(_is_pair, values.get("shares", ()))):
            return None
        for name in values.keys() & {"transfer", "upload"}:
            if not _is_transfer(values[name]):
                del values[name]  # A later release may have other kinds of transfers.
        exchange = values.get("exchange", ())
        if len(exchange) != len(ExchangeStatus._fields) or not all(map(_is_number, exchange)):
            values.pop("exchange", None)
        for name in values.keys() & {"reason", "error", "release", "name"}:
            values[name] = one_line(values[name], MAX_REASON)
        return Heartbeat(**values)


_DEFAULTS = vars(Heartbeat())
_KEYS = {f.name: f.metadata.get("key", f.name) for f in fields(Heartbeat)}
"""The key under which each field is stored."""


class Point(NamedTuple):
    """One point of a machine's history, with fields from its heartbeat. None means unknown."""

    time: float
    start: int
    step: int
    loss: float | None
    speed: float
    waiting: float
    share: float | None = None
    bits: float | None = None


def read_history(data: bytes | None) -> list[Point]:
    """Parses the points of a stored history; returns [] if it is damaged or too large."""
    rows = _parse_json(data, HISTORY_LIMIT)
    if not isinstance(rows, list):
        return []
    # A row may lack the last two fields, which have defaults.
    points = (Point(*row) for row in rows if isinstance(row, list) and 6 <= len(row) <= 8)
    return [point for point in points if _is_point(point)]


def _is_point(point: Point) -> bool:
    known = point._replace(loss=point.loss or 0, share=point.share or 0, bits=point.bits or 0)
    return all(map(_is_number, known))


class Event(NamedTuple):
    """An event on a machine, such as "has failed". It is stored with the history's points."""

    time: float
    step: int
    text: str


def read_events(data: bytes | None) -> list[Event]:
    """Parses the events of a stored history; returns [] if it is damaged or too large."""
    rows = _parse_json(data, HISTORY_LIMIT)
    if not isinstance(rows, list):
        return []
    events = (Event(*row) for row in rows if isinstance(row, list) and len(row) == 3)
    valid_events = (e for e in events if all(map(_matches_default_type, e, Event(0.0, 0, ""))))
    return [event._replace(text=one_line(event.text, MAX_REASON)) for event in valid_events]


def _parse_json(data: bytes | None, limit: int) -> Any:
    try:
        return json.loads(data) if data and len(data) <= limit else None
    except (ValueError, RecursionError):
        return None


def _is_number(value: object) -> bool:
    if type(value) is int:
        return abs(value) < 1 << 63
    return type(value) is float and math.isfinite(value)


def _is_pair(value: object) -> bool:
    return isinstance(value, list) and len(value) == 2 and all(map(_is_number, value))


def _is_transfer(data: list[Any]) -> bool:
    if len(data) != len(Transfer._fields) or data[0] not in get_args(TransferKind):
        return False
    return all(_is_number(number) and 0 <= number < 1e18 for number in data[1:])


def _matches_default_type(value: object, default: object) -> bool:
    if type(default) is float:
        return _is_number(value)
    return type(value) is type(default) and (type(value) is not int or _is_number(value))


def finisher(heartbeats: Mapping[int, Heartbeat], has_trained: bool) -> int | None:
    """Returns a machine that has finished the run; None if the run is not done.

    A machine with less data may finish while others continue, so only a machine that finished near
    the highest step counts. The tolerance allows for step counts that differ by rounding.

    Args:
        heartbeats: the heartbeats of all machines.
        has_trained: whether the store has a model. This is needed because a launcher may not see
            its script's steps.
    """
    highest_step = max((heartbeat.reached for heartbeat in heartbeats.values()), default=0)
    for machine, heartbeat in sorted(heartbeats.items()):
        is_within_tolerance = heartbeat.step + 1 >= 0.99 * highest_step
        is_near_end = is_within_tolerance and (heartbeat.step > 0 or not highest_step)
        if heartbeat.state == "finished" and is_near_end and (highest_step or has_trained):
            return machine
    return None


def find_outliers(heartbeats: Mapping[int, Heartbeat]) -> list[int]:
    """Returns the machines whose loss stays far from the losses of most other machines.

    With only two machines, the machine with the higher loss is the outlier.
    """
    states = {heartbeat.state for heartbeat in heartbeats.values()}
    state = "training" if "training" in states else "finished"
    losses = {
        machine: heartbeat.losses
        for machine, heartbeat in heartbeats.items()
        # A machine without a share of the samples only has losses from an earlier model.
        if heartbeat.state == state and len(heartbeat.losses) >= RECENT and heartbeat.share != 0
    }

    def is_above(high: Sequence[float], low: Sequence[float]) -> bool:
        gap = min(high) - max(low)
        noise = max(low) - min(low)
        return gap > max((OUTLIER_FACTOR - 1) * abs(max(low)), noise)

    def is_far(machine: int) -> bool:
        machine_losses = losses[machine]
        peer_losses = [values for m, values in losses.items() if m != machine]
        above = sum(is_above(machine_losses, peer) for peer in peer_losses)
        below = sum(is_above(peer, machine_losses) for peer in peer_losses)
        is_above_most = 2 * above > len(peer_losses)
        is_below_all = len(peer_losses) > 1 and below == len(peer_losses)
        return is_above_most or is_below_all

    return [machine for machine in sorted(losses) if is_far(machine)]


def format_outlier_warning(machine: int, heartbeats: Mapping[int, Heartbeat]) -> str:
    """Returns the warning text for a machine that `find_outliers` has found."""
    outlier = heartbeats[machine]
    peer_losses = sorted(
        peer.losses[-1]
        for m, peer in heartbeats.items()
        if m != machine and peer.state == outlier.state and peer.losses
    )
    return (
        f"the loss of machine {machine} stays far from the others': {outlier.losses[-1]:.4g} "
        f"against {peer_losses[len(peer_losses) // 2]:.4g}. Check its data, its labels and its "
        "command"
    )
