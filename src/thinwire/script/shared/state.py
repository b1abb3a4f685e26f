"""Keeps the state of the rounds in the optimizer's `state_dict`, under a key that torch ignores.

The script saves and loads only its optimizer. The state lacks the anchor where that equals the
saved model.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, cast

import torch
from torch import Tensor

from thinwire.base import flat, piecewise
from thinwire.errors import ConfigError
from thinwire.internals.torch import is_capturing, version_of
from thinwire.replica.held import params_of
from thinwire.replica.parameters import Part, tensors_of
from thinwire.replica.site import Site, is_sharded, local
from thinwire.replica.summary import sampled
from thinwire.runtime.consistency import checksum_of
from thinwire.runtime.state_dict import ORIGIN, marked
from thinwire.script.in_step import FIRST_STEP
from thinwire.script.loads import KEY
from thinwire.script.rounds import ScriptRounds, StateKeeper, switched
from thinwire.trainers.patch import replaced

OF_INNER = ("inner", "state", "param_groups")
"""The keys of a `LocalSGD`'s state that repeat the inner optimizer's."""
EMPTY: dict[str, Any] = {"state": {}, "param_groups": []}
"""Stands in for the inner optimizer's state, which the script saves and loads itself."""
MODEL = "model_checksum"
"""The key that takes the anchor's place."""
SHARD = "saved_by_shard"
"""The key of the saving rank's number in its site; a state without it is of a site's first rank."""
OUTER_IN_PARTS = (
    "The file has only one rank's part of the outer step's state, so the rest of that starts anew. "
    "For an exact resume, save and load the optimizer's state on each rank"
)


