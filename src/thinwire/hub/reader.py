"""Reads a hub's model from its state folder, also while the hub runs."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

import torch

from thinwire.base.flat import unwrapped_name
from thinwire.errors import ConfigError
from thinwire.hub.alike import files_in
from thinwire.hub.core import Core
from thinwire.hub.journal import Journal
from thinwire.hub.settings import HubSettings, spans_of
from thinwire.hub.state import about_of, decode
from thinwire.local_steps.worker.model_files import Exported

TRIES = 5
"""How often copying starts again if the hub replaces its journal by a snapshot meanwhile."""


def hub_model(folder: Path) -> tuple[int, Exported]:
    """Returns how many updates a hub has applied, and its trained parameters and statistics.

    Raises:
        ConfigError: the folder is damaged, or changes faster than it can be copied.
    """
    for _ in range(TRIES):
        # From a copy: recovery cuts off what is being written, and the hub holds a lock.
        with tempfile.TemporaryDirectory() as copy:
            files = sorted((*folder.glob("snapshot-*.tws"), *folder.glob("journal-*.twj")))
            try:
                for file in files:
                    shutil.copyfile(file, Path(copy, file.name))
            except FileNotFoundError:
                continue
            return _replayed(Path(copy), folder)
    raise ConfigError(f"{folder}: the hub replaces its files faster than they can be copied")


def _replayed(copy: Path, folder: Path) -> tuple[int, Exported]:
    journal = Journal(copy)
    try:
        snapshot, records = journal.recover()
        if snapshot is None:
            raise ConfigError(f"{folder}: the hub has not written its model yet")
        about = about_of(snapshot)
        settings, spans = HubSettings.from_dict(about["settings"]), spans_of(about["tensors"])
        state = decode(snapshot, settings.exchange.downlink.repeats)
        core = Core(
            settings.exchange, settings.compressor, spans, settings.seed, about["run"], state
        )
        for record in records:
            core.replay(record)
    finally:
        journal.close()
    pieces = torch.split(state.model, list(spans.sizes))
    each = zip(about["tensors"], spans.shapes, pieces, strict=True)
    model = {
        unwrapped_name(name): piece.view(shape).to(getattr(torch, dtype), copy=True)
        for (name, _, dtype, *_), shape, piece in each
    }
    model = core.state.statistics.by_name() | model
    return core.state.applied, Exported(model, files_in(folder), whole=False)
