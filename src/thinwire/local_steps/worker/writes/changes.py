"""Detects how a script changes its model during a run.

A script may load weights after `LocalSGD` was created, freeze a layer, unfreeze another, or give
the inner optimizer more parameters. `TrackedModel` checks for that before each local step. The
worker's group decides how to respond; see `Group.model_changed`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from thinwire.algorithm.exchange.consensus import DIGEST, Info, digests
from thinwire.algorithm.one_round import RoundState
from thinwire.base import flat, host, piecewise
from thinwire.base.private_apis.torch import version_of
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.parameters import (
    Given,
    described,
    gathers_weights,
    named_parameters,
    tensors_of,
    trained_parameters,
)
from thinwire.local_steps.worker.site import Named, Site, local

ALONE = Site()
Edited = Mapping[int, Tensor | None]
"""Maps `id(tensor)` to its global copy, or to None unless it is replicated within a site."""


@dataclass(frozen=True, eq=False)
class Change:
    """The tensors from which rounds continue after a script has changed the model.

    Args:
        named: the tensors that train now, by name.
        start: (d,) float32, their values when the local steps began.
        loaded: the names of the tensors whose values differ from the last round's result.
        site: this rank's site; `start` holds only the elements that this rank exchanges.
        unseen: whether torch's version counters have missed all writes, as they do with `.data`.
    """

    named: Named
    start: Tensor
    loaded: tuple[str, ...] = ()
    site: Site = ALONE
    unseen: bool = False

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the tensors that train now."""
        return tuple(name for name, _ in self.named)

    def left(self, old: Named) -> Named:
        """Returns the old tensors that no longer train."""
        stay = {id(p) for _, p in self.named}
        return [(name, p) for name, p in old if id(p) not in stay]

    def described(self, old: Sequence[str]) -> str:
        """Describes the change in words, relative to the old tensor names."""
        added = [name for name in self.names if name not in old]
        left = [name for name in old if name not in self.names]
        kinds = ((self.loaded, "was written to"), (added, "began to train"), (left, "was frozen"))
        info = [f"tensor {names[0]!r}{_more(names)} {what}" for names, what in kinds if names]
        return " and ".join(info) or "nothing has changed"

    def to_json(self, old: Named) -> dict[str, Any]:
        """Returns this rank's description of the change, for `compare_changes`."""
        left, site = self.left(old), self.site
        return {
            "tensors": described(self.named, "parameter", site),
            "start": digests(self.start, site.spans(self.named)),
            "what": self.described([name for name, _ in old]),
            "left": digests(flat.read(site.pieces(left)), site.spans(left)),
        }


