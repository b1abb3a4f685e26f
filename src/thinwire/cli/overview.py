"""The state of a run of joined machines at one moment, as text and as JSON."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from thinwire.base.units import format_seconds

if TYPE_CHECKING:
    from thinwire.cli.join.heartbeat import Heartbeat
    from thinwire.cli.join.registry import Registry
    from thinwire.coordination.machine.channel import CompressionStatus, ExchangeStatus, Transfer

HEADS = (
    "machine",
    "state",
    "step",
    "loss",
    "steps/s",
    "waiting",
    "counts",
    "last step",
    "last seen",
)
NOTHING = "-"
ROUND_LAG = 10
"""Seconds by which the heartbeats of machines in the same rounds may differ."""


@dataclass(frozen=True)
class Overview:
    """The status of a run at one moment.

    Args:
        place: the location of the run's store.
        machines: the number of machines in the run.
        heartbeats: the latest heartbeat of each machine that was started.
        ages: the seconds since each started machine's last heartbeat.
        is_done: whether a machine has finished the run.
        store_error: the reason why writes to the store fail; "" if no failure is known.
        is_elastic: whether the run needs only one machine. `machines` then counts the machines
            that have joined so far.
    """

    place: str
    machines: int
    heartbeats: dict[int, Heartbeat]
    ages: dict[int, float]
    is_done: bool
    store_error: str = ""
    is_elastic: bool = False

    @property
    def heads(self) -> tuple[str, ...]:
        """The table's column titles. With split steps, "share" replaces the yes/no "counts"."""
        return tuple("share" if each == "counts" and self._is_split else each for each in HEADS)

    @property
    def _is_split(self) -> bool:
        return any(heartbeat.shares for heartbeat in self.heartbeats.values())

    def share_of(self, machine: int) -> float | None:
        """Returns the fraction of each step that a machine computes; None if steps aren't split."""
        if not self._is_split:
            return None
        is_in_run = self.counts(machine) or self.state_of(machine) == "finished"
        return (self.heartbeats[machine].share or 0.0) if is_in_run else 0.0

    def name_of(self, machine: int) -> str:
        """Returns a machine's host name, or else such as "machine 2"."""
        heartbeat = self.heartbeats.get(machine)
        return heartbeat.name if heartbeat and heartbeat.name else f"machine {machine}"

    def state_of(self, machine: int) -> str:
        """Returns a machine's state, such as "training", "hung" or "not started"."""
        if (heartbeat := self.heartbeats.get(machine)) is None:
            return "not started"
        return "hung" if heartbeat.state == "training" and heartbeat.is_hung else heartbeat.state

    def counts(self, machine: int) -> bool:
        """Returns whether a machine's updates are in the run's latest rounds."""
        if self.state_of(machine) != "training":
            return False
        own = self.heartbeats[machine]
        if own.alone or not own.has_rounds:
            takes_synchronous_steps = not own.holds and bool(own.share)
            return bool(own.alone) or takes_synchronous_steps
        ahead = (each for each in self.heartbeats.values() if each.round > own.round + 1)
        return all(own.since_round <= each.since_round + ROUND_LAG for each in ahead)

    def exchange_of(self, machine: int) -> ExchangeStatus | None:
        """Returns the status of a machine's gradient exchange; None if it is not exchanging any."""
        from thinwire.coordination.machine.channel import ExchangeStatus

        if self.state_of(machine) != "training" or not self.heartbeats[machine].exchange:
            return None
        return ExchangeStatus(*self.heartbeats[machine].exchange)

    @property
    def compression(self) -> CompressionStatus | None:
        """The widths of the machine with the most synchronous steps; None if none has taken any."""
        from thinwire.coordination.machine.channel import CompressionStatus

        lists = (each.compression for each in self.heartbeats.values() if each.compression)
        statuses = map(CompressionStatus.of, lists)
        return max(statuses, key=lambda status: sum(status.steps.values()), default=None)

    def since_step(self, machine: int) -> float | None:
        """Returns the seconds since a machine's last step; None if it took none since starting."""
        heartbeat = self.heartbeats.get(machine)
        if heartbeat is None or heartbeat.since_step < 0:
            return None
        return heartbeat.since_step + self.ages[machine]

    @property
    def is_healthy(self) -> bool:
        """Whether the run is done, was stopped on request, or has all its machines working."""
        from thinwire.cli.join.heartbeat import BY_REQUEST

        at_work = {"starting", "training", "finished"}
        if not any(heartbeat.takes_part for heartbeat in self.heartbeats.values()):
            at_work.add("not started")
        obeyed = {m for m, heartbeat in self.heartbeats.items() if heartbeat.reason == BY_REQUEST}
        if self.is_elastic:
            return self.is_done or bool(obeyed) or self.state in at_work
        others = (machine for machine in range(self.machines) if machine not in obeyed)
        return self.is_done or all(self.state_of(machine) in at_work for machine in others)

    @property
    def left_out(self) -> float:
        """The fraction of the data so far that no machine has trained on."""
        # Each machine counts from its own start, so the one that has seen the most steps decides.
        counts = ((each.step - each.first_step, each.left_out) for each in self.heartbeats.values())
        return max(counts, default=(0, 0.0))[1]

    @property
    def state(self) -> str:
        """The run's state, which is the state of its most active machine."""
        states = set(map(self.state_of, self.heartbeats))
        active = next((s for s in ("training", "starting", "stopping") if s in states), None)
        if active or self.is_done:
            return active or "finished"
        return next(
            (s for s in ("hung", "silent", "failed", "stopped") if s in states), "not started"
        )

    @property
    def front(self) -> Heartbeat | None:
        """The heartbeat of the most advanced machine, preferring machines that are training."""
        heartbeats = self.heartbeats.values()
        return max(heartbeats, key=lambda r: (r.state == "training", r.step), default=None)

    @property
    def seconds_left(self) -> float | None:
        """The seconds until the most advanced machine ends; None if that is not known."""
        front = self.front
        if front is None or front.state != "training" or not (front.steps and front.speed):
            return None
        return 0.0 if self.is_done else max(0, front.steps - front.step) / front.speed

    def headline(self) -> str:
        """Returns the run's state, its progress and its expected end."""
        front, text = self.front, self.state
        counting = sum(map(self.counts, self.heartbeats))
        if self.store_error:
            text = f"the run's store takes no writes ({self.store_error})"
        elif text == "silent":
            text = "no machine sends a heartbeat"
        elif text == "training" and 0 < counting < self.machines:
            text = f"training with {counting} of {self.machines} machines"
        if front is None or not front.step:
            return text
        text += f", at step {front.step:,}"
        if front.steps and not self.is_done:
            text += f" of {front.steps:,} ({min(1.0, front.step / front.steps):.0%})"
        newest = max(heartbeat.round for heartbeat in self.heartbeats.values())
        if newest or not self._is_split:  # Synchronous steps have no rounds.
            text += f", round {newest:,}"
        if (left := self.seconds_left) is not None and left < 1e9:
            end = time.strftime("%a %H:%M" if left > 43200 else "%H:%M", _local(left))
            text += f"; expected to end in {format_seconds(round(left))}, at {end}"
        elif self.state == "training" and not front.steps:
            text += "; the script does not show when it will end"
        return text

    def rows(self) -> list[tuple[str, ...]]:
        """Returns one table row per machine, with a cell for each column in `heads`."""
        rows = []
        for machine in range(self.machines):
            if (heartbeat := self.heartbeats.get(machine)) is None:
                rows.append((str(machine), "not started", *[NOTHING] * (len(HEADS) - 2)))
                continue
            trains = heartbeat.state == "training" and heartbeat.step > 0
            counts = "yes" if self.counts(machine) else NOTHING if self.is_done else "no"
            share = self.share_of(machine)
            cells = (
                f"{heartbeat.step_of_run:,}",
                f"{heartbeat.losses[-1]:.4g}" if heartbeat.losses else NOTHING,
                f"{heartbeat.speed:.3g}" if trains else NOTHING,
                f"{heartbeat.waiting:.0%}" if trains else NOTHING,
                counts if share is None else f"{share:.0%}",
                _ago(self.since_step(machine)),
                _ago(self.ages[machine]),
            )
            rows.append((heartbeat.name or str(machine), self.state_of(machine), *cells))
        return rows

    def remarks(self) -> Iterator[str]:
        """Yields the notes below the table, such as stop reasons, errors and outlier losses."""
        from thinwire.cli.join.peer_log import find_outliers, format_outlier_warning

        if exchange := next(filter(None, map(self.exchange_of, self.heartbeats)), None):
            yield str(exchange)
        if compression := self.compression:
            yield f"compression: {compression}"
        for machine, heartbeat in self.heartbeats.items():
            said = []
            state = self.state_of(machine)
            if state in ("stopping", "stopped"):
                said.append(f"{state} {heartbeat.reason}")
            elif state == "hung":
                said.append("its script neither steps nor evaluates, and seems to hang")
            elif state == "training" and heartbeat.idle_at:
                said.append("takes no steps now, as in an evaluation")
            said += [str(transfer) for transfer in _transfers(heartbeat)]
            if (exchange := self.exchange_of(machine)) and exchange.relayed:
                shard = ", and sums no shard" if exchange.owners and not exchange.is_owner else ""
                said.append(f"reaches {exchange.relayed} of the others through the listener{shard}")
            if len(heartbeat.shares) > 1:
                changes = (f"{share:.0%} from step {step:,}" for step, share in heartbeat.shares)
                said.append(f"its share: {', '.join(changes)}")
            if heartbeat.warnings:
                said.append(f"its log has the warnings [{'], ['.join(heartbeat.warnings)}]")
            if heartbeat.start > 1:
                said.append(f"started {heartbeat.start} times")
            if heartbeat.error:
                said.append(f"last error: {heartbeat.error}")
            if said:
                yield f"{self.name_of(machine)}: {'; '.join(said)}"
        for machine in find_outliers(self.heartbeats):
            yield format_outlier_warning(machine, self.heartbeats)

    def lines(self) -> Iterator[str]:
        """Yields the status as text."""
        yield f"{self.place}: {self.headline()}"
        rows = [self.heads, *self.rows()]
        widths = [max(len(row[n]) for row in rows) for n in range(len(HEADS))]
        for row in rows:
            cells = zip(row, widths, strict=True)
            yield "  ".join(c.ljust(w) if n < 2 else c.rjust(w) for n, (c, w) in enumerate(cells))
        yield from self.remarks()

    def to_json(self) -> dict[str, Any]:
        """Returns the status as plain data, with null for unknown values."""
        from thinwire.cli.join.heartbeat import Heartbeat
        from thinwire.cli.join.peer_log import find_outliers

        front, far, machines = self.front or Heartbeat(), find_outliers(self.heartbeats), []
        for machine in range(self.machines):
            heartbeat = self.heartbeats.get(machine, Heartbeat())
            trains = heartbeat.state == "training"
            exchange = self.exchange_of(machine)
            machines.append({
                "machine": machine,
                "state": self.state_of(machine),
                "counts": self.counts(machine),
                "share": self.share_of(machine),
                "shares": [{"step": step, "share": share} for step, share in heartbeat.shares],
                "reason": heartbeat.reason or None,
                "step": heartbeat.step_of_run,
                "loss": heartbeat.losses[-1] if heartbeat.losses else None,
                "loss_is_far": machine in far,
                "steps_per_second": heartbeat.speed if trains else None,
                "waiting": heartbeat.waiting if trains else None,
                "seconds_waited": heartbeat.waited,
                "seconds_since_seen": self.ages.get(machine),
                "seconds_since_step": self.since_step(machine),
                "bytes_sent": heartbeat.sent,
                "bytes_received": heartbeat.received,
                "transfers": [_transfer_json(each) for each in _transfers(heartbeat)],
                "exchange": exchange._asdict() if exchange else None,
                "warnings": heartbeat.warnings,
                "starts": heartbeat.start,
                "last_error": heartbeat.error or None,
            })  # fmt: skip
        left = self.seconds_left
        compression = self.compression
        widths = compression.steps.items() if compression else ()
        return {
            "place": self.place,
            "state": self.state,
            "healthy": self.is_healthy,
            "store_error": self.store_error or None,
            "data_left_out": self.left_out,
            "widths": [{"bits": bits, "steps": steps} for bits, steps in widths],
            "step": front.step,
            "steps": front.steps or None,
            "round": max((heartbeat.round for heartbeat in self.heartbeats.values()), default=0),
            "seconds_left": None if left is None or left > 1e9 else round(left, 1),
            "machines": machines,
        }


