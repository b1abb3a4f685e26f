"""Saves and loads a worker's checkpoint, and checks that it fits the run that loads it."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from thinwire.algorithm.default_method.non_iid import Skew
from thinwire.algorithm.exchange import Exchange
from thinwire.algorithm.exchange.consensus import without_memory
from thinwire.algorithm.one_round import RoundState
from thinwire.base import flat, host, piecewise
from thinwire.base.private_apis.torch import is_sharded
from thinwire.errors import ConfigError
from thinwire.local_steps.runtime.consistency import checksum_of
from thinwire.local_steps.runtime.group import GROUP, Group
from thinwire.local_steps.runtime.resume import MARK, Loaded, versions_of
from thinwire.local_steps.worker.devices import copied
from thinwire.local_steps.worker.drift import DRIFT
from thinwire.local_steps.worker.earlier import mismatch_with_saved, newer_defaults
from thinwire.local_steps.worker.monitor import MONITOR
from thinwire.local_steps.worker.parameters import unwrapped
from thinwire.local_steps.worker.site import local
from thinwire.local_steps.worker.worker import Worker
from thinwire.local_steps.worker.writes import EDITS, Change

LOG = logging.getLogger("thinwire")
FORMAT = 1
OPTIONAL = {
    "buffers",
    "decayed",
    DRIFT,
    EDITS,
    "layout",
    "lead",
    "learned",
    MONITOR,
    "param_groups",
    "stages",
    "state",
    "statistics",
    "stats",
    "written",
}
"""Keys that a state may lack. Without "buffers" the model's own values are used; "state" and
"param_groups" are in "inner", too. States of older versions count bytes from 0, and lack the local
progress since the last round, which the model's own state holds."""
ORIGIN = "origin"
"""The key of a checksum of the run's initial model, which distinguishes runs from each other."""


def save(worker: Worker, group: Group, local: int, copies: bool = True) -> dict[str, Any]:
    """Returns a worker's state as plain data and tensor copies, for a bit-identical resume.

    Args:
        worker: the worker, between two rounds.
        group: the worker's group.
        local: the number of local steps since the last round began.
        copies: False returns the worker's own tensors, which its next step or round overwrites.
    """
    worker.unsent.state_saved()
    inner, state, budget = worker.inner, worker.state, worker.placement.budget
    kept = budget.copier(worker.named, vars(state), inner.state) if copies else Tensor.detach
    held = dict(state.exchange_state)
    if worker.placement.is_narrowed:
        # Save it in the dtype of the settings, so that it loads on any GPU.
        held["residual"] = held["residual"].to(host.CPU).float()
    names = list(worker.spans.names)
    leads = [worker.lead.shares.get(id(p)) for _, p in worker.named]
    decayed = [float(worker.inner_watch.decayed.get(id(p), 0.0)) for _, p in worker.named]
    saved: dict[str, Any] = {
        "format": FORMAT,
        "inner_class": type(inner).__name__,
        "inner": copied(inner.state_dict(), kept) if copies else inner.state_dict(),
        "anchor": kept(state.anchor),
        # The exchange's state: the residual, and any other tensors that it keeps.
        "mem": {name: kept(tensor) for name, tensor in held.items()},
        "outer": {name: kept(tensor) for name, tensor in state.outer.items()},
        "round": state.round,
        "settings": worker.agreed_settings,
        "tensors": worker.tensors,
        "rank": worker.members.rank,
        "local": local,
        "lr": worker.lr,
        "stats": worker.stats.state_dict(),
        **({} if names == _first_names(worker) else {"layout": names}),
        **({} if (of_group := group.save()) is None else {GROUP: of_group}),
        **({} if (stages := worker.settings.stages) is None else {"stages": stages.since(0)}),
        **({"lead": leads} if any(share is not None for share in leads) else {}),
        **({"decayed": decayed} if any(decayed) else {}),
        **worker.writes.edits.state_dict(worker.named),
        **worker.drift.state_dict(kept, _ranks_of(worker)),
        **_written(worker, kept),
        # `torch.distributed.checkpoint` asks older files for all keys that a new worker has.
        **(worker.monitor.state_dict() if state.round else {}),
        **worker.shared.state_dict(copies),
    }
    # Callers such as torch.distributed.checkpoint expect the keys of any torch optimizer.
    return {**saved["inner"], **saved}


def _ranks_of(worker: Worker) -> tuple[int, ...]:
    return *worker.place, worker.site.rank, worker.site.size


def _written(worker: Worker, kept: Callable[[Tensor], Tensor]) -> dict[str, Any]:
    """Returns the state's entry for the script's writes right after the last round."""
    change = worker.change
    if change is None or worker.agreed is not change.start or not worker.ahead:
        return {}
    return {"written": {"start": kept(change.start), "names": list(change.loaded)}}