class TrackedModel:
    """Finds out whether a model is still as the last round left it.

    Args:
        given: the model or the parameters that were passed to `LocalSGD`.
        inner: the inner optimizer.
        site: this rank's site, in which it exchanges a part of each tensor.

    Attributes:
        named: the tensors that rounds update, by name, as agreed between all ranks.
        on_written: functions that are called after a round has written to these tensors.
    """

    def __init__(self, given: Given, inner: torch.optim.Optimizer, site: Site = ALONE) -> None:
        self._given, self._inner, self._site = given, inner, site
        self.named: Named = named_parameters(given)
        self.fresh = True
        self._stepped: list[int] = []
        self._trained, self._switched = set(self._trainable()), set[int]()
        self._in_turns: set[int] = set()
        self._written: list[tuple[int, int, int]] = []
        self._gathers = gathers_weights(given)
        self.on_written: list[Callable[[], None]] = []

    def take(self, named: Named) -> None:
        """Sets the tensors that rounds update from now on."""
        self.named, self._stepped, self._written = named, [], []

    def look_again(self) -> None:
        """Makes the next `look` compare all tensors, as if it had never seen them."""
        self.take(self.named)

    def written(self) -> None:
        """Records that the tensors hold a round's result, so later writes count as changes."""
        for module in self._gathers:
            # The weights that the module had gathered for an evaluation are now stale.
            module.reshard()
        for call in self.on_written:
            call()
        self._written = self._stamps()

    def learned(self) -> None:
        """Records that local steps wrote to the tensors, which is not a change by the script."""
        self.fresh = False
        self.written()

    def look(
        self,
        anchor: Tensor,
        between_rounds: bool,
        before: Change | None,
        edited: Edited,
    ) -> Change | None:
        """Returns the script's change since the last call, merged with `before`; None if none.

        Args:
            anchor: (d,) float32, the result of the last round.
            between_rounds: whether no local step was taken since the round. Only then must the
                model still equal the anchor. Later writes by the script count as part of the local
                update, such as clipping the weights after each step.
            before: the change that an earlier call found before the same round.
            edited: tensors to compare even if torch has counted no write.
        """
        change, stepped = before, self._trainable()
        if between_rounds:
            self._switched = set()
        if stepped != self._stepped:
            self._stepped = stepped
            self._note_switches(set(stepped))
            old = change or Change(self.named, anchor, site=self._site)
            named = trained_parameters(self._given, self._inner, self._in_turns)
            if [id(p) for _, p in named] != [id(p) for _, p in old.named]:
                began = split(anchor, self.named, self._site)
                change = Change(named, _start_values(old, named, began), old.loaded, self._site)
        if between_rounds and (loaded := self._loaded(anchor, edited)):
            named = change.named if change else self.named
            start = flat.read(self._site.pieces(named), device=anchor.device)
            change = Change(named, start, tuple(loaded), self._site, not any(loaded.values()))
        self.fresh = False
        return change

    def _note_switches(self, trained: set[int]) -> None:
        """Keeps exchanging a tensor that was frozen and unfrozen within one round.

        If adapters are trained in turn, the one that is frozen at the round holds local steps, too.
        """
        switched, self._trained = trained ^ self._trained, trained
        self._in_turns |= switched & self._switched
        self._switched |= switched

    def change_to(self, names: Sequence[str], device: torch.device) -> Change:
        """Returns a change after which rounds update the named tensors, from their current values.

        Raises:
            ConfigError: the model has no such tensor.
        """
        known = dict(tensors_of(self._given))
        known |= dict(trained_parameters(self._given, self._inner))
        if missing := [name for name in names if name not in known]:
            raise ConfigError(
                f"this state was saved when tensor {missing[0]!r} was trained, but the inner "
                "optimizer does not hold that tensor; add its group before loading the state"
            )
        named = [(name, known[name]) for name in names]
        start = flat.read(self._site.pieces(named), device=device)
        return Change(named, start, site=self._site)

    def _loaded(self, anchor: Tensor, edited: Edited) -> dict[str, bool]:
        """Maps each tensor that differs from the anchor to whether torch has counted the write."""
        stamps = self._stamps()
        # Before the first step each value is compared: many ways to load weights, such as
        # `p.data.copy_`, do not bump the version counter.
        touched = {
            t: seen
            for t, stamp in enumerate(stamps)
            if (seen := self.fresh or t >= len(self._written) or stamp != self._written[t])
            or id(self.named[t][1]) in edited
        }
        self._written = stamps
        if not touched:
            return {}
        starts = self._site.spans(self.named).starts.tolist()
        loaded = {}
        for t, seen in touched.items():
            name, tensor = self.named[t]
            piece = self._site.piece(tensor)
            held = anchor[starts[t] : starts[t + 1]].view(piece.shape)
            # Compare other ranks' rows too: a site's ranks diverge unless all detect the write.
            whole = edited.get(id(tensor))
            is_whole_equal = whole is None or piecewise.equal(whole, local(tensor))
            if not (is_whole_equal and piecewise.equal(held, piece)):
                loaded[name] = seen
        return loaded

    def _stamps(self) -> list[tuple[int, int, int]]:
        # For a sharded tensor both versions count: a write to the whole tensor does not bump the
        # version of this rank's shard.
        both = ((p, local(p)) for _, p in self.named)
        return [(version_of(p), version_of(held), held.data_ptr()) for p, held in both]

    def _trainable(self) -> list[int]:
        groups = self._inner.param_groups
        return [id(p) for group in groups for p in group["params"] if p.requires_grad]


