"""`make demo-hub`: three workers of different speed, a hub, and a kill -9 for one of each."""

from __future__ import annotations

import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from thinwire.base.files import check_writable
from thinwire.base.platforms import native
from thinwire.base.units import format_size
from thinwire.cli.output import Bars, bars, document, echo, logged, write_json
from thinwire.errors import ConfigError, ThinwireError, TransportError
from thinwire.runs import RunLog

if TYPE_CHECKING:
    from bench.commands.demo_hub.processes import LocalHub
    from thinwire.hub.settings import HubSettings


PAUSES = (0.0, 0.004, 0.016)
"""Seconds that each worker sleeps at a step, as slower machines would compute longer."""
PATIENCE = 180.0


def demo_hub(
    updates: Annotated[
        int, typer.Option(min=30, help="The least number of updates before the demo ends.")
    ] = 600,
    seed: Annotated[
        int, typer.Option(min=0, help="Seed of the data split, the model and the order of images.")
    ] = 0,
    json: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Also write the result as JSON.")
    ] = None,
    log: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="File for the log, as JSON lines; by default a new one in runs/."
        ),
    ] = None,
) -> None:
    """Train digits with a hub on this machine, and kill a worker and the hub meanwhile.

    The hub and three workers of different speed run as processes. The killed
    worker joins again with its residual, and the killed hub restarts from its
    journal. At the end the command prints the accuracy, the bytes sent, and
    whether each update was sent, acknowledged and applied exactly once.
    """
    native.require_posix("`demo-hub`", "run it on another machine, or in WSL")
    check_writable(json)
    check_installed()
    with logged("demo-hub", seed, {"updates": updates}, log) as run, bars() as drawn:
        result = play(updates, seed, run, drawn)
        run.write("result", **result)
    show(result)
    echo(f"Log: {run.file}")
    if json is not None:
        write_json(json, document("demo-hub", seed, [result]))


