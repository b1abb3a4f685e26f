"""`thinwire export`: the model of a snapshot, for programs that know no thinwire."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from thinwire.base.location import locate
from thinwire.cli.place import place_and_key, place_of
from thinwire.errors import ConfigError

KINDS = ("safetensors", "dcp")


def export(
    snapshots: Annotated[
        str,
        typer.Argument(
            help="The folder or URL of a run, of tw.Snapshots or of a tw.Bucket. A listener's "
            "HOST:PORT or a hub's --state folder also works."
        ),
    ],
    folder: Annotated[Path, typer.Argument(help="The folder to write the model to.")],
    step: Annotated[
        int | None,
        typer.Option(
            min=0, help="Export the snapshot of this step. The default is the newest complete one."
        ),
    ] = None,
    kind: Annotated[
        str,
        typer.Option("--as", help="The format: safetensors or dcp (torch.distributed.checkpoint)."),
    ] = "safetensors",
    key: Annotated[Path | None, typer.Option(help="The run's key file, if it has one.")] = None,
) -> None:
    """Export the model of a run, for use without thinwire.

    You can export while training continues. With synchronous steps, you get the
    weights that all machines share. With local steps, you get the global model,
    which is the result of a round and lacks the steps taken since then.

    Parameters keep their original names. Load a transformers model with
    from_pretrained, and adapters with PeftModel.from_pretrained.
    """
    with place_and_key(snapshots, key) as (place, key_file):
        _export(place, folder, step, kind, key_file)


def _export(snapshots: str, folder: Path, step: int | None, kind: str, key: Path | None) -> None:
    from thinwire.cli.output import echo

    if kind not in KINDS:
        raise ConfigError(f"--as {kind}: choose {' or '.join(KINDS)}")
    if isinstance(place := locate(where := place_of(snapshots)), Path) and not place.is_dir():
        raise ConfigError(f"{snapshots} is not a folder; give the folder of the run's Snapshots")
    from thinwire.hub import is_hub_state, needs_grpc
    from thinwire.local_steps.store_rounds.reader import (
        NoStoredModel,
        lacks_base,
        latest_phase,
        newest_model,
        settings_in,
    )
    from thinwire.snapshots.export import export as write
    from thinwire.snapshots.export import write_model
    from thinwire.sync.connect.export import exported_state
    from thinwire.transport.listener import open_place
    from thinwire.transport.listener.address import SCHEME

    if isinstance(place, Path) and is_hub_state(place):
        if step is not None:
            raise ConfigError(f"--step {step}: a hub holds the newest model alone; leave it out")
        with needs_grpc():
            from thinwire.hub.reader import hub_model
        updates, trained = hub_model(place)
        write_model(folder, trained, kind, {"updates": updates})  # type: ignore[arg-type]
        echo(f"{folder}: the trained parameters of the hub {snapshots} after {updates} updates")
        return
    from thinwire.cli.join.model_request import request_base, request_model, request_own_models
    from thinwire.cli.status import open_run

    registry = None
    with suppress(ConfigError):  # It need not be a run of joined machines.
        registry = open_run(snapshots, key)
    if registry is not None:
        request_own_models(registry)
    store = latest_phase(lambda inside: open_place(inside, key=key), where)
    if registry is not None and settings_in(store) is None and (found := exported_state(store)):
        if step is not None:
            raise ConfigError(f"--step {step}: a run holds the newest model alone; leave it out")
        steps, model = found
        write_model(folder, model, kind, {"step": steps})  # type: ignore[arg-type]
        echo(f"{folder}: the model of {store} after {steps} steps")
        return
    if where.startswith(SCHEME) or settings_in(store) is not None:
        if step is not None:
            raise ConfigError(f"--step {step}: a bucket holds the newest model alone; leave it out")
        if lacks_base(store):
            # The folder of a later optimizer has no heartbeats. The export then warns.
            with suppress(ConfigError):
                request_base(open_run(snapshots, key), store)
        try:
            round, model = newest_model(store)
        except NoStoredModel:
            request_model(open_run(snapshots, key), store)
            round, model = newest_model(store)
        write_model(folder, model, kind, {"round": round})  # type: ignore[arg-type]
        echo(f"{folder}: the model of {store} after {round} rounds")
        return
    first = write(snapshots, folder, step, kind)  # type: ignore[arg-type]
    file = folder / "model.safetensors" if (folder / "model.safetensors").exists() else folder
    echo(f"{file}: the model of {first.N} workers after step {first.step}")
