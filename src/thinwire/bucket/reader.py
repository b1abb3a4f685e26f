"""Reads a run's bucket from outside the run: its model, and how far it is."""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any
from zipfile import BadZipFile, ZipFile

import torch
from torch import Tensor

from thinwire.algorithm.one_round import Exchanged, RoundState
from thinwire.base import host
from thinwire.base.flat import Difference, Spans, as_dtype, unwrapped_name
from thinwire.base.host import Bytes
from thinwire.base.rng import Key
from thinwire.base.schedules import Stages
from thinwire.base.store import Store
from thinwire.base.value import Value
from thinwire.base.warning import log_warning
from thinwire.bucket.calls import Get, Names, StoreCoroutine, get
from thinwire.bucket.checkpoints import read_state
from thinwire.bucket.driver import Driver
from thinwire.bucket.large import get_whole
from thinwire.bucket.layout import (
    FROZEN,
    RoundManifest,
    fingerprint,
    frame_name,
    incarnations_in,
    inside_place,
    numbers,
)
from thinwire.bucket.membership import read_membership
from thinwire.bucket.metadata import metadata_in, weights_of
from thinwire.bucket.opening import Run, find_run
from thinwire.errors import ConfigError, FrameError
from thinwire.exchange import RoundContext
from thinwire.exchange.partial_gather import outcome_of_listed
from thinwire.replica.model_files import Exported
from thinwire.runtime.catch_up import StateTransfer
from thinwire.wire.statistics import split_statistics

TRIES = 5
"""How often reading starts again if the run removes what is being read."""
PATIENCE = 30.0
"""Seconds for which a store that fails is waited for."""


