"""`thinwire status` and `thinwire stop`: inspect or stop a join-mode run from any computer."""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console

from thinwire.cli.output import echo
from thinwire.cli.overview import overview
from thinwire.cli.place import Key, PlaceOrHere, place_and_key, place_of, run_folder_here
from thinwire.errors import ConfigError

if TYPE_CHECKING:
    from thinwire.cli.join.registry import Registry

UNHEALTHY = 3
"""The exit code for a run that needs attention."""


def status(
    place: PlaceOrHere = None,
    key: Key = None,
    watch: Annotated[
        bool, typer.Option("--watch", help="Refresh every few seconds until the run ends.")
    ] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print one line of JSON instead of the table.")
    ] = False,
) -> None:
    """Show what each machine of a run is doing, and when the run will end.

    This takes a few seconds, and does not disturb the training.

    The exit code is 3 if no machine of an unfinished run is working. In a run
    with --machine or --machines, it is 3 if any machine has failed, is hung or
    is away.
    """
    from thinwire.cli.job.record import JobRecord
    from thinwire.cli.join.registry import HEARTBEAT_INTERVAL

    while place is None and (job := JobRecord.read()) is not None:
        state = job.state
        fields = {"state": state, "method": job.method, "step": job.last_step()}
        echo(json.dumps(fields) if as_json else job.headline())
        if not watch or state != "running":
            raise typer.Exit(0 if state in ("running", "finished") else UNHEALTHY)
        time.sleep(HEARTBEAT_INTERVAL)
    registry = open_run(str(run_folder_here()) if place is None else place, key)
    summary = overview(registry)
    while True:
        if as_json:
            typer.echo(json.dumps(summary.to_json()))
        else:
            if watch and sys.stdout.isatty():
                Console().clear()
            for line in (*summary.lines(), *[""] * watch):
                echo(line)
        if not (watch or summary.is_healthy):
            raise typer.Exit(UNHEALTHY)
        if not watch or summary.state in ("finished", "stopped"):
            return
        time.sleep(HEARTBEAT_INTERVAL)
        try:
            summary = overview(registry, is_first=False)
        except ConfigError:
            # A listener exits with the last machine.
            if any(
                heartbeat.state in ("finished", "stopping")
                for heartbeat in summary.heartbeats.values()
            ):
                return
            registry.call(registry.poll)


def stop(place: PlaceOrHere = None, key: Key = None) -> None:
    """Stop all machines of a run, and wait until they have stopped.

    After a last exchange, each script receives SIGTERM so that it can save, and
    each `thinwire run` exits with 0. To go on from the run's stored state, run
    the same commands again, with --continue on the listener.
    """
    from thinwire.cli.job.record import JobRecord
    from thinwire.cli.join.failover import Service
    from thinwire.cli.join.heartbeat import BY_REQUEST, ENDED
    from thinwire.cli.join.registry import HEARTBEAT_INTERVAL, TAKEOVER_TIMEOUT

    if place is None and (job := JobRecord.read()) is not None:
        if (launcher := job.launcher()) is not None:
            launcher.terminate()
            launcher.wait()
        echo((JobRecord.read() or job).headline())
        return
    registry = open_run(str(run_folder_here()) if place is None else place, key)
    registry.call(registry.poll, 0)
    if registry.call(registry.finisher, 0) is not None and not registry.alive(
        registry.seen, TAKEOVER_TIMEOUT
    ):
        echo(f"the run in {registry.store} has finished already")
        return
    is_deputy = registry.call(lambda: Service.read(registry.store), 0) is not None
    registry.call(registry.ask_to_stop, 0)
    echo(f"the machines of {registry.store} will stop after a final exchange")
    ended_machines: set[int] = set()
    while True:
        heartbeats = registry.heartbeats(2 * TAKEOVER_TIMEOUT)
        for machine, heartbeat in heartbeats.items():
            if heartbeat.state in ENDED and machine not in ended_machines:
                ended_machines.add(machine)
                name = heartbeat.name or f"machine {machine}"
                echo(f"{name} has {heartbeat.state} at step {heartbeat.step:,}")
        if all(heartbeat.state in (*ENDED, "silent") for heartbeat in heartbeats.values()):
            break
        time.sleep(HEARTBEAT_INTERVAL / 10)
        try:
            registry.call(registry.poll, 0)
        except ConfigError:
            # A machine that was switched off still has its last heartbeat in the store.
            live_heartbeats = (
                hb for m, hb in heartbeats.items() if registry.seen[m].first_seen_at is not None
            )
            if any(hb.state in ("starting", "training") for hb in live_heartbeats):
                registry.call(registry.poll, 2 * TAKEOVER_TIMEOUT)
            else:
                break  # The listener has exited with the last machine.
    stopped_machines = {
        m for m, hb in heartbeats.items() if hb.reason == BY_REQUEST or hb.state == "finished"
    }
    absent_machines = sorted(heartbeats.keys() - stopped_machines)
    for machine in [m for m in absent_machines if heartbeats[m].listens and is_deputy]:
        absent_machines.remove(machine)
        echo(f"the listener, machine {machine}, is away; start it only together with the others")
    if absent_machines:
        names = ", ".join(heartbeats[m].name for m in absent_machines if heartbeats[m].name)
        away = names or f"machines {absent_machines}"
        echo(f"{away} are away; each will exit with 0 when it is started next")
    echo("the run is stopped, and the same commands continue it, with --continue on the listener")


def open_run(place: str | None, key: Path | None) -> Registry:
    """Returns the registry of the join-mode run at `place`: a folder, a URL or a HOST:PORT.

    Raises:
        ConfigError: the place holds no run, or the run needs a different key.
    """
    from thinwire.cli.join.registry import RESTORE_TIMEOUT, Registry
    from thinwire.transport.listener import open_place

    with place_and_key(place, key) as (text, key_file):
        where = place_of(text)
        if "://" not in where and not os.path.isdir(where):
            raise ConfigError(
                f"{where} is not a folder; pass the same location as the machines' --join"
            )
        registry = Registry(open_place(where, key=key_file))
    if registry.store.restarts and registry.find(0) is None:
        time.sleep(RESTORE_TIMEOUT)  # A client may still restore its run to a new listener.
    if (seed := registry.find(0)) is None:
        raise ConfigError(
            f"{registry.store} holds no run of `thinwire run --join`. For workers with tw.Bucket "
            "use `thinwire bucket-status`, and for a hub `thinwire hub-status`"
        )
    registry.seed = seed
    return registry
