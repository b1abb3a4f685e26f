"""Preserves a worker's local steps across checkpoints; see agreed_model.py.

The local steps are saved in the worker's own state (`LocalSGD.state_dict`). A trainer loads one
model and one optimizer for all ranks, before or after that state. `Loads` then restores this
worker's own values.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.base import flat
from thinwire.base.flat import unwrapped_name
from thinwire.base.private_apis.torch import (
    own_buffers,
    own_parameters,
)
from thinwire.local_steps.runtime.agreed_block import Block
from thinwire.local_steps.runtime.agreed_reads import Reads
from thinwire.local_steps.runtime.resume import MARK
from thinwire.local_steps.runtime.runner import RoundRunner
from thinwire.local_steps.worker.site import Named, local
from thinwire.local_steps.worker.writes import SinceStep

LEARNED = "learned"
"""The key in a worker's state that holds its model's local progress since the last round."""
LOST_STEPS = (
    "the program has changed the weights in place, and then loaded what state_dict() had returned. "
    "Between two rounds that is the global model, so this rank's steps since the last round are "
    "lost. To keep them, back up and restore model.parameters() themselves"
)


@dataclass
class Own:
    """This worker's own tensors and optimizer state, while a checkpoint for all ranks is loaded.

    They are kept until the worker's next local step.

    Args:
        inner: the inner optimizer's state, if it was loaded from a checkpoint.
        held: the worker's own value of each tensor, by `id(tensor)`.
        went_back: whether the script appears to have loaded an earlier model of this run as its
            final model, rather than to resume or to undo a swap.
    """

    inner: dict[str, Any] | None = None
    held: dict[int, Tensor] = field(default_factory=dict)
    went_back: bool = False


class Loads:
    """Saves a worker's local progress since the last round, and restores it after a load."""

    def __init__(self, runner: RoundRunner, model: SinceStep, block: Block, reads: Reads) -> None:
        self._runner, self._worker = runner, runner.worker
        self._model, self._block, self._reads = model, block, reads
        self._own: Own | None = None
        self._own_is_lost = False

    def stepped(self) -> None:
        """Records a step or a round: weights that are loaded later are the script's own choice."""
        self._own, self._own_is_lost = None, False

    def learned(self, copies: bool = True) -> dict[str, Any]:
        """Returns the worker's tensors that differ from the global model, for its own state.

        Args:
            copies: False returns the model's own tensors, which its next step overwrites.
        """
        worker = self._worker
        if not worker.members.resumes_together:
            # Workers that do not wait for this one will have continued by the time it returns.
            return {}
        if not worker.has_others and not worker.ahead:
            # A single worker saves only local steps, which agreed_model() hides, and it has none.
            return {}
        tensors = self._block.aside.own if self._block.aside else self._model.tensors()
        held, shared = tensors[: len(worker.named)], tensors[len(worker.named) :]
        if worker.settings.shares_all_buffers:
            shared = list(map(worker.site.piece, worker.shared.whole, shared))
        parts = {
            "parameters": held if worker.ahead or not worker.settings.in_step else [],
            "shared": shared,
            "buffers": [b for _, b in self._own_buffers()],
        }
        names = {"buffer_names": [name for name, _ in self._own_buffers()]}
        kept = (
            worker.placement.budget.copier(parts, vars(worker.state), worker.inner.state)
            if copies
            else Tensor.detach
        )
        taken = {part: [kept(t.detach()) for t in each] for part, each in parts.items()}
        if not copies:
            self._block.keep_own_in([*taken["parameters"], *taken["shared"]])
        return {LEARNED: {**taken, **names}}

    def restore(self, state: dict[str, Any], own: bool = True) -> None:
        """Restores the local progress that this worker had when it saved `state`.

        Args:
            state: a `state_dict` that the runner has loaded.
            own: False if another rank has saved the state.
        """
        self._block.aside = None
        self._own = Own(state["inner"], went_back=self._model.versions_at_step is not None)
        # Until the ranks compare their loaded states, the other ranks' rows come from the model.
        self._worker.copies.keep(self._worker.moved)
        self._restore_learned(state.get(LEARNED) if own else None)
        self._model.writes.note(self._worker.named)

    def _restore_learned(self, learned: dict[str, Any] | None) -> None:
        assert self._own is not None
        if learned is None:
            return
        worker, named = (
            self._worker,
            () if self._model.module is None else self._model.module.named_buffers(),
        )
        # A state that was saved with buffers="local" has the statistics among these.
        buffers = {unwrapped_name(name): buffer for name, buffer in named}
        saved = dict(zip(learned["buffer_names"], learned["buffers"], strict=True))
        pairs = [
            *zip([p for _, p in worker.named], learned["parameters"], strict=False),
            *zip(worker.shared.tensors, learned["shared"], strict=False),
            *((buffers[name], value) for name, value in saved.items() if name in buffers),
        ]
        self._own.held = {id(tensor): value for tensor, value in pairs}
        self._put_back([tensor for tensor, _ in pairs])
        if learned["parameters"]:
            # The model is as the last step left it, so the next change is a write by the script.
            worker.writes.edits.ignores_next = False

    def ends_written(self) -> bool:
        """Returns whether training ends with weights that the script has put into the model.

        If the script has loaded a checkpoint of this run, the model also holds this worker's local
        steps from that time, so that training can continue. This method removes them again, which
        leaves the checkpoint's global model.
        """
        worker, own = self._worker, self._own
        together = worker.members.resumes_together
        if own is None or not own.went_back or not together or self._model.written():
            return self._model.program_wrote
        if not worker.settings.in_step:
            return self._model.program_wrote
        self._runner.finish_begun()
        worker.write_agreed()
        return True

    def model_is_loaded(self, module: nn.Module) -> None:
        """Backs up a module's tensors before a state dict is loaded into it between two rounds.

        Scripts load averaged weights to evaluate them, and then reload an earlier `state_dict`. If
        they have not read one since the last step, they are returning to an earlier model for good.
        """
        self._model.was_loaded = True
        if self._block.aside is not None:
            return
        backed_up = (
            self._model.read
            and self._worker.ahead
            and self._reads.in_states
            and not self._own_is_lost
        )
        if self._own is None and backed_up:
            self._own_is_lost = bool(self._model.since_read.found(self._worker.named))
            self._own = None if self._own_is_lost else Own(went_back=True)
        if self._own is not None and self._own.inner is None:
            moved = {*self._model.layout, *map(id, self._worker.shared.whole)}
            kept = self._worker.placement.budget.copier(self._worker.named)
            for p in (*own_parameters(module).values(), *own_buffers(module).values()):
                if p is not None and id(p) in moved and id(p) not in self._own.held:
                    self._own.held[id(p)] = kept(local(p).detach())

    def model_loaded(self, module: nn.Module) -> None:
        """Restores this worker's own tensors, if the global ones were loaded over them."""
        own = [p for p in own_parameters(module).values() if p is not None]
        moved = [p for p in own if id(p) in self._model.layout] if self._own_is_lost else []
        if moved and self._block.aside is None and self._are_agreed(moved):
            self._model.warn("weights-written", LOST_STEPS, of_all=False)
        if self._own is None or (self._own.inner is None and self._block.aside is not None):
            return
        buffers = [b for b in own_buffers(module).values() if b is not None]
        if self._own.inner is not None and not self._worker.members.resumes_together:
            self._put_back_agreed([*own, *buffers])
        elif self._own.inner is not None and self._worker.site.size > 1:
            self._keep_other_rows([*own, *buffers])
        if not self._own.held:
            return
        # Gossip workers share no model, so a checkpoint for all ranks does not hold their models.
        resumed = self._own.inner is not None
        shared = not resumed or self._worker.is_synchronous
        if shared and not self._are_agreed(own if resumed else [*own, *buffers]):
            # These are other weights, from which the script wants to continue.
            self._own.went_back = False
            return
        self._put_back([*own, *buffers])

    def _keep_other_rows(self, tensors: Sequence[Tensor]) -> None:
        """Fills in the rows that this rank's loaded state lacks from the newly loaded model."""
        worker = self._worker
        for tensor in tensors:
            if (whole := worker.copies.of(tensor)) is None:
                continue
            worker.copies.keep([tensor])
            if (entries := self._model.layout.get(id(tensor))) is not None:
                rows = worker.site.piece(tensor, whole)
                rows.copy_(worker.agreed[entries].view(rows.shape))

    def _are_agreed(self, tensors: Iterable[Tensor]) -> bool:
        """Returns whether these tensors hold the global values, ignoring unshared tensors."""
        pairs = ((self._reads.of(tensor), tensor) for tensor in tensors)
        return all(a is None or local(a).equal(local(t).detach().to(a.device)) for a, t in pairs)

    def inner_loaded(self, inner: torch.optim.Optimizer) -> None:
        """Restores this worker's optimizer state, if another rank's was loaded over it."""
        own, self._own = self._own, None
        if own is None or own.inner is None:
            self._own = own
        elif same_moment(inner.state_dict(), own.inner):
            inner.load_state_dict(copy.deepcopy(own.inner))
            self._own = own

    def _put_back_agreed(self, tensors: Iterable[Tensor]) -> None:
        """Replaces a checkpoint's weights with the global model, since the group has trained on."""
        with torch.no_grad():
            for tensor in tensors:
                if (agreed := self._reads.of(tensor)) is not None:
                    local(tensor).copy_(local(agreed))
        self._worker.tracked.written()

    def _put_back(self, tensors: Iterable[Tensor]) -> None:
        assert self._own is not None
        with torch.no_grad():
            for tensor in tensors:
                if (own := self._own.held.get(id(tensor))) is not None:
                    held = local(tensor)
                    flat.once_each(held).copy_(flat.once_each(own, like=held))
        self._worker.tracked.written()

    def _own_buffers(self) -> Named:
        """Returns the buffers that rounds do not share, by their names without wrappers."""
        if self._model.module is None:
            return []
        shared = {id(b) for b in self._worker.shared.tensors}
        named = self._model.module.named_buffers()
        return [(unwrapped_name(name), b) for name, b in named if id(b) not in shared]


