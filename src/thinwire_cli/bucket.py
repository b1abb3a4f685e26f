"""`thinwire bucket-status`: how far a run over a bucket is, and who takes part."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def bucket_status(
    where: Annotated[str, typer.Argument(help="Folder or URL that was given to tw.Bucket.")],
    key: Annotated[
        Path | None, typer.Option(help="Key file of the run, if its bucket is encrypted.")
    ] = None,
) -> None:
    """Show how far a run over a bucket is, and which workers take part.

    Anybody who can read the bucket can ask; the workers notice nothing.
    """
    from thinwire.base.store import open_store
    from thinwire.bucket.reader import progress

    run = progress(open_store(where, key=key))
    own, N = run.settings["settings"], int(run.settings["settings"]["N"])
    tensors = sum(t[3] == "parameter" for t in run.settings["tensors"])
    typer.echo(f"{where}: {run.round} rounds done; the newest stored state is of round {run.state}")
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
