"""`thinwire status` and `thinwire stop`: a run of joined machines, from anywhere."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console

from thinwire.base.units import format_seconds
from thinwire.errors import ConfigError
from thinwire_cli.output import echo
from thinwire_cli.place import Key, Place, place_of

if TYPE_CHECKING:
    from thinwire.script.joined.channel import Transfer
    from thinwire_cli.join.heartbeat import Heartbeat
    from thinwire_cli.join.registry import Registry

HEADS = ("machine", "state", "step", "loss", "steps/s", "waiting", "last seen")
NOTHING = "-"


def status(
    place: Place,
    key: Key = None,
    watch: Annotated[
        bool, typer.Option("--watch", help="Show it again every few seconds, until the run ends.")
    ] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print one line of JSON in place of the table.")
    ] = False,
) -> None:
    """Show what each machine of a run is doing, and when the run will end.

    It only reads, and the machines notice nothing. It takes a few seconds to
    see which of them are alive.
    """
    from thinwire_cli.join.registry import HEARTBEAT_INTERVAL

    registry = open_run(place, key)
    now = overview(registry)
    while True:
        if as_json:
            typer.echo(json.dumps(now.to_json()))
        else:
            if watch and sys.stdout.isatty():
                Console().clear()
            for line in (*now.lines(), *[""] * watch):
                echo(line)
        if not watch or now.state in ("finished", "stopped"):
            return
        time.sleep(HEARTBEAT_INTERVAL)
        try:
            now = overview(registry, is_first=False)
        except ConfigError:
            # A listener exits with the last machine.
            if any(
                heartbeat.state in ("finished", "stopping") for heartbeat in now.heartbeats.values()
            ):
                return
            registry.call(registry.poll)


def stop(place: Place, key: Key = None) -> None:
    """Stop all machines of a run after a last round, and wait for them.

    Each script then gets SIGTERM, so that it can save, and each `thinwire run`
    exits with 0. The same commands continue the run.
    """
    from thinwire_cli.join.heartbeat import BY_REQUEST, ENDED
    from thinwire_cli.join.registry import HEARTBEAT_INTERVAL, TAKEOVER_TIMEOUT

    registry = open_run(place, key)
    registry.call(registry.poll, 0)
    if registry.call(registry.finisher, 0) is not None and not registry.alive(
        registry.seen, TAKEOVER_TIMEOUT
    ):
        echo(f"the run in {registry.store} has finished already")
        return
    registry.call(registry.ask_to_stop, 0)
    echo(f"the machines of {registry.store} are told to stop after a last round")
    ended: set[int] = set()
    while True:
        heartbeats = registry.heartbeats(2 * TAKEOVER_TIMEOUT)
        for machine in (m for m, r in heartbeats.items() if r.state in ENDED and m not in ended):
            ended.add(machine)
            last = heartbeats[machine]
            echo(f"machine {machine} has {last.state} at step {last.step:,}")
        if all(heartbeat.state in (*ENDED, "silent") for heartbeat in heartbeats.values()):
            break
        time.sleep(HEARTBEAT_INTERVAL / 10)
        try:
            registry.call(registry.poll, 0)
        except ConfigError:
            if any(r.state in ("starting", "training") for r in heartbeats.values()):
                registry.call(registry.poll, 2 * TAKEOVER_TIMEOUT)
            else:
                break  # The listener has exited with the last machine.
    has_obeyed = {
        m for m, r in heartbeats.items() if r.reason == BY_REQUEST or r.state == "finished"
    }
    if away := sorted(heartbeats.keys() - has_obeyed):
        echo(f"machines {away} are away; each will exit with 0 when it is started next")
    echo("the run is stopped, and the same commands continue it")


def open_run(place: str, key: Path | None) -> Registry:
    """Returns the registry of the join-mode run at a place that the user has given.

    Raises:
        ConfigError: there is none, or it needs another key.
    """
    from thinwire.port import open_place
    from thinwire_cli.join.registry import RESTORE_TIMEOUT, Registry

    where = place_of(place)
    if "://" not in where and not os.path.isdir(where):
        raise ConfigError(f"{where} is not a folder; give what the machines give to --join")
    registry = Registry(open_place(where, key=key))
    if registry.store.restarts and registry.find(0) is None:
        time.sleep(RESTORE_TIMEOUT)  # A new listener first asks its callers for a run.
    if (seed := registry.find(0)) is None:
        raise ConfigError(
            f"{registry.store} holds no run of `thinwire run --join`. For workers with tw.Bucket "
            "use `thinwire bucket-status`, and for a hub `thinwire hub-status`"
        )
    registry.seed = seed
    return registry


@dataclass(frozen=True)
class Overview:
    """A run at one moment.

    Args:
        place: where it is kept.
        machines: how many it has.
        heartbeats: those of the machines that were started.
        ages: for each of these, the seconds since its last heartbeat.
        is_done: whether a machine has finished it.
    """

    place: str
    machines: int
    heartbeats: dict[int, Heartbeat]
    ages: dict[int, float]
    is_done: bool

    @property
    def state(self) -> str:
        """What the run is doing: that of its most active machine."""
        states = {heartbeat.state for heartbeat in self.heartbeats.values()}
        active = next((s for s in ("training", "starting", "stopping") if s in states), None)
        if active or self.is_done:
            return active or "finished"
        return next((s for s in ("silent", "failed", "stopped") if s in states), "not started")

    @property
    def front(self) -> Heartbeat | None:
        """The heartbeat of the most advanced machine, among those that train if any does."""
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
        if text == "silent":
            text = "no machine shows a sign of life"
        if front is None or not front.step:
            return text
        text += f", at step {front.step:,}"
        if front.steps and not self.is_done:
            text += f" of {front.steps:,} ({min(1.0, front.step / front.steps):.0%})"
        text += f", round {max(heartbeat.round for heartbeat in self.heartbeats.values()):,}"
        if (left := self.seconds_left) is not None and left < 1e9:
            end = time.strftime("%a %H:%M" if left > 43200 else "%H:%M", _local(left))
            text += f"; expected to end in {format_seconds(round(left))}, at {end}"
        elif self.state == "training" and not front.steps:
            text += "; the script does not show when it will end"
        return text

    def rows(self) -> list[tuple[str, ...]]:
        """Returns the cells of `HEADS` for each machine."""
        rows = []
        for machine in range(self.machines):
            if (heartbeat := self.heartbeats.get(machine)) is None:
                rows.append((str(machine), "not started", *[NOTHING] * (len(HEADS) - 2)))
                continue
            trains = heartbeat.state == "training" and heartbeat.step > 0
            cells = (
                f"{heartbeat.step:,}",
                f"{heartbeat.losses[-1]:.4g}" if heartbeat.losses else NOTHING,
                f"{heartbeat.speed:.3g}" if trains else NOTHING,
                f"{heartbeat.waiting:.0%}" if trains else NOTHING,
                f"{format_seconds(round(self.ages[machine]))} ago",
            )
            rows.append((str(machine), heartbeat.state, *cells))
        return rows

    def remarks(self) -> Iterator[str]:
        """Yields what the table does not show: reasons, errors, and losses that stand out."""
        from thinwire_cli.join.heartbeat import far_from_others, name_far

        for machine, heartbeat in self.heartbeats.items():
            said = [f"{heartbeat.state} {heartbeat.reason}"] * (
                heartbeat.state in ("stopping", "stopped")
            )
            said += ["takes no steps now, as in an evaluation"] * (
                heartbeat.state == "training" and heartbeat.idle_at > 0
            )
            said += [str(transfer) for transfer in _transfers(heartbeat)]
            said += [f"started {heartbeat.start} times"] * (heartbeat.start > 1)
            said += [f"last error: {heartbeat.error}"] * bool(heartbeat.error)
            if said:
                yield f"machine {machine}: {'; '.join(said)}"
        for machine in far_from_others(self.heartbeats):
            yield name_far(machine, self.heartbeats)

    def lines(self) -> Iterator[str]:
        """Yields the status as text."""
        yield f"{self.place}: {self.headline()}"
        rows = [HEADS, *self.rows()]
        widths = [max(len(row[n]) for row in rows) for n in range(len(HEADS))]
        for row in rows:
            cells = zip(row, widths, strict=True)
            yield "  ".join(c.ljust(w) if n < 2 else c.rjust(w) for n, (c, w) in enumerate(cells))
        yield from self.remarks()

    def to_json(self) -> dict[str, Any]:
        """Returns the status as plain data; null stands for what is not known."""
        from thinwire_cli.join.heartbeat import Heartbeat, far_from_others

        front, far, machines = self.front or Heartbeat(), far_from_others(self.heartbeats), []
        for machine in range(self.machines):
            heartbeat = self.heartbeats.get(machine, Heartbeat())
            trains = heartbeat.state == "training"
            machines.append({
                "machine": machine,
                "state": heartbeat.state if machine in self.heartbeats else "not started",
                "reason": heartbeat.reason or None,
                "step": heartbeat.step,
                "loss": heartbeat.losses[-1] if heartbeat.losses else None,
                "loss_is_far": machine in far,
                "steps_per_second": heartbeat.speed if trains else None,
                "waiting": heartbeat.waiting if trains else None,
                "seconds_waited": heartbeat.waited,
                "seconds_since_seen": self.ages.get(machine),
                "transfers": [_transfer_json(each) for each in _transfers(heartbeat)],
                "starts": heartbeat.start,
                "last_error": heartbeat.error or None,
            })  # fmt: skip
        left = self.seconds_left
        return {
            "place": self.place,
            "state": self.state,
            "step": front.step,
            "steps": front.steps or None,
            "round": max((heartbeat.round for heartbeat in self.heartbeats.values()), default=0),
            "seconds_left": None if left is None or left > 1e9 else round(left, 1),
            "machines": machines,
        }


def _transfers(heartbeat: Heartbeat) -> list[Transfer]:
    """Returns the long transfers of a machine that is alive."""
    from thinwire.script.joined.channel import RUNNING, Transfer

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
    """Returns the state of a run. The first call watches who is alive: clocks may be wrong."""
    from dataclasses import replace

    from thinwire_cli.join.heartbeat import ENDED
    from thinwire_cli.join.registry import HEARTBEAT_INTERVAL, TAKEOVER_TIMEOUT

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
        if seen.at is None:
            ages[machine] = round(max(ages[machine], time.time() - seen.heartbeat.time), 1)
            if seen.heartbeat.state not in ENDED:
                heartbeats[machine] = replace(seen.heartbeat, state="silent")
    is_done = registry.call(registry.finisher, 0) is not None
    return Overview(str(registry.store), registry.N, heartbeats, ages, is_done)