def compare_changes(infos: list[Info]) -> Info:
    """Compares the ranks' changes, and returns the decision.

    It has an "error" if a rank differs from rank 0, and "apart" if newly frozen tensors differ.

    Args:
        infos: the result of `Change.to_json` on each rank, in rank order.
    """
    root = infos[0]
    error = None
    for rank, info in enumerate(infos):
        if error is None and (where := _difference(root, info)) is not None:
            error = (
                f"rank {rank} and rank 0 no longer train the same model: they differ in {where}. "
                f"Since the last round, on rank {rank} {info.get('what')}; on rank 0 "
                f"{root.get('what')}. Load, freeze or add the same tensors on all ranks, between "
                "two rounds. Methods that write by each rank's own state, such as the pruning of "
                "AdaLoRA, do not work with local steps"
            )
    # A script written for DDP cannot be expected to load equal weights, and DDP would continue.
    same_tensors = all(info.get("tensors") == root["tensors"] for info in infos)
    large = sorted({t for info in infos for t in info.get("large", ())})
    more: Info = {"large": large} if large else {}
    if any(info.get("unlike") for info in infos):
        more |= {"unlike": True}
        more |= {"unchanged": all(info.get("unchanged") for info in infos)}
    if error is not None and same_tensors and all(info.get("lenient") for info in infos):
        return {"error": None, "apart": False, "differ": True, **more}
    return {"error": error, "apart": len({str(info.get("left")) for info in infos}) > 1, **more}


def _difference(root: Info, other: Info) -> str | None:
    if "problem" in other:
        return str(other["problem"])
    ours, theirs = root["tensors"], other["tensors"]
    for tensor in [*ours, *theirs]:
        if ours.count(tensor) != theirs.count(tensor):
            return f"whether and how tensor {tensor[0]!r} trains"
    for number, (name, *_) in enumerate(ours):
        at = slice(number * DIGEST, (number + 1) * DIGEST)
        if root["start"][at] != other["start"][at]:
            return f"the values of tensor {name!r}"
    return None


def _more(names: Sequence[str]) -> str:
    return f" (and {len(names) - 1} more)" if len(names) > 1 else ""


def _start_values(old: Change, named: Named, began: dict[int, Tensor]) -> Tensor:
    """Returns these tensors' values before the local steps; for new ones, their current values.

    Args:
        old: the tensors so far, with their start values.
        named: the tensors from now on.
        began: the last round's result by tensor, for one that was frozen since and trains again.
    """
    site = old.site
    starts = began | split(old.start, old.named, site)
    start = host.empty(site.spans(named).d, device=old.start.device)
    for (_, p), piece in zip(named, split(start, named, site).values(), strict=True):
        piece.copy_(starts[id(p)] if id(p) in starts else site.piece(p).detach().reshape(-1))
    return start


def split(vector: Tensor, named: Named, site: Site = ALONE) -> dict[int, Tensor]:
    """Splits a flat vector into one piece per tensor, keyed by `id(tensor)`."""
    # Not by name: a script may pass the parameters of two models, each with a "weight".
    pieces = torch.split(vector, list(site.spans(named).sizes))
    return {id(p): piece for (_, p), piece in zip(named, pieces, strict=True)}


def carried(state: RoundState, old: Named, change: Change) -> RoundState:
    """Returns a round's state for changed tensors: old ones keep their values, new ones get zeros.

    Args:
        state: the round state for the old tensors.
        old: the tensors that the state covers, by name.
        change: the tensors from now on, and their start values.
    """
    d = len(state.anchor)

    def moved(held: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return {n: over(v) if v.shape == (d,) and v.is_floating_point() else v
                for n, v in held.items()}  # fmt: skip

    def over(vector: Tensor) -> Tensor:
        pieces = split(vector, old, change.site)
        new = host.zeros(len(change.start), vector.device)
        for tensor, piece in split(new, change.named, change.site).items():
            if tensor in pieces:
                piece.copy_(pieces[tensor])
        return new

    if [id(p) for _, p in old] == [id(p) for _, p in change.named]:
        return replace(state, anchor=change.start)
    return replace(
        state,
        anchor=change.start,
        exchange_state=moved(state.exchange_state),
        outer=moved(state.outer),
    )
