"""Reads a run's bucket from outside the run: its global model, and its progress."""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from thinwire.algorithm.exchange import RoundContext
from thinwire.algorithm.exchange.partial_gather import outcome_of_listed
from thinwire.algorithm.one_round import Exchanged, RoundState
from thinwire.algorithm.serialization.statistics import split_statistics
from thinwire.base import host, piecewise, tensor_file
from thinwire.base.flat import Difference, Spans, as_dtype, unwrapped_name
from thinwire.base.host import Bytes
from thinwire.base.rng import Key
from thinwire.base.schedules import Stages
from thinwire.base.store import Store
from thinwire.base.value import Value
from thinwire.base.warning import log_warning
from thinwire.coordination.store.calls import Names, StoreCoroutine, get
from thinwire.coordination.store.driver import Driver
from thinwire.coordination.store.layout import (
    FROZEN,
    WITH_CHUNKS,
    RoundManifest,
    fingerprint,
    frame_name,
    incarnations_in,
    inside_place,
    numbers,
)
from thinwire.errors import ConfigError, FrameError
from thinwire.local_steps.runtime.catch_up import StateTransfer
from thinwire.local_steps.store_rounds.cache_folder import caches_of
from thinwire.local_steps.store_rounds.checkpoints import StoredCheckpoint, read_state
from thinwire.local_steps.store_rounds.chunks import FROZEN_INDEX, frozen_pieces, write_piece
from thinwire.local_steps.store_rounds.large import get_updates, get_whole
from thinwire.local_steps.store_rounds.membership import read_membership
from thinwire.local_steps.store_rounds.metadata import metadata_in, weights_of
from thinwire.local_steps.store_rounds.opening import Run, find_run
from thinwire.local_steps.worker.model_files import NOTES, Exported

MAX_ATTEMPTS = 5
"""The maximum number of attempts to read the model, if the run removes objects meanwhile."""
STORE_TIMEOUT = 30.0
"""Seconds for which a failing call to the store is retried."""


class NoStoredModel(ConfigError):
    """A run of joined machines has stored its updates, but no model to apply them to."""


@dataclass(frozen=True)
class Status:
    """The progress of a run.

    Args:
        settings: the run's settings, as its workers compare them.
        round: the number of rounds done.
        listed: the ranks in each of the last round manifests, the newest last.
        posted: the ranks that have written their update of the open round.
        left: the ranks that have left.
        state: the round of the newest model checkpoint; None if the store has none.
        lives: each rank's newest incarnation number, which is how often it was started.
    """

    settings: dict[str, Any]
    round: int
    listed: tuple[tuple[int, ...], ...]
    posted: tuple[int, ...]
    left: tuple[int, ...]
    state: int | None
    lives: dict[int, int]


def settings_in(store: Store) -> Run | None:
    """Returns the settings of the run in a store, or None if there is no run.

    Raises:
        ConfigError: the store or the settings cannot be read.
    """
    return Driver(store, STORE_TIMEOUT).drive(find_run(str(store)))


def latest_phase(opened: Callable[[str], Store], where: str) -> Store:
    """Returns the store with a run's newest model; in join mode, that of its latest phase."""
    store = opened(where)
    names = Driver(store, STORE_TIMEOUT).drive(_names_in())
    if others := sorted(name for name in names if name.startswith(("optimizer-", "training-"))):
        log_warning(
            "incomplete-output",
            "%s: this is the run of the command's first optimizer. For a later one, give its "
            "folder inside: %s", store, ", ".join(others),
        )  # fmt: skip
    phases = numbers(name.removeprefix("phase-") for name in names if name.startswith("phase-"))
    for phase in reversed(phases):
        phase_store = opened(inside_place(where, f"/phase-{phase}"))
        driver = Driver(phase_store, STORE_TIMEOUT)
        if numbers(driver.drive(_names_in("state")) + driver.drive(_names_in("lists"))):
            return phase_store
    return store


def _names_in(folder: str = "") -> StoreCoroutine[list[str]]:
    return list((yield Names(folder)))


def progress(store: Store, last: int = 10) -> Status:
    """Returns the progress of the run in a store.

    Args:
        store: the store that holds the run.
        last: the number of recent round manifests to read.

    Raises:
        ConfigError: there is no run.
    """
    return Driver(store, STORE_TIMEOUT).drive(_progress(str(store), last))


def newest_model(store: Store) -> tuple[int, Exported]:
    """Returns a run's number of finished rounds, and the global model after them.

    The updates since the newest intact model checkpoint are applied to it with the workers' own
    arithmetic, so the result is bit-identical to theirs. If an update is lost, the result is the
    model before that round, and a warning says so. Buffers are the newest that a worker has stored.

    Raises:
        ConfigError: there is no run, or an object that the model requires is lost.
    """
    return Driver(store, STORE_TIMEOUT).drive(_newest_model(str(store)))


def lacks_base(store: Store) -> bool:
    """Returns whether an export needs frozen tensors that joined machines store only on request."""
    return Driver(store, STORE_TIMEOUT).drive(_lacks_base(str(store)))


