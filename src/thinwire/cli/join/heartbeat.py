"""The heartbeat that a machine's launcher writes, and its stored format.

A *heartbeat* is the status that a launcher publishes for its machine in the run's store;
registry.py writes and reads it. It is stored as a JSON object, without the fields at their default.
"""

from __future__ import annotations

import json
import math
from dataclasses import dataclass, field, fields
from typing import Any, Literal, get_args, get_origin, get_type_hints

from thinwire.base.text import one_line
from thinwire.base.warning import WarningName
from thinwire.coordination.machine.channel import ExchangeStatus, State, Transfer, TransferKind

LIMIT = 1 << 14
"""The maximum size in bytes of a heartbeat. Larger objects are ignored."""
MAX_REASON = 400
"""The maximum length of a reason, in characters."""
ENDED: tuple[State, ...] = ("stopped", "failed", "finished")
BY_REQUEST = "by `thinwire stop`"
"""The reason in the heartbeat of a machine that was stopped by `thinwire stop`."""
RECENT = 6
"""The number of recent losses, and of shares, in a heartbeat."""


@dataclass(frozen=True)
class Heartbeat:
    """The status that a launcher publishes for its machine.

    The launcher and its command:
        state: see `State`.
        reason: why the machine is stopping, has stopped or has failed.
        error: the reason for the machine's last failure, which may be from an earlier start.
        run: the run's seed.
        start: how many times the machine has been started.
        incarnation: a random number that identifies this start.
        command: a 16-bit checksum of the command that the machine last trained with; 0 for none.
        may_replace: whether the command has changed, and may still begin a new experiment.
        restarts: whether the launcher has `--restart`.
        release: the launcher's release of thinwire; "" if it does not tell.
        name: the machine's name, if `--hosts` has started it; otherwise "".
        time: when this heartbeat was written, by the machine's own clock.

    The script's progress:
        step: the script's current step.
        steps: the step at which the script is expected to end; 0 if unknown.
        reached: the highest step that any of the machine's incarnations has reached.
        round: the run's round number after this machine's last round.
        losses: the recent losses, oldest first. Each is a mean over several steps.
        speed: steps per second, including the time spent waiting.
        waiting: the fraction of recent time spent waiting for rounds.
        waited: the seconds spent waiting for rounds since this start.
        shares: if steps are split, the latest changes of the machine's share of a step, as
            `[step, share]` pairs.
        since_step, since_round: the seconds since the script's last step and round; -1 for none.
        is_hung, is_stalled: see `HangWatch`.
        warnings: the names of the warnings that the script has logged.

    The machine's link, and its part in the run:
        by_port: whether the machine's command reaches the run through a listener.
        peer_port: the HOST:PORT at which other machines can call this one; "" if they cannot.
        sent, received: the bytes sent and received over the machine's link since this start.
        holds: the store folders of the models that the machine has for its rounds.
        trains: if steps are split, the store folder of each optimizer that trains or is about to.
        alone: the store folders of the optimizers whose newest model is only on this machine.
        behind: the number of steps by which the run is ahead of the script.
        idle_at: the step at which the script has been paused for a long time; otherwise 0.
        first_step, has_rounds, listens, is_transferring: see `Peer` in machine/channel.py.
        transfer, upload, H, left_out, unpublished_step, exchange, compression: see `Status` there.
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
        stored = parse_json(data, LIMIT)
        if not isinstance(stored, dict):
            return None
        values = {name: stored[key] for name, key in _KEYS.items() if key in stored}
        if isinstance(values.get("warnings"), list):  # A later release may have other warnings.
            values["warnings"] = [n for n in values["warnings"] if n in get_args(WarningName)]
        if not all(has_type(value, _TYPES[name]) for name, value in values.items()):
            return None
        if any(len(pair) != 2 for pair in values.get("shares", ())):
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
_TYPES = get_type_hints(Heartbeat)
_KEYS = {f.name: f.metadata.get("key", f.name) for f in fields(Heartbeat)}
"""The key under which each field is stored."""


def parse_json(data: bytes | None, limit: int) -> Any:
    """Parses a stored object; returns None if it is damaged or has more than `limit` bytes."""
    try:
        return json.loads(data) if data and len(data) <= limit else None
    except (ValueError, RecursionError):
        return None


def _is_number(value: object) -> bool:
    if type(value) is int:
        return abs(value) < 1 << 63
    return type(value) is float and math.isfinite(value)


def _is_transfer(data: list[Any]) -> bool:
    if len(data) != len(Transfer._fields) or data[0] not in get_args(TransferKind):
        return False
    return all(_is_number(number) and 0 <= number < 1e18 for number in data[1:])


def has_type(value: object, kind: Any) -> bool:
    """Returns whether parsed JSON matches a type annotation. An integer also counts as a float."""
    if get_origin(kind) is list:
        return isinstance(value, list) and all(has_type(item, *get_args(kind)) for item in value)
    if get_origin(kind) is Literal:
        return value in get_args(kind)
    if kind is float:
        return _is_number(value)
    return kind is Any or (type(value) is kind and (kind is not int or _is_number(value)))