def marked(state: dict[str, Any], round: int, local: int) -> dict[str, Any]:
    """Returns an optimizer's state with `MARK`; without it before the first step.

    `torch.distributed.checkpoint` loads the keys that a new optimizer has, and older checkpoints
    lack this one.
    """
    if not (round or local) or not state.get("param_groups"):
        return state
    first, *others = state["param_groups"]
    return {**state, "param_groups": [{**first, MARK: [round, local]}, *others]}


def take_mark(inner: torch.optim.Optimizer) -> tuple[int, int] | None:
    """Removes `MARK` from an optimizer that has loaded a state, and returns it."""
    mark = inner.param_groups[0].pop(MARK, None) if inner.param_groups else None
    return None if mark is None else (int(mark[0]), int(mark[1]))


def is_plain(saved: object) -> bool:
    """Returns whether a state dict comes from a plain torch optimizer, rather than `LocalSGD`."""
    return (
        isinstance(saved, dict) and "format" not in saved and {"state", "param_groups"} <= {*saved}
    )


def load(worker: Worker, group: Group, saved: dict[str, Any]) -> Loaded:
    """Restores a worker from the result of `save`, on any rank; load the model's state as well.

    From another rank's state it takes the parts that all ranks share, and the inner optimizer.

    Raises:
        ConfigError: the state was saved with other settings or tensors. Nothing is changed.
    """
    together = worker.members.resumes_together
    with _laid_out_as(worker, saved):
        own = save(worker, group, 0, copies=False)
        # The inner optimizer's keys are in "inner", too, and only that copy is read.
        own = {name: value for name, value in own.items() if name not in own["inner"]}
        if not together and isinstance(saved, dict):
            # The group knows whose state this is, and which parts of it are still valid.
            own["rank"] = saved.get("rank")
        other = together and _is_of_another_rank(saved, own)
        if other:
            saved = _as_own(saved, own, worker)
        check(saved, own, worker.settings.exchange)
        load_inner(worker.inner, copy.deepcopy(saved["inner"]))
    settings, had_model = own["settings"], _holds(worker, saved["anchor"])
    del own  # It would keep the old vectors alive.
    if worker.members.is_first:
        for name in newer_defaults(settings, saved["settings"]):
            LOG.info(
                "this state was saved with an earlier default %s; the run continues with today's",
                name,
            )
    if together:
        # This frees the old vectors, so that the new ones can take their memory.
        worker.store(RoundState(host.empty(0), {}, {}, worker.round))
    kept = _round_state(saved, worker.device)
    state = group.resume(worker, kept, saved)
    # If the others go on without a worker, its local steps since the last round are out of date.
    steps: int = saved["local"] if together else 0
    worker.store(state, saved["lr"], together and saved.get("ahead", steps > 0))
    if "stages" in saved and (stages := worker.settings.auto_stages):
        worker.follow(stages.then(saved["stages"]))
    if "stats" in saved:
        worker.stats.load_state_dict(saved["stats"])
    worker.shared.load_state_dict(saved if state.anchor is kept.anchor else None)
    leads = zip(worker.named, saved.get("lead", ()), strict=False)
    worker.lead.shares = {id(p): share for (_, p), share in leads if share is not None}
    if state.round == kept.round:
        worker.monitor.load_state_dict(saved)
    decayed = zip(
        worker.named, saved.get("decayed", ()) if together and not other else (), strict=False
    )
    worker.inner_watch.decayed = {id(p): share for (_, p), share in decayed}
    worker.writes.edits.load_state_dict(saved, worker.named)
    # Without a known skew no round would update stored shifts, and they would bias all later steps.
    has_shifts = worker.monitor.skew is not Skew.NONE
    worker.drift.load_state_dict(saved if has_shifts else {}, _ranks_of(worker))
    worker.forget_change()
    if together and (written := saved.get("written")):
        start = _at_home(written["start"], worker.device)
        worker.note_change(Change(worker.named, start, tuple(written["names"]), worker.site, True))
    if other:
        worker.write(state.anchor if worker.change is None else worker.agreed)
        worker.shared.write(worker.shared.agreed)
    if together:
        worker.write_anchor()
    else:
        _move_to_group(worker, saved["anchor"])
    versions = None if had_model else versions_of(worker)
    return Loaded("other" if other else "own", steps, "", saved.get(ORIGIN, ""), versions)