def _lacks_base(place: str) -> StoreCoroutine[bool]:
    run = yield from find_run(place)
    rests = numbers((yield Names("rest")))
    if not (run and run.get("notes") and rests) or {"list", "tensors"} & {*(yield Names("frozen"))}:
        return False
    rest = _deserialize((yield from get(f"rest/{rests[-1]}"))) or {}
    # peft loads its adapters into a base model that the user already has.
    notes = json.loads(rest.get("files", {}).get(NOTES, "{}"))
    return bool(rest.get("frozen")) and not any(notes.get("adapters", {}).values())


def _find_run_and_checkpoints(place: str) -> StoreCoroutine[tuple[Run, list[int]]]:
    """Returns the run in a store, and the rounds of its model checkpoints."""
    run = yield from find_run(place)
    checkpoints = numbers((yield Names("state")))
    if run is None:
        raise ConfigError(f"{place}: there is no run of workers with group=tw.Bucket(...)")
    if not checkpoints and run.get("format", 1) < WITH_CHUNKS:
        raise ConfigError(
            f"{place}: state/ is empty: no worker has stored the model, or it is lost"
        )
    return run, checkpoints


def _progress(place: str, last: int) -> StoreCoroutine[Status]:
    run, checkpoints = yield from _find_run_and_checkpoints(place)
    # A new listener has only the rounds since it started, and perhaps no checkpoint yet.
    newest_checkpoint = max(checkpoints or numbers((yield Names("rest")))[:1], default=0)
    round = max(0, newest_checkpoint - last)
    manifests = []
    while True:
        text = yield from get(f"lists/{round}")
        if text is None and round >= newest_checkpoint:
            break
        manifests.append(RoundManifest.read(text, fingerprint(run), round, place))
        round += 1
    membership = yield from read_membership(round, manifests[-1] if manifests else None)
    incarnations = {}
    for rank in numbers((yield Names("lives"))):
        names = yield Names(f"lives/{rank}")
        incarnations[rank] = max((n for n, _ in incarnations_in(names)), default=0)
    return Status(
        settings=run,
        round=round,
        listed=tuple(tuple(manifest.ranks) for manifest in manifests[-last:] if manifest),
        posted=tuple(sorted(membership.posted)),
        left=tuple(sorted(membership.left)),
        state=newest_checkpoint if checkpoints else None,
        lives=incarnations,
    )


