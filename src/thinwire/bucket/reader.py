"""Reads a run's bucket, also from outside the run: its model, and how far it is."""

from __future__ import annotations

import io
import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from isal.isal_zlib import crc32
from torch import Tensor, nn

from thinwire.base import host
from thinwire.base.flat import Spans
from thinwire.base.rng import Key
from thinwire.base.store import Store
from thinwire.base.value import Value
from thinwire.errors import ConfigError, FrameError
from thinwire.exchange import RoundContext
from thinwire.exchange.partial_gather import mean_of_listed
from thinwire.replica.parameters import unwrapped_name
from thinwire.runtime.catch_up import StateTransfer
from thinwire.snapshots.beside import files_beside
from thinwire.snapshots.export import Exported

SETTINGS = "run.json"
"""The object with a run's settings and a random name."""
LEFT = ".left"
"""Ends the name of an object that says that a worker has left."""
TRIES = 5
"""How often reading starts again if the run removes what is being read."""


def numbers(names: list[str]) -> list[int]:
    """Returns the names that are numbers, ascending.

    Example:
        >>> numbers(["40", "run.json", "120", "9"])
        [9, 40, 120]
    """
    return sorted(int(name) for name in names if name.isdigit())


def fingerprint(settings: Mapping[str, Any]) -> int:
    """Returns the number that the frames of a run carry.

    Raises:
        KeyError, TypeError, AttributeError: these are no settings of a run.
    """
    return crc32(settings["name"].encode()) & 0x7FFFFFFF


def rest_of(module: nn.Module | None, trained: set[str]) -> bytes:
    """Returns what a model has beside the parameters that rounds move, for `newest_model`.

    Args:
        module: the model; None if only its parameters are known.
        trained: the names of the parameters that rounds move.
    """
    first: dict[int, str] = {}
    tied: dict[str, str] = {}
    rest: dict[str, Tensor] = {}
    files: dict[str, str] = {}
    if module is not None:
        files = files_beside(module)
        named = list(module.named_parameters(remove_duplicate=False))
        first = {id(p): name for name, p in named if name in trained}
        for name, p in named:
            if id(p) in first:
                tied[name] = first[id(p)]
            else:
                rest[name] = host.to_cpu(p.detach())
        for prefix, inner in module.named_modules(remove_duplicate=False):
            for name, buffer in inner._buffers.items():
                if buffer is not None and name not in inner._non_persistent_buffers_set:
                    rest[f"{prefix}.{name}".lstrip(".")] = host.to_cpu(buffer)
    file = io.BytesIO()
    torch.save({"rest": rest, "tied": tied, "files": files}, file)
    return file.getvalue()


@dataclass(frozen=True)
class Status:
    """How far a run is.

    Args:
        settings: of the run, as its workers compare them.
        round: rounds done.
        listed: the ranks whose updates are in each of the last rounds, the newest last.
        posted: the ranks that have written their update of the open round.
        left: the ranks that have left.
        state: the round of the newest stored state.
        lives: how often each rank was started.
    """

    settings: dict[str, Any]
    round: int
    listed: tuple[tuple[int, ...], ...]
    posted: tuple[int, ...]
    left: tuple[int, ...]
    state: int
    lives: dict[int, int]


def settings_in(store: Store) -> dict[str, Any] | None:
    """Returns the settings of the run in a store, or None if there is no run.

    Raises:
        ConfigError: the store cannot be read, or the object of that name is of another program.
    """
    try:
        text = store.get(SETTINGS)
    except Exception as error:
        why = f"{type(error).__name__}: {error}"
        raise ConfigError(f"{store} cannot be read: {why}") from error
    if text is None:
        return None
    try:
        settings: dict[str, Any] = json.loads(text)
        fingerprint(settings)
    except (ValueError, KeyError, TypeError, AttributeError):
        raise ConfigError(f"{store}/{SETTINGS} was not written by thinwire") from None
    return settings


def run_in(store: Store) -> tuple[dict[str, Any], int]:
    """Returns the settings of the run in a store, and the round of its newest state.

    Raises:
        ConfigError: there is no run, or none of its workers has stored the model yet.
    """
    settings, states = settings_in(store), numbers(store.names("state"))
    if settings is None or not states:
        raise ConfigError(f"{store}: there is no run of workers with group=tw.Bucket(...)")
    return settings, states[-1]


