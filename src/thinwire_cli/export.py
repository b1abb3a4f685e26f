"""`thinwire export`: the model of a snapshot, for programs that know no thinwire."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from thinwire.base.location import locate
from thinwire.errors import ConfigError
from thinwire_cli.place import place_and_key, place_of

KINDS = ("safetensors", "dcp")


def export(
    snapshots: Annotated[
        str,
        typer.Argument(
            help="Folder or URL of a joined run, tw.Snapshots or tw.Bucket; a listener's "
            "HOST:PORT; or a hub's --state."
        ),
    ],
    folder: Annotated[Path, typer.Argument(help="Folder into which the model is written.")],
    step: Annotated[
        int | None,
        typer.Option(min=0, help="Step of the snapshot; by default the newest complete one."),
    ] = None,
    kind: Annotated[
        str,
        typer.Option("--as", help="Format: safetensors, or dcp (torch.distributed.checkpoint)."),
    ] = "safetensors",
    key: Annotated[
        Path | None, typer.Option(help="Key file of the run, if its bucket is encrypted.")
    ] = None,
) -> None:
    """Write the model of a run, a snapshot, a bucket or a hub, for other programs.

    With local steps this is the global model, the result of the last round,
    without the steps since then. Its parameters have the names that they have
    without any wrapper. If it is a model of transformers, from_pretrained loads
    the folder; if it has adapters, PeftModel.from_pretrained does. A bucket or
    a hub can be read at any time, also while workers train.
    """
    with place_and_key(snapshots, key) as (place, key_file):
        _export(place, folder, step, kind, key_file)


def _export(snapshots: str, folder: Path, step: int | None, kind: str, key: Path | None) -> None:
    from thinwire_cli.output import echo

    if kind not in KINDS:
        raise ConfigError(f"--as {kind}: choose {' or '.join(KINDS)}")
    if isinstance(place := locate(where := place_of(snapshots)), Path) and not place.is_dir():
        raise ConfigError(f"{snapshots} is not a folder; give the folder of the run's Snapshots")
    from thinwire.bucket.reader import (
        NoStoredModel,
        lacks_base,
        latest_phase,
        newest_model,
        settings_in,
    )
    from thinwire.connected.export import exported_state
    from thinwire.hub import is_hub_state, needs_grpc
    from thinwire.port import open_place
    from thinwire.port.address import SCHEME
    from thinwire.snapshots.export import export as write
    from thinwire.snapshots.export import write_model

    if isinstance(place, Path) and is_hub_state(place):
        if step is not None:
            raise ConfigError(f"--step {step}: a hub holds the newest model alone; leave it out")
        with needs_grpc():
            from thinwire.hub.reader import hub_model
        updates, trained = hub_model(place)
        write_model(folder, trained, kind, {"updates": updates})  # type: ignore[arg-type]
        echo(f"{folder}: the trained parameters of the hub {snapshots} after {updates} updates")
        return
    from thinwire_cli.join.model_request import request_base, request_model, request_own_models
    from thinwire_cli.status import open_run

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