def _newest_model(place: str) -> StoreCoroutine[tuple[int, Exported]]:
    for _ in range(MAX_ATTEMPTS):
        run, checkpoints = yield from _find_run_and_checkpoints(place)
        tensors = [t for t in run["tensors"] if t[3] == "parameter"]
        shapes = [tuple(int(n) for n in t[1].strip("()").split(",") if n.strip()) for t in tensors]
        spans = Spans(tuple(t[0] for t in tensors), tuple(shapes))
        done, anchor, problem = yield from _replay(place, run, spans, checkpoints)
        rest = yield from _newest_rest(place, run)
        is_incomplete = bool(problem) or rest is None
        if is_incomplete and numbers((yield Names("state"))) != checkpoints:
            continue  # The run may have removed what is missing, after a newer checkpoint.
        if anchor is None or rest is None:
            lost = problem if anchor is None else "rest/ holds no whole object"
            raise ConfigError(f"{place}: {lost}. Try again when a worker has stored the next state")
        if problem:
            log_warning(
                "damaged-file", "%s: %s, so this is the model after %d rounds", place, problem, done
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
        return done, Exported(model, rest["files"], whole=not rest.get("lacks_frozen"))
    raise ConfigError(f"{place}: the run removes its objects faster than they can be read")


def _newest_rest(place: str, run: Run) -> StoreCoroutine[dict[str, Any] | None]:
    """Returns the newest intact object in `rest/`, with the frozen tensors that it names."""
    for number in numbers((yield Names("rest")))[::-1]:
        if (rest := _deserialize((yield from get(f"rest/{number}")))) is None:
            log_warning("damaged-file", "%s: rest/%d is damaged, and is not used", place, number)
            continue
        if names := rest.get("frozen"):
            stored = yield from get_whole(FROZEN)
            if stored is None and run.get("notes"):
                return (yield from _with_frozen_in_pieces(place, rest))
            if (frozen := _deserialize(stored)) is None:
                raise ConfigError(
                    f"{place}: {FROZEN} is missing or damaged. If it is damaged, remove it; a "
                    "worker that runs stores it again with the next state"
                )
            rest["rest"] |= {name: frozen["rest"][name] for name in names}
        return rest
    return None


def _with_frozen_in_pieces(place: str, rest: dict[str, Any]) -> StoreCoroutine[dict[str, Any]]:
    """Adds the frozen tensors of a join-mode run to `rest`, if a machine has stored them."""
    text = yield from get(FROZEN_INDEX)
    if text is None:
        log_warning(
            "incomplete-output",
            "%s: no machine has stored the frozen tensors, so the export has only those that "
            "train. Load it into the model from which the run began", place,
        )  # fmt: skip
        return {**rest, "lacks_frozen": True}
    frozen: dict[str, Tensor] = {}
    with suppress(ValueError, TypeError, KeyError, AttributeError):
        for entry in json.loads(text):
            tensor = torch.empty(
                entry["shape"], dtype=getattr(torch, entry["dtype"]), device=host.CPU
            )
            for name, piece in frozen_pieces(entry["names"][0], tensor):
                write_piece((yield from get(name)), piece)
            if piecewise.checksum(tensor) == entry["crc"]:
                frozen |= {unwrapped_name(name): tensor for name in entry["names"]}
    if lost := [name for name in rest["frozen"] if unwrapped_name(name) not in frozen]:
        raise ConfigError(
            f"{place}: the frozen tensor {lost[0]!r} is missing or damaged. Remove frozen/, and "
            "export again while a machine trains"
        )
    rest["rest"] |= {name: frozen[unwrapped_name(name)] for name in rest["frozen"]}
    return rest


def _cached_checkpoint(like: StateTransfer, run: int) -> StoredCheckpoint | None:
    """Returns the newest checkpoint that a machine of the run has left on this computer's disk."""
    cached = [(index.round, cache) for cache in caches_of(run) if (index := cache.checkpoint())]
    for round, cache in sorted(cached, key=lambda each: each[0], reverse=True):
        found = Driver(cache.store, STORE_TIMEOUT).drive(read_state(round, like, run))
        if found is not None:
            return found
    return None


def _deserialize(data: Bytes | None) -> dict[str, Any] | None:
    """Returns the content of a tensor file; None if it is missing or damaged."""
    try:
        return dict(tensor_file.load(io.BytesIO(data or b"")))
    except tensor_file.UnknownClass as error:
        raise ConfigError(
            f"the model holds tensors of a class that cannot be read: {error}"
        ) from None
    except ValueError:
        return None


def _replay(
    place: str, run: Run, spans: Spans, checkpoints: list[int]
) -> StoreCoroutine[tuple[int, Tensor | None, str]]:
    """Replays the rounds since the newest intact model checkpoint.

    Returns:
        The number of finished rounds, the global model, and a description of any missing object.
    """
    settings = run["settings"]
    run_id = fingerprint(run)
    compressor = Value.from_json(settings["compressor"])
    outer = Value.from_json(settings["outer"])
    bound = getattr(Value.from_json(settings["exchange"]), "bound", None)
    zeros = host.zeros(spans.d)
    state = RoundState(zeros, {}, outer.init(zeros), 0)
    like = StateTransfer({}, state.anchor, state.outer, host.zeros(0))
    for round in reversed(checkpoints):
        stored = yield from read_state(round, like, run_id)
        if stored is not None:
            break
    else:
        if checkpoints:
            return 0, None, f"{', '.join(f'state/{n}' for n in checkpoints)} is damaged"
        if (stored := _cached_checkpoint(like, run_id)) is None:
            raise NoStoredModel(
                f"{place} has the run's updates, but no model: that would have taken long to "
                "upload, and every machine had it. Run this command on one of the machines, or "
                "while one of them trains; or take the model that a script has saved"
            )
        round = stored.round
    state = stored.state.into(state, outer.by_pieces)
    del stored  # It is as large as the model.
    previous = None
    ctx = RoundContext(0, 1, round, Key(settings["seed"], round, 0), compressor, spans, run_id)
    while True:
        # Checked first, since a worker may write this manifest and begin the next round any time.
        later_round_began = any(n > round for n in numbers((yield Names("rounds"))))
        text = yield from get(f"lists/{round}")
        if text is None and not later_round_began:
            return round, state.anchor, ""
        manifest = RoundManifest.read(text, run_id, round, place)
        if manifest is None or not manifest.follows(previous):
            return round, state.anchor, f"lists/{round} is missing or damaged"
        contents = yield from get_updates([frame_name(round, rank) for rank in manifest.ranks])
        read = zip(manifest.ranks, contents, strict=True)
        frames = {rank: frame for rank, frame in read if frame and manifest.holds(rank, frame)}
        lost = [frame_name(round, rank) for rank in manifest.ranks if rank not in frames]
        if lost:
            return round, state.anchor, f"{', '.join(lost)} is missing or damaged"
        try:
            H = Stages().then(manifest.stages) if manifest.stages else 1
            round_ctx = replace(ctx, H=H, round=round, key=Key(settings["seed"], round, 0))
            updates = {rank: split_statistics(frame)[0] for rank, frame in frames.items()}
            weights = weights_of(metadata_in(frames, run_id, round))
            outcome = outcome_of_listed(updates, round_ctx, bound, weights)
        except FrameError as error:
            return round, state.anchor, f"rounds/{round} cannot be read: {error}"
        # The reader has no parameters of its own, and so no pseudo-gradient.
        zero_delta = Difference(state.anchor, [state.anchor])
        state = Exchanged(state, zero_delta, outcome, outer, round_ctx).apply(to_params=False)
        previous = manifest
        round += 1