class StateInOptimizer(StateKeeper):
    """Saves and resumes one optimizer's rounds, and trains on from weights that a script loads."""

    def __init__(self, rounds: ScriptRounds) -> None:
        self._rounds, self.counts_skips = rounds, rounds.worker.members.fixed
        # Of the parameters after the last step; None from the next forward pass on.
        self._stamp: int | None = 0
        self._looks_at_step = False
        rounds.after_step.append(self._note_stamp)

    def trainable(self) -> AbstractContextManager[None]:
        """Unfreezes the parameters that have a gradient."""
        return trainable_as_saved(self._rounds.inner)

    def keeps_model(self) -> bool:
        """Returns False for a worker that ends at its own time: it always sends its last steps."""
        worker = self._rounds.worker
        return (worker.members.fixed or worker.site.size > 1) and self._rounds.model_is_chosen

    # Weights that the script puts in.

    def step_begins(self) -> None:
        """Looks for other weights, if the forward pass has left that to the step."""
        looks, self._looks_at_step = self._looks_at_step, False
        if looks:
            self._continue_from_other_weights()

    def step_ends(self) -> None:
        """Forgets what a forward pass inside the step has asked for."""
        self._looks_at_step = False

    def _note_stamp(self) -> None:
        self._stamp = self._stamp_now()

    def _stamp_now(self) -> int:
        return sum(version_of(p) + local(p).data_ptr() for _, p in self._rounds.worker.named)

    def forward_begins(self) -> None:
        """Looks for other weights before a training forward pass, if there is a sign of some."""
        stamp, self._stamp = self._stamp, None
        if stamp is None:
            return  # Before a second pass, an optimizer such as SAM moves the weights itself.
        likely = stamp != self._stamp_now() or self._rounds.evaluation.has_scored(self._rounds)
        if likely and not is_capturing():
            self._continue_from_other_weights()
        else:
            # A write through `.data` leaves no sign. On a device each look is a wait, so there the
            # next round finds it; see replica/writes/.
            self._looks_at_step = self._rounds.worker.named[0][1].device.type == "cpu"

    def _continue_from_other_weights(self) -> None:
        """Lets training continue from weights that the script has put in between two rounds.

        They would else count as what this rank has learned, and be compressed.
        """
        worker = self._rounds.worker
        shared = (
            worker.members.fixed and worker.settings.in_step and self._rounds.resumer.loaded is None
        )
        # One rank must not drop what its site applies together. The next round takes the write.
        shared = shared and not self._rounds.runner.applies_in_site
        if shared and self._rounds.agreed_state.model.trains_on_from_others():
            self._rounds.runner.drop_local_steps()
            worker.note_replaced()

    # Checkpoints.

    def with_state(self, state: dict[str, Any]) -> dict[str, Any]:
        """Returns the optimizer's state with that of the rounds; like torch, it copies nothing."""
        self._rounds.agreed_state.reads.state_is_read()
        with self._without_inner():
            own = {
                **self._rounds.saver.state_dict(copies=False),
                **self._rounds.agreed_state.loads.learned(copies=False),
            }
        own = {name: value for name, value in own.items() if name not in OF_INNER}
        exact = all(p.dtype == torch.float32 for _, p in self._rounds.worker.named)
        if exact and "written" not in own and self._rounds.worker.settings.in_step:
            own[MODEL] = self._checksum(self._whole(own.pop("anchor")))
        if self._rounds.worker.site.rank:
            own[SHARD] = self._rounds.worker.site.rank
        return {**marked(state, self._rounds.runner.begun, self._rounds.runner.local), KEY: own}

    @contextmanager
    def _without_inner(self) -> Iterator[None]:
        """Keeps the rounds from saving and loading the optimizer, which the script does itself."""
        saves = replaced(self._rounds.inner, "state_dict", lambda: EMPTY)
        with saves, replaced(self._rounds.inner, "load_state_dict", lambda _: None):
            yield

    def _whole(self, anchor: Tensor) -> Tensor:
        """Returns the anchor with the rows of the site's other ranks, which all ranks can check."""
        worker = self._rounds.worker
        if not worker.site.formed:
            return anchor
        copies = [cast(Tensor, worker.copies.of(p)) for _, p in worker.named]
        return flat.read(copies, device=worker.device)

    def _checksum(self, anchor: Tensor) -> int:
        return checksum_of([sampled(anchor)], self._rounds.worker.device)

    def resume(self, saved: dict[str, Any]) -> None:
        """Resumes from the state that the script has loaded into the optimizer.

        If it does not fit, the optimizer's own part stays, and the log says why.
        """
        # What was posted before may name a round that is now to come again.
        self._rounds.runner.announce_wait(FIRST_STEP)
        state = {name: value for name, value in saved.items() if name not in (MODEL, SHARD)}
        try:
            state["anchor"] = self._anchor_of(saved)
            state["inner"] = EMPTY
            # Of another rank of a site, the rounds take only what a plain optimizer would load.
            plain: dict[str, Any] = {"state": {}, "param_groups": [{}]}
            state |= marked(plain, state.get("round", 0), state.get("local", 0))
            with self._without_inner():
                self._rounds.load_state_dict(state)
            if saved.get("outer") and getattr(self._rounds.resumer.loaded, "kind", "") == "inner":
                self._rounds.resumer.explain_loss(OUTER_IN_PARTS, saved.get(ORIGIN, ""))
        except ConfigError as error:
            why = f"The rest of the checkpoint was not used: {error}"
            self._rounds.resumer.explain_loss(why, saved.get(ORIGIN, ""))

    def _anchor_of(self, saved: dict[str, Any]) -> Tensor:
        """Returns a saved state's anchor.

        Raises:
            ConfigError: the model holds other weights. As under DDP, these count.
        """
        worker, anchor = self._rounds.worker, saved.get("anchor")
        if anchor is not None and not worker.settings.in_step:
            # Each rank has a model of its own, and at the DDP line all have received rank 0's.
            return cast(Tensor, anchor)
        known = dict(tensors_of(worker.given))
        whole = [local(known[n]) for n in saved.get("layout", worker.spans.names) if n in known]
        # The rank that saved it may have had a site, of any size.
        size = (
            1
            if any(map(is_sharded, known.values()))
            else saved.get("settings", {}).get("shards", 1)
        )
        site = Site(saved.get(SHARD, 0) % size, size)
        params = [site.piece(p) for p in whole]
        if anchor is None:
            anchor = flat.read(whole, device=worker.device)
            same = self._checksum(anchor) == saved.get(MODEL)
            anchor = anchor if size == 1 else flat.read(params, device=worker.device)
        else:
            held = saved["written"]["start"] if "written" in saved else anchor
            same = len(held) == sum(p.numel() for p in params) and all(
                map(piecewise.equal, flat.pieces(held.to(worker.device), params), params)
            )
        if not same:
            raise ConfigError("the model holds other weights than those that were saved with it")
        return anchor


def trainable_as_saved(
    optimizer: torch.optim.Optimizer, part: Part | None = None, saved: dict[str, Any] | None = None
) -> AbstractContextManager[None]:
    """Lets those parameters train with which a saved run began, whatever is frozen right now.

    Without a saved run it unfreezes those with a gradient: scripts for GANs freeze before a step.
    """
    names = {n for n, _, _, kind, *_ in (saved or {}).get("tensors", ()) if kind == "parameter"}
    if part is not None and names and names <= (named := dict(part.named_parameters())).keys():
        return switched([p for name, p in named.items() if p.requires_grad != (name in names)])
    return switched([p for p in params_of(optimizer) if p.grad is not None and not p.requires_grad])