def same_moment(one: dict[str, Any], other: dict[str, Any]) -> bool:
    """Returns whether two optimizer states are from the same step of a run, on any ranks.

    Their settings and counters are then equal, while their state tensors differ between ranks.

    Example:
        >>> groups = {"param_groups": [{"lr": 0.1, "params": [0]}]}
        >>> third = {"state": {0: {"step": torch.tensor(3.0), "exp_avg": torch.ones(2)}}, **groups}
        >>> fourth = {"state": {0: {"step": torch.tensor(4.0), "exp_avg": torch.ones(2)}}, **groups}
        >>> same_moment(third, third), same_moment(third, fourth)
        (True, False)
    """
    return bool(_counters(one) == _counters(other))


def _counters(state: dict[str, Any]) -> Any:
    left_out = "params", MARK
    groups = [
        {n: _plain(v) for n, v in g.items() if n not in left_out} for g in state["param_groups"]
    ]
    held = [
        {n: _plain(v) for n, v in own.items() if not isinstance(v, Tensor) or v.dim() == 0}
        for own in state["state"].values()
        if isinstance(own, dict)
    ]
    return groups, held


def _plain(value: Any) -> Any:
    if isinstance(value, Tensor):
        return value.tolist()
    return list(value) if isinstance(value, tuple) else value