def _ago(seconds: float | None) -> str:
    return NOTHING if seconds is None else f"{format_seconds(round(seconds))} ago"


def _transfers(heartbeat: Heartbeat) -> list[Transfer]:
    """Returns the long transfers of a machine that is alive."""
    from thinwire.coordination.machine.channel import RUNNING, Transfer

    both = (heartbeat.transfer, heartbeat.upload) if heartbeat.state in RUNNING else ()
    return [Transfer(*data) for data in both if data]


def _transfer_json(transfer: Transfer) -> dict[str, Any]:
    return {
        "kind": transfer.kind,
        "bytes": transfer.done,
        "total_bytes": transfer.total,
        "seconds_left": transfer.seconds_left or None,
    }


def _local(seconds_from_now: float) -> time.struct_time:
    return time.localtime(time.time() + seconds_from_now)


def overview(registry: Registry, is_first: bool = True) -> Overview:
    """Returns a run's status. The first call waits for heartbeats, since clocks may be wrong."""
    from dataclasses import replace

    from thinwire.cli.join.heartbeat import ENDED
    from thinwire.cli.join.registry import HEARTBEAT_INTERVAL, TAKEOVER_TIMEOUT

    registry.call(registry.poll, 0)
    if is_first:
        alive = registry.alive(registry.seen, 1.5 * HEARTBEAT_INTERVAL, every=True)
        # A slow store may delay a heartbeat that is recent by the clock.
        recent = (
            m
            for m, seen in registry.seen.items()
            if time.time() - seen.heartbeat.time < 2 * TAKEOVER_TIMEOUT
        )
        registry.alive(
            {*recent} - {*alive}, TAKEOVER_TIMEOUT - 1.5 * HEARTBEAT_INTERVAL, every=True
        )
    registry.call(lambda: registry.poll(reads_all=True), 0)
    heartbeats, ages = registry.heartbeats(TAKEOVER_TIMEOUT), {}
    for machine, seen in registry.seen.items():
        ages[machine] = round(registry.silent_for(machine), 1)
        if seen.first_seen_at is None:
            ages[machine] = round(max(ages[machine], time.time() - seen.heartbeat.time), 1)
            if seen.heartbeat.state not in ENDED:
                heartbeats[machine] = replace(seen.heartbeat, state="silent")
    is_done = registry.call(registry.finisher, 0) is not None
    # If all machines are silent, the store may refuse their heartbeats, as a full disk does.
    running = {heartbeat.state for heartbeat in heartbeats.values()} - {*ENDED}
    error = registry.why_writes_fail() if running == {"silent"} and not is_done else ""
    machines = 1 + max(heartbeats, default=0) if registry.is_elastic else registry.N
    return Overview(
        str(registry.store), machines, heartbeats, ages, is_done, error, registry.is_elastic
    )