def _move_to_group(worker: Worker, saved: Tensor) -> None:
    """Puts the group's model in place of the saved one, which may be many rounds older."""
    if worker.inner_watch.kept():
        # The weights that the inner optimizer has just loaded are as old as the saved model.
        worker.write(saved)
        worker.run_coroutine(worker.broadcast_in_site())
    with worker.moving():
        worker.write_anchor()
        worker.shared.write(worker.shared.agreed)
        worker.run_coroutine(worker.broadcast_in_site())
    worker.run_coroutine(worker.gather_residual_in_site())


def origin_of(worker: Worker) -> str:
    """Returns the value of `ORIGIN` for a run that begins with the weights of this worker."""
    # Not from the anchor, which depends on the site's size. Few tensors, as each synchronizes.
    ends = [local(p).detach() for _, p in (*worker.named[:4], *worker.named[-4:])]
    firsts = [t[(0,) * (t.dim() - 1)].reshape(-1)[:64] for t in ends if t.numel()]
    return f"{checksum_of([flat.read(firsts, device=worker.device)], worker.device):08x}"


def _holds(worker: Worker, anchor: Tensor) -> bool:
    """Returns whether the model's first tensor holds the values that it has in this anchor."""
    first = worker.params[0].detach()
    saved = anchor[: first.numel()].view(first.shape)
    return torch.equal(saved.to(first.device, first.dtype), first)


def cut_for_site(worker: Worker, saved: dict[str, Any]) -> dict[str, Any] | None:
    """Converts the state of a whole model into "another rank's" state for this rank's part.

    Returns:
        None if the state covers only a part, or other tensors than those that rounds update now.
    """
    if any(len(t) > 4 for t in saved["tensors"]) or "layout" in saved:
        return None

    def cut(vector: Tensor, tensors: list[Tensor]) -> Tensor:
        if vector.shape != (sum(t.numel() for t in tensors),):
            return vector
        wholes = zip(tensors, flat.pieces(vector, tensors), strict=True)
        return torch.cat([worker.site.piece(t, whole).reshape(-1) for t, whole in wholes])

    params = [local(p) for _, p in worker.named]
    if written := saved.get("written"):
        saved = {**saved, "written": {**written, "start": cut(written["start"], params)}}
    return {
        **saved,
        **({"buffers": cut(saved["buffers"], worker.shared.whole)} if "buffers" in saved else {}),
        **{
            part: {name: cut(vector, params) for name, vector in saved[part].items()}
            for part in ("mem", "outer")
        },
        "anchor": cut(saved["anchor"], params),
        "tensors": worker.tensors,
        "settings": {**saved["settings"], "shards": worker.site.size},
        "rank": -1,
    }


def _is_of_another_rank(saved: dict[str, Any], own: dict[str, Any]) -> bool:
    """Returns whether a state was saved by another rank, or by another number of ranks."""
    whole = isinstance(saved, dict) and not own.keys() - saved.keys() - OPTIONAL
    if not whole or not all(isinstance(saved[name], dict) for name in ("settings", "mem")):
        return False
    return bool((saved["rank"], saved["settings"].get("N")) != (own["rank"], own["settings"]["N"]))


def _as_own(saved: dict[str, Any], own: dict[str, Any], worker: Worker) -> dict[str, Any]:
    """Returns another rank's state as this rank's: without its residual, steps and counts."""
    exchange, N = worker.settings.exchange, own["settings"]["N"]
    held = worker.first_state(own["anchor"]).exchange_state
    shared = [name for name in held if exchange.state_field(name).on_resize == "keep"]
    held |= {name: saved["mem"][name] for name in shared if name in saved["mem"]}
    ahead = saved.get("ahead", saved["local"] > 0) and saved["settings"].get("N") == N
    return {
        **{name: value for name, value in saved.items() if name != "stats"},
        "rank": own["rank"],
        "settings": {**saved["settings"], "N": N},
        "anchor": exchange.agreed(saved["anchor"], saved["mem"]),
        "mem": held,
        # As on the rank that saved it, so that `finish()` runs a round on all ranks or on none.
        "ahead": ahead,
    }


def is_of_another_shard(worker: Worker, saved: dict[str, Any]) -> bool:
    """Returns whether a state holds the same tensors, but another part of them than this rank's."""
    tensors = saved.get("tensors") if isinstance(saved, dict) else None
    if not worker.members.resumes_together or not isinstance(tensors, list) or "inner" not in saved:
        return False
    theirs, ours = unwrapped(tensors), unwrapped(worker.tensors)
    whole = not any(is_sharded(p) for _, p in worker.named)
    return whole and theirs != ours and [t[:4] for t in theirs] == [t[:4] for t in ours]


def load_inner(inner: torch.optim.Optimizer, state: dict[str, Any]) -> None:
    """Restores the inner optimizer from its own `state_dict`.

    Raises:
        ConfigError: the state has other parameter groups.
    """
    try:
        inner.load_state_dict(state)
    except ValueError as error:
        raise ConfigError(f"the inner optimizer refuses this state: {error}") from error