def play(updates: int, seed: int, run: RunLog, drawn: Bars) -> dict[str, Any]:
    """Runs the demo and returns its result.

    Args:
        updates: that the hub shall apply.
        seed: of everything drawn.
        run: logs what happens.
        drawn: shows it.
    """
    from bench.commands.demo_hub.processes import HubJob, LocalHub, WorkerJob
    from thinwire.cli.demos.demo.train import save_digits

    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="thinwire-demo-hub-") as folder:
        data = f"{folder}/digits.npz"
        n_test = save_digits(data, seed)
        settings = demo_settings(seed)
        job = HubJob(
            settings.as_dict(), f"{folder}/state", "127.0.0.1:0", f"{folder}/hub.log", seed
        )
        names = [f"worker-{rank}" for rank in range(len(PAUSES))]
        jobs = [
            WorkerJob(name, "", data, rank, len(names), seed, 0.1, pause, f"{folder}/{name}.pt")
            for rank, (name, pause) in enumerate(zip(names, PAUSES, strict=True))
        ]
        drawn.add("starting", 0)
        with LocalHub(job, jobs) as local:
            local.start_hub()
            drawn.finish("starting", f"a hub on {local.address}")
            for name in names:
                local.start_worker(name)
            _wait_for_updates(local, updates // 4, names, drawn, "three workers")
            local.kill_worker(names[1])
            run.write("killed", who=names[1])
            others = [names[0], names[2]]
            _wait_for_updates(
                local, updates // 2, others, drawn, f"{names[1]} was killed; two workers train"
            )
            local.start_worker(names[1])
            run.write("returned", who=names[1])
            note = f"{names[1]} is back; three workers train"
            _wait_for_updates(local, updates * 3 // 4, names, drawn, note)
            before = _status(local)
            local.kill_hub()
            run.write("killed", who="hub")
            local.start_hub()
            run.write("returned", who="hub")
            note = "the hub was killed and is back; three workers train"
            _wait_for_updates(local, updates, names, drawn, note)
            local.stop_workers()
            local.settled()
            after = _status(local)
            local.stop_hub()
            sent, acknowledged = local.ledger.counts()
        model = final_model(Path(folder) / "state")
        up, down = (before[k] + after[k] for k in ("bytes_up", "bytes_down"))
        return {
            "workers": len(names),
            "updates": dict(sorted(_updates(after).items())),
            "sent": sent,
            "acknowledged": acknowledged,
            "applied": after["applied"],
            "equal": sent == acknowledged == after["applied"],
            "bytes_up": up,
            "bytes_down": down,
            "dense_bytes": 4 * after["d"] * after["applied"],
            "staleness_histogram": after["staleness_histogram"],
            "accuracy": accuracy_of(model, data, seed),
            "test_images": n_test,
            "seconds": round(time.monotonic() - began, 1),
        }


def demo_settings(seed: int) -> HubSettings:
    """Returns the demo's settings: SignTopK both ways, random gaps up to 8."""
    from thinwire.algorithm.compress import Sign, TopK
    from thinwire.algorithm.exchange import Hub, LiveCount, Stream
    from thinwire.base.schedules import RandomGaps
    from thinwire.hub.settings import HubSettings

    C = TopK(density=0.02) >> Sign()
    exchange = Hub(counting=LiveCount(), downlink=Stream(C))
    return HubSettings(H=RandomGaps(8), compressor=C, exchange=exchange, seed=seed)


def final_model(state: Path) -> Any:
    """Returns the model of a hub that was drained, (d,) float32."""
    from thinwire.hub.journal import Journal
    from thinwire.hub.state import decode

    journal = Journal(state)
    try:
        snapshot, records = journal.recover()
        if snapshot is None or any(True for _ in records):
            raise ThinwireError(f"the hub with the state {state} did not shut down cleanly")
        return decode(snapshot, 1 << 62).model
    finally:
        journal.close()


def accuracy_of(model: Any, data: str, seed: int) -> float:
    """Returns a model's accuracy on the test digits, from 0 to 1."""
    from thinwire.cli.demos.demo.train import Digits, accuracy, network

    return accuracy(network(seed), model, Digits(data, 0, 1, seed).test)


def check_installed() -> None:
    """Raises a ConfigError unless the demo's packages are there."""
    import importlib.util

    needed = {"sklearn": "scikit-learn", "prometheus_client": "protobuf prometheus-client"}
    for package, names in needed.items():
        if importlib.util.find_spec(package) is None:
            raise ConfigError(f"this command needs {package}: pip install {names}")


def show(result: dict[str, Any]) -> None:
    """Prints the demo's result."""
    ratio = result["dense_bytes"] / result["bytes_up"]
    typer.echo(
        f"accuracy {result['accuracy']:.1%} on {result['test_images']} test digits after "
        f"{result['seconds']:.0f} s; updates by worker: "
        + ", ".join(f"{name} {n}" for name, n in result["updates"].items())
    )
    typer.echo(
        f"workers sent {format_size(result['bytes_up'])} (updates compressed to 1/{ratio:.0f}), "
        f"the hub sent {format_size(result['bytes_down'])}"
    )
    verdict = "equal" if result["equal"] else "NOT EQUAL"
    typer.echo(
        f"ledger: {result['sent']} updates sent, {result['acknowledged']} acknowledged, "
        f"{result['applied']} applied: {verdict}"
    )
    if not result["equal"]:
        raise ThinwireError("an update was lost or applied twice; please report this")


def _wait_for_updates(
    local: LocalHub, applied: int, names: list[str], drawn: Bars, note: str
) -> None:
    """Waits until the hub has applied that many updates, and a new one from each given worker."""
    drawn.add(note, 0)
    known = 0
    while known < applied:
        # A worker takes seconds to start, in which the others alone could reach the number.
        for name in names:
            known = _after_an_update_of(local, name)["applied"]
    drawn.finish(note, f"{known} updates applied")


def _after_an_update_of(local: LocalHub, name: str) -> dict[str, Any]:
    """Returns the hub's status once it has this worker's next update."""
    until = time.monotonic() + PATIENCE
    before = _updates(_status(local))[name]
    while _updates(status := _status(local))[name] == before:
        if (code := local.workers[name].poll()) is not None:
            raise ThinwireError(f"{name} has ended by itself, with exit code {code}")
        if time.monotonic() > until:
            raise ThinwireError(f"the hub got no update of {name} in {PATIENCE:g} s")
        time.sleep(0.05)
    return status


def _updates(status: dict[str, Any]) -> Counter[str]:
    return Counter({worker["name"]: worker["sequence"] for worker in status["workers"]})


def _status(local: LocalHub) -> dict[str, Any]:
    from thinwire.hub.endpoint import HubEndpoint

    try:
        return HubEndpoint(local.address, patience=20.0).status()
    except TransportError as error:
        raise ThinwireError(f"the hub cannot be reached: {error}") from error