@dataclass(frozen=True)
class Status:
    """How far a run is.

    Args:
        settings: the run's settings, as its workers compare them.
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


def settings_in(store: Store) -> Run | None:
    """Returns the settings of the run in a store, or None if there is no run.

    Raises:
        ConfigError: the store or the settings cannot be read.
    """
    return Driver(store, PATIENCE).drive(find_run(str(store)))


def latest_phase(opened: Callable[[str], Store], where: str) -> Store:
    """Returns the store with the newest model of a run; joined machines may have begun it anew."""
    names = Driver(store := opened(where), PATIENCE).drive(_folders())
    if others := sorted(name for name in names if name.startswith("optimizer-")):
        log_warning(
            "incomplete-output",
            "%s: this is the run of the script's first optimizer. For a later one, give its "
            "folder inside: %s", store, ", ".join(others),
        )  # fmt: skip
    for number in numbers(n.removeprefix("phase-") for n in names if n.startswith("phase-"))[::-1]:
        later = opened(inside_place(where, f"/phase-{number}"))
        if numbers(Driver(later, PATIENCE).drive(_folders("state"))):
            return later
    return store


def _folders(inside: str = "") -> StoreCoroutine[list[str]]:
    return list((yield Names(inside)))


def progress(store: Store, last: int = 10) -> Status:
    """Returns how far the run in a store is.

    Args:
        store: where the run is.
        last: the number of rounds whose lists are read.

    Raises:
        ConfigError: there is no run.
    """
    return Driver(store, PATIENCE).drive(_progress(str(store), last))


def newest_model(store: Store) -> tuple[int, Exported]:
    """Returns the rounds done in a run, and the model that its workers then agree on.

    That is the newest whole state and the updates since, by the same arithmetic as the workers':
    the same bits. If an update is lost, it is the model before that round, with a warning. Buffers
    are the newest that a worker has stored.

    Raises:
        ConfigError: there is no run, or an object is lost without which there is no model.
    """
    return Driver(store, PATIENCE).drive(_newest_model(str(store)))


def _run_in(place: str) -> StoreCoroutine[tuple[Run, list[int]]]:
    """Returns the run in a store, and the rounds of its states."""
    run, states = (yield from find_run(place)), numbers((yield Names("state")))
    if run is None:
        raise ConfigError(f"{place}: there is no run of workers with group=tw.Bucket(...)")
    if not states:
        raise ConfigError(
            f"{place}: state/ is empty: no worker has stored the model, or it is lost"
        )
    return run, states


def _progress(place: str, last: int) -> StoreCoroutine[Status]:
    run, (*_, state) = yield from _run_in(place)
    round, lists = max(0, state - last), []
    while (text := (yield from get(f"lists/{round}"))) is not None or round < state:
        lists.append(RoundManifest.read(text, fingerprint(run), round, place))
        round += 1
    roll = yield from read_membership(round, lists[-1] if lists else None)
    lives = {}
    for rank in numbers((yield Names("lives"))):
        lives[rank] = max(
            (n for n, _ in incarnations_in((yield Names(f"lives/{rank}")))), default=0
        )
    listed = tuple(tuple(each.ranks) for each in lists[-last:] if each)
    posted, left = tuple(sorted(roll.posted)), tuple(sorted(roll.left))
    return Status(run, round, listed, posted, left, state, lives)


def _newest_model(place: str) -> StoreCoroutine[tuple[int, Exported]]:
    for _ in range(TRIES):
        run, states = yield from _run_in(place)
        tensors = [t for t in run["tensors"] if t[3] == "parameter"]
        shapes = [tuple(int(n) for n in t[1].strip("()").split(",") if n.strip()) for t in tensors]
        spans = Spans(tuple(t[0] for t in tensors), tuple(shapes))
        done, anchor, fault = yield from _replayed(place, run, spans, states)
        rest = yield from _newest_rest(place)
        if (fault or rest is None) and numbers((yield Names("state"))) != states:
            continue
        if anchor is None or rest is None:
            lost = fault if anchor is None else "rest/ holds no whole object"
            raise ConfigError(f"{place}: {lost}. Try again when a worker has stored the next state")
        if fault:
            log_warning(
                "damaged-file", "%s: %s, so this is the model after %d rounds", place, fault, done
            )
        dtypes = {name: getattr(torch, dtype) for name, _, dtype, *_ in tensors}
        pieces = torch.split(anchor, list(spans.sizes))
        trained = {
            name: as_dtype(piece, dtypes[name]).view(
                shape[:-1] if dtypes[name].is_complex else shape
            )
            for name, shape, piece in zip(spans.names, spans.shapes, pieces, strict=True)
        }
        tied = rest["tied"] or {name: name for name in trained}
        trained = {unwrapped_name(name): tensor for name, tensor in trained.items()}
        model = {
            unwrapped_name(n): trained[unwrapped_name(first)].clone() for n, first in tied.items()
        }
        model |= {unwrapped_name(name): tensor.clone() for name, tensor in rest["rest"].items()}
        return done, Exported(model, rest["files"])
    raise ConfigError(f"{place}: the run removes its objects faster than they can be read")


def _newest_rest(place: str) -> StoreCoroutine[dict[str, Any] | None]:
    """Returns the newest whole `rest`, with the frozen tensors that it names."""
    for number in numbers((yield Names("rest")))[::-1]:
        if (rest := _loaded((yield from get(f"rest/{number}")))) is None:
            log_warning("damaged-file", "%s: rest/%d is damaged, and is not used", place, number)
            continue
        if names := rest.get("frozen"):
            if (frozen := _loaded((yield from get_whole(FROZEN)))) is None:
                raise ConfigError(
                    f"{place}: {FROZEN} is missing or damaged. If it is damaged, remove it; a "
                    "worker that runs stores it again with the next state"
                )
            rest["rest"] |= {name: frozen["rest"][name] for name in names}
        return rest
    return None


def _loaded(data: Bytes | None) -> dict[str, Any] | None:
    """Returns what `torch.save` wrote; None if it is missing or damaged."""
    file = io.BytesIO(data or b"")
    try:
        # torch does not compare the checksums of its own archive.
        with ZipFile(file) as archive:
            if archive.testzip() is not None:
                return None
    except BadZipFile:
        return None
    file.seek(0)
    try:
        return dict(torch.load(file, map_location="cpu", weights_only=True))
    except pickle.UnpicklingError as error:
        raise ConfigError(
            f"the model holds tensors of a class that cannot be read: {error}"
        ) from None


def _replayed(
    place: str, run: Run, spans: Spans, states: list[int]
) -> StoreCoroutine[tuple[int, Tensor | None, str]]:
    """Replays the rounds since the newest intact state.

    Returns:
        The number of rounds done, the anchor, and what is missing, if anything.
    """
    own, number = run["settings"], fingerprint(run)
    compressor, outer = Value.from_json(own["compressor"]), Value.from_json(own["outer"])
    bound = getattr(Value.from_json(own["exchange"]), "bound", None)
    zeros = host.zeros(spans.d)
    state = RoundState(zeros, {}, outer.init(zeros), 0)
    like = StateTransfer({}, state.anchor, state.outer, host.zeros(0))
    for round in states[::-1]:
        if (stored := (yield from read_state(round, like, number))) is not None:
            break
    else:
        return 0, None, f"{', '.join(f'state/{n}' for n in states)} is damaged"
    state, last, stored = stored.state.into(state, outer.by_pieces), None, None
    ctx = RoundContext(0, 1, round, Key(own["seed"], round, 0), compressor, spans, number)
    while True:
        # Asked first: a running worker may make this list, and begin the next round, at any time.
        over = any(n > round for n in numbers((yield Names("rounds"))))
        if (text := (yield from get(f"lists/{round}"))) is None and not over:
            return round, state.anchor, ""
        listed = RoundManifest.read(text, number, round, place)
        if listed is None or not listed.follows(last):
            return round, state.anchor, f"lists/{round} is missing or damaged"
        got = yield Get(tuple(frame_name(round, rank) for rank in listed.ranks))
        frames = dict(zip(listed.ranks, got, strict=True))
        if lost := [
            frame_name(round, r) for r, frame in frames.items() if not listed.holds(r, frame)
        ]:
            return round, state.anchor, f"{', '.join(lost)} is missing or damaged"
        try:
            H = Stages().then(listed.stages) if listed.stages else 1
            now = replace(ctx, H=H, round=round, key=Key(own["seed"], round, 0))
            updates = {rank: split_statistics(frame)[0] for rank, frame in frames.items()}
            weights = weights_of(metadata_in(frames, number, round))
            outcome = outcome_of_listed(updates, now, bound, weights)
        except FrameError as error:
            return round, state.anchor, f"rounds/{round} cannot be read: {error}"
        # The reader has no parameters of its own, and so no pseudo-gradient.
        nothing = Difference(state.anchor, [state.anchor])
        state = Exchanged(state, nothing, outcome, outer, now).apply(to_params=False)
        round, last = round + 1, listed