def _first_names(worker: Worker) -> list[str]:
    """Returns the names of the tensors that rounds updated when this worker was created."""
    return [name for name, _, _, part, *_ in worker.tensors if part == "parameter"]


@contextmanager
def _laid_out_as(worker: Worker, saved: dict[str, Any]) -> Iterator[None]:
    """Switches the worker to the tensor layout of `saved`; an error in the block undoes that."""
    names = _first_names(worker)
    if isinstance(saved, dict):
        names = saved.get("layout", names)
    with worker.restored_on_error():
        if names != list(worker.spans.names):
            worker.take_change(worker.tracked.change_to(names, worker.device))
        yield


def check(saved: dict[str, Any], own: dict[str, Any], exchange: Exchange) -> None:
    """Checks that a saved state fits this worker.

    Args:
        saved: the saved result of `save`.
        own: the result of `save` for this worker now.
        exchange: the run's exchange; it knows which fields its state has.

    Raises:
        ConfigError: something is missing or does not fit; nothing has been changed.
    """
    if not isinstance(saved, dict):
        raise ConfigError(f"{saved!r} is not a state of LocalSGD")
    missing = sorted(own.keys() - saved.keys() - OPTIONAL)
    if missing:
        raise ConfigError(f"this state lacks {', '.join(missing)}; it was not saved by LocalSGD")
    for name in ("format", "inner_class", "settings", "tensors", "rank"):
        if (difference := _difference(name, saved[name], own[name])) is not None:
            raise ConfigError(f"this state was saved with {difference}")
    for name in ("round", "local"):
        if type(saved[name]) is not int or saved[name] < 0:
            raise ConfigError(f"this state's {name} is {saved[name]!r}; expected a whole number")
    _check_tensors("mem", saved["mem"], own["mem"], lambda name: exchange.state_field(name).late)
    _check_tensors("outer", saved["outer"], own["outer"])
    for name in ("anchor", *(saved.keys() & own.keys() & {"buffers"})):
        _check_tensors(name, {name: saved[name]}, {name: own[name]})


def _round_state(saved: dict[str, Any], device: torch.device) -> RoundState:
    """Returns a copy of the saved round state, since rounds overwrite their state."""
    return RoundState(
        anchor=_at_home(saved["anchor"], device),
        exchange_state={name: _at_home(tensor, device) for name, tensor in saved["mem"].items()},
        outer={name: _at_home(tensor, device) for name, tensor in saved["outer"].items()},
        round=saved["round"],
    )


def _difference(name: str, saved: Any, own: Any) -> str | None:
    """Returns how a field that must be equal differs, with both values, or None."""
    if name == "tensors" and isinstance(saved, list):
        saved, own = unwrapped(saved), unwrapped(own)
    if name == "settings" and isinstance(saved, dict) and saved.get("N") != own["N"]:
        return (
            f"{saved.get('N')} ranks, but this run has {own['N']}: it is of another kind of group. "
            "Load only its part 'inner' into the inner optimizer"
        )
    if name == "settings":
        saved, own = without_memory(saved), without_memory(own)
    if name in ("tensors", "settings") and isinstance(saved, type(own)):
        found = mismatch_with_saved({name: own}, {name: saved})
        return found and f"{found.name} {found.theirs}; here it is {found.mine}"
    return None if saved == own else f"{name} {saved!r}; here it is {own!r}"


def _check_tensors(
    part: str,
    saved: Any,
    own: dict[str, Tensor],
    late: Callable[[str], bool] = lambda name: False,
) -> None:
    names = saved.keys() ^ own.keys() if isinstance(saved, dict) else own.keys()
    if any(not late(name) for name in names) or not isinstance(saved, dict):
        raise ConfigError(f"this state's {part} holds {list(saved)}; expected {list(own)}")
    for name, tensor in saved.items():
        like = own.get(name)
        fits = isinstance(tensor, Tensor) and (
            like is None or (tensor.shape, tensor.dtype) == (like.shape, like.dtype)
        )
        if not fits or not piecewise.is_finite(tensor):
            raise ConfigError(
                f"this state's {part} {name!r} has another shape or dtype, or is not finite"
            )


def _at_home(tensor: Tensor, device: torch.device) -> Tensor:
    # Vectors of floats are kept with the parameters; numbers and flags on the host.
    vector = tensor.dim() == 1 and tensor.is_floating_point()
    if vector and tensor.dtype == torch.float32:
        return host.empty(len(tensor), device=device).copy_(tensor.detach())
    return tensor.to(device if vector else host.CPU, copy=True)
