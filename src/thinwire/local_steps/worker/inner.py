"""Monitors a worker's inner optimizer, and applies rounds to the optimizer's own weights.

Some optimizers keep weights of their own, and pull the model towards them: float32 master weights,
the z of schedule-free methods, the slow weights of Lookahead. Their next steps would undo a round.
So every change that a round makes to the model is added to these weights, too.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch
from torch import Tensor

from thinwire.algorithm.outer import Evened
from thinwire.base import host, piecewise
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.decay import DecaySums
from thinwire.local_steps.worker.devices import GpuBudget
from thinwire.local_steps.worker.held import Pairs, are_weights, held_by, like, params_of
from thinwire.local_steps.worker.membership import Membership
from thinwire.local_steps.worker.probe import Behaviour, kinds_of, names_in, probe
from thinwire.local_steps.worker.settings import Settings
from thinwire.local_steps.worker.site import Named, local
from thinwire.local_steps.worker.writes import spread

WATCHED, IN_A_ROW = 10, 3
"""The first `WATCHED` rounds are watched. A run stops if steps undo `IN_A_ROW` of them in a row."""
_SIMULATED: WeakKeyDictionary[type, dict[str, Behaviour]] = WeakKeyDictionary()
"""Caches probe results by optimizer class and settings, so that simulated workers share them."""


class InnerWatch:
    """Monitors the steps of an inner optimizer.

    Memory: a copy of the model while a round updates the optimizer's own weights; otherwise none.

    Args:
        inner: the optimizer.
        simulated: whether its worker is one of many in this process.

    Attributes:
        wrappers: the script's objects that step the optimizer and may keep weights, by their id.
        budget: tells whether the copy of the model fits on the GPU.
    """

    def __init__(self, inner: torch.optim.Optimizer, simulated: bool) -> None:
        self._inner, self._simulated = inner, simulated
        self.wrappers: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self.decayed = {}
        self._moves: dict[str, bool | None] = {}
        self._keeps_none_at, self._moving, self._has_warned = -1, False, False
        self._probed = 0, Behaviour()
        self._undoing: Undoing | None = None
        self.budget = GpuBudget()

    @property
    def behaviour(self) -> Behaviour:
        """The optimizer's behavior, as measured by `probe`."""
        # A param group that the script adds may have its own update rule.
        if (groups := len(self._inner.param_groups)) != self._probed[0]:
            self._probed = groups, self._probe()
        return self._probed[1]

    def _probe(self) -> Behaviour:
        inner = self._inner
        if isinstance(other := vars(inner).get("stands_for"), Behaviour):
            return other
        if not self._simulated:
            return probe(inner)
        held = (vars(inner), *inner.param_groups)
        settings = [{n: v for n, v in e.items() if isinstance(v, int | float | str)} for e in held]
        kinds = {*zip(kinds_of(inner), (p.dtype for p in params_of(inner)), strict=True)}
        known, key = _SIMULATED.setdefault(type(inner), {}), repr((settings, kinds))
        if key not in known:
            known[key] = probe(inner)
        return known[key]

    def count_decay(self, of_all: bool = False) -> None:
        """Accumulates the last step's weight decay for parameters with a gradient, or for all."""
        self._decay.add_step(self._inner, self.behaviour, of_all)

    @property
    def decayed(self) -> dict[int, Any]:
        """Maps `id(tensor)` to the fraction that weight decay has removed since its last round."""
        return self._decay.sums()

    @decayed.setter
    def decayed(self, sums: dict[int, Any]) -> None:
        self._decay: DecaySums = DecaySums()
        self._decay.sums().update(sums)

    def take_decays(self, named: Named) -> dict[int, float]:
        """Returns `decayed`, and resets it for the given tensors, whose round begins."""
        decayed = self.decayed
        decays = {t: float(share) for t, share in decayed.items()}
        for _, p in named:
            decayed.pop(id(p), None)
        return decays

    # The optimizer's own weights.

    def kept(self) -> Pairs:
        """Returns the weights that the optimizer or its wrappers keep."""
        if (size := self._size()) == self._keeps_none_at:
            return []
        held = held_by(self._inner, list(self.wrappers.values()))
        for key, pairs in held.items():
            if self._moves.get(key) is None:
                seen = self.behaviour.moves.get(key)
                self._moves[key] = are_weights(pairs) if seen is None else seen
        if all(self._moves[key] is False for key in held):
            self._keeps_none_at = size
        return [pair for key, pairs in held.items() if self._moves[key] for pair in pairs]

    def _size(self) -> int:
        """Returns a number that grows when the optimizer or a wrapper allocates more state."""
        holders = (self._inner, *self.wrappers.values())
        parts = [vars(holder) for holder in holders] + self._inner.param_groups
        parts += [each for holder in holders for each in vars(holder).values()]
        states = (getattr(holder, "state", None) for holder in holders)
        parts += [each for state in states if isinstance(state, dict) for each in state.values()]
        return sum(len(e) if isinstance(e, dict | list | tuple) else e is not None for e in parts)

    @contextmanager
    def moving(self, named: Named) -> Iterator[None]:
        """Adds a `with` block's change of these parameters to the optimizer's own weights."""
        if self._moving:
            yield
            return
        moved = {id(p) for _, p in named} if (kept := self.kept()) else ()
        kept = [(p, held) for p, held in kept if id(p) in moved]
        there = None if self.budget.fits([p for p, _ in kept]) else host.CPU
        before = {id(p): local(p).detach().to(there or held.device, copy=True) for p, held in kept}
        self._moving = True
        try:
            yield
        finally:
            self._moving = False
            for p, held in kept:
                _carry(like(p, held), local(p), before[id(p)])

    # Checks that the optimizer's steps do not undo the rounds.

    def step_begins(self, named: Named) -> None:
        """Samples the weights before a local step."""
        if self._undoing is not None:
            self._undoing.step_begins(named)

    def step_ended(self, named: Named, round: int, members: Membership, settings: Settings) -> None:
        """Counts a local step's weight decay, and checks that the optimizer works with rounds.

        Args:
            named: the tensors that rounds update.
            round: the number of rounds that have been applied to the model.
            members: the worker's group.
            settings: the worker's settings.

        Raises:
            ConfigError: the optimizer's steps undo the rounds.
        """
        if not members.has_peers:
            return
        if evens := isinstance(settings.outer, Evened):
            self.count_decay()
        if members.is_first and not self._has_warned:
            self._has_warned = True
            self._warn_of_behaviour(evens, settings.fragments > 1)
        if self._has_undone(named, round):
            raise ConfigError(
                f"rank {members.together.rank}, round {round}: the step of "
                f"{type(self._inner).__name__} undoes each round, so "
                "every worker trains alone. It keeps weights of its own in a form that thinwire "
                "cannot move. Turn its master weights off, or keep them in its `state`, as "
                "floating-point tensors of the parameters' shapes"
            )

    def _warn_of_behaviour(self, evens: bool, has_fragments: bool) -> None:
        seen, name = self.behaviour, type(self._inner).__name__
        if seen.undoes:
            log_warning(
                "unusual-optimizer",
                "the steps of %s pull the model back to where it was, so they may undo a part "
                "of each round. If the loss stays behind DDP's, use another optimizer", name,
            )  # fmt: skip
        elif seen.doubt and evens:
            log_warning(
                "unusual-optimizer",
                "%s gets the plain mean, since %s: no update is orthogonalized or scaled, and "
                "the loss may fall more slowly than with DDP", name, seen.doubt,
            )  # fmt: skip
        if seen.persists and evens and has_fragments:
            log_warning(
                "unlike-data",
                "the steps of %s stay long once a worker has learned its data, so shuffle the "
                "data across workers. With fragments, non-IID data is neither detected nor "
                "corrected", name,
            )  # fmt: skip

    def _has_undone(self, named: Named, round: int) -> bool:
        """Returns, right after a local step, whether the steps keep undoing the rounds."""
        if self._undoing is None:
            # An optimizer may keep more state for a half-precision model than its miniature does.
            seen = self.behaviour
            may = seen.undoes is not False or (
                not seen.doubt and names_in(self._inner) > seen.names
            )
            self._undoing = Undoing(WATCHED if may else 0, round)
        return self._undoing.step_ended(named, round) >= IN_A_ROW


