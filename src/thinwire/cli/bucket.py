"""Commands for object stores: `thinwire bucket-status` and the `thinwire doctor` store check."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from thinwire.base.units import format_size
from thinwire.cli.output import document, echo, write_json
from thinwire.cli.overview import overview
from thinwire.cli.place import place_of
from thinwire.cli.status import open_run
from thinwire.errors import ConfigError


def bucket_status(
    where: Annotated[str, typer.Argument(help="Folder or URL that was given to tw.Bucket.")],
    key: Annotated[
        Path | None, typer.Option(help="Key file of the run, if its bucket is encrypted.")
    ] = None,
) -> None:
    """Show how far a run over a bucket is, and which workers take part.

    Anybody who can read the bucket can ask; the workers notice nothing.
    """
    from thinwire.local_steps.store_rounds.reader import latest_phase, progress
    from thinwire.transport.listener import open_place

    run = progress(store := latest_phase(lambda place: open_place(place, key=key), place_of(where)))
    own, N = run.settings["settings"], int(run.settings["settings"]["N"])
    tensors = sum(t[3] == "parameter" for t in run.settings["tensors"])
    stored = f"the newest stored state is of round {run.state}"
    if run.state is None:
        stored = "no model is stored, since every machine has it"
    typer.echo(f"{store}: {run.round} rounds done; {stored}")
    typer.echo(f"{tensors} tensors, H = {own['H']}, {next(iter(own['compressor']))}")
    last = run.listed[-1] if run.listed else ()
    for rank in range(N):
        if rank not in run.lives:
            typer.echo(f"rank {rank}: was never started")
            continue
        took = sum(rank in ranks for ranks in run.listed)
        state = "took part in the last round" if rank in last else "is away"
        if rank in run.posted:
            state = f"has written its update of round {run.round}"
        elif rank in run.left:
            state = "has left"
        restarts = run.lives[rank] - 1
        again = f", started again {restarts} time{'s' * (restarts > 1)}" if restarts else ""
        typer.echo(f"rank {rank}: {state}; in {took} of the last {len(run.listed)} rounds{again}")
    if run.settings.get("notes"):  # Only the records of joined machines show who is alive.
        with suppress(ConfigError):
            if (now := overview(open_run(where, key))).heartbeats:
                for line in now.lines():
                    echo(line)


def examine_bucket(where: str, json: Path | None) -> int:
    """Prints a store's supported operations and speed; returns 1 if no run can use it, else 0."""
    from thinwire.base.store import open_store
    from thinwire.local_steps.store_rounds.examine import examine

    store = open_store(place_of(where))
    found = examine(store, time.perf_counter)
    if json is not None:
        write_json(json, document("doctor", None, [{"bucket": {"where": str(store), **found}}]))
    echo(f"store: {store}")
    for what in ("write", "read", "list", "delete"):
        result = {"ok": "ok", None: "not tried"}.get(found[what], f"FAILED: {found[what]}")
        echo(f"{what}: {result}")
    if found["left"]:
        echo(f"a run can remove no old objects here, so its bucket grows; remove {found['left']}/")
    if found["conditional"] is not None:
        without = "no, so rank 0 alone ends rounds, and the others wait while it is away"
        echo(f"conditional writes: {'yes' if found['conditional'] else without}")
    if found["write_rate"] is not None:
        up, down = (format_size(int(found[f"{way}_rate"])) for way in ("write", "read"))
        echo(f"latency: {found['latency_ms']:.1f} ms for a small object")
        echo(f"rate: writes {up}/s and reads {down}/s, one object at a time")
    echo("a run can train here" if found["ok"] else "no run can train here")
    return int(not found["ok"])