def progress(store: Store, last: int = 10) -> Status:
    """Returns how far the run in a store is.

    Args:
        store: where the run is.
        last: of how many rounds the lists are read.

    Raises:
        ConfigError: there is no run.
    """
    settings, state = run_in(store)
    round = state
    listed = [store.get(f"lists/{r}") for r in range(max(0, state - last), state)]
    while (text := store.get(f"lists/{round}")) is not None:
        listed.append(text)
        round += 1
    lives = {int(rank): store.names(f"lives/{rank}") for rank in numbers(store.names("lives"))}
    written = store.names(f"rounds/{round}")
    posted, lists = numbers(written), [json.loads(text) for text in listed[-last:] if text]
    gone = numbers([name.removesuffix(LEFT) for name in written if name.endswith(LEFT)])
    left = {*gone, *(lists[-1]["left"] if lists else ())} - {*posted}
    return Status(
        settings,
        round,
        tuple(tuple(each["ranks"]) for each in lists),
        tuple(posted),
        tuple(sorted(left)),
        state,
        {rank: max(numbers(names), default=0) for rank, names in lives.items()},
    )


def newest_model(store: Store) -> tuple[int, Exported]:
    """Returns the rounds done in a run, and the model that its workers then agree on.

    That is the newest stored state and the updates since, by the same arithmetic as the workers':
    the same bits. Buffers and frozen tensors are those of the worker that stored the state.

    Raises:
        ConfigError: there is no run, or it removes its objects faster than they can be read.
    """
    for _ in range(TRIES):
        settings, round = run_in(store)
        found = _replayed(store, settings, round)
        if found is None:
            continue
        done, anchor, spans = found
        held = store.get(f"rest/{round}")
        if held is None:
            continue
        rest = torch.load(io.BytesIO(held), map_location="cpu", weights_only=True)
        dtypes = {name: getattr(torch, dtype) for name, _, dtype, *_ in settings["tensors"]}
        pieces = torch.split(anchor, list(spans.sizes))
        trained = {
            name: piece.view(shape).to(dtypes[name]).clone()
            for name, shape, piece in zip(spans.names, spans.shapes, pieces, strict=True)
        }
        tied = rest["tied"] or {name: name for name in trained}
        model = {unwrapped_name(name): trained[first].clone() for name, first in tied.items()}
        model |= {unwrapped_name(name): tensor.clone() for name, tensor in rest["rest"].items()}
        return done, Exported(model, rest["files"])
    raise ConfigError(f"{store}: the run removes its objects faster than they can be read")


def _replayed(store: Store, run: dict[str, Any], round: int) -> tuple[int, Tensor, Spans] | None:
    """Returns (rounds done, anchor, its layout), from a state on; None if objects are gone."""
    tensors = [t for t in run["tensors"] if t[3] == "parameter"]
    shapes = [tuple(int(n) for n in t[1].strip("()").split(",") if n.strip()) for t in tensors]
    spans = Spans(tuple(t[0] for t in tensors), tuple(shapes))
    own = run["settings"]
    compressor, outer = Value.from_json(own["compressor"]), Value.from_json(own["outer"])
    bound = getattr(Value.from_json(own["exchange"]), "bound", None)
    zeros = host.zeros(spans.d)
    like = StateTransfer({}, zeros, outer.init(zeros), host.zeros(0))
    frame, number = store.get(f"state/{round}"), fingerprint(run)
    if frame is None:
        return None
    state = like.unseal(frame, number, 0)
    anchor, outer_state = state.anchor, state.outer
    ctx = RoundContext(0, 1, round, Key(own["seed"], round, 0), compressor, spans, number)
    while (text := store.get(f"lists/{round}")) is not None:
        frames = {r: store.get(f"rounds/{round}/{r}") for r in json.loads(text)["ranks"]}
        there = {rank: frame for rank, frame in frames.items() if frame is not None}
        if len(there) < len(frames):
            return None
        now = replace(ctx, round=round, key=Key(own["seed"], round, 0))
        try:
            direction = mean_of_listed(there, now, bound)
        except FrameError as error:
            raise ConfigError(f"{store}: round {round} cannot be read: {error}") from error
        anchor, outer_state = outer.step(anchor, direction, outer_state)
        round += 1
    return round, anchor, spans