def _carry(held: Tensor, now: Tensor, before: Tensor) -> None:
    for own, new, old in zip(*map(piecewise.pieces, (held, now, before)), strict=True):
        # With this order of operations, weights that equal the model's stay bit-identical to them.
        apart = own.to(torch.promote_types(own.dtype, torch.float32)) - old.to(own.device)
        own.copy_(apart.nan_to_num_(0.0, 0.0, 0.0).add_(new.to(own.device)))


class Undoing:
    """Counts the consecutive rounds that the next local step has undone, on a sample of elements.

    Args:
        rounds: the number of rounds to watch.
        round: the number of rounds that have been applied to the model so far.
    """

    def __init__(self, rounds: int, round: int) -> None:
        self._left, self._round, self._row = rounds, round, 0
        self._path: list[Tensor] = []

    def step_begins(self, named: Named) -> None:
        """Samples the weights before a local step."""
        if self._left:
            self._path = [*self._path[-2:], _sample([p for _, p in named])]

    def step_ended(self, named: Named, round: int) -> int:
        """Samples the weights after a local step; returns the count of rounds undone in a row."""
        if not (self._left and self._path):
            return self._row
        self._path.append(_sample([p for _, p in named]))
        follows_round, self._round = round != self._round, round
        if follows_round and [len(each) for each in self._path] == [len(self._path[0])] * 4:
            earlier, move, step = host.to_cpu(torch.stack(self._path)).diff(dim=0)
            if move.any():
                undone = float((earlier - step).dot(move) / move.dot(move))
                self._row, self._left = (self._row + 1) * (0.7 < undone < 1.3), self._left - 1
        return self._row


def _sample(params: Sequence[Tensor]) -> Tensor:
    held = [own for p in params[:: -(-len(params) // 32)] if (own := local(p).detach()).numel()]
    return torch.cat(
        [spread(own, 64).float().to(held[0].device) for own in held] or [host.zeros(1)]
    )
