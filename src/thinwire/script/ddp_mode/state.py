"""Keeps the state of the rounds in the optimizer's `state_dict`, under a key that torch ignores.

So the script only has to save and load its optimizer, as it does under DDP. The state omits the
anchor (the global model's parameters) if that equals the saved model.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from operator import methodcaller
from typing import Any, cast

import torch
from torch import Tensor, nn

from thinwire.base import flat, piecewise
from thinwire.base.private_apis.torch import is_capturing, is_sharded, versions_of
from thinwire.errors import ConfigError
from thinwire.local_steps.runtime.consistency import checksum_of
from thinwire.local_steps.runtime.state_dict import ORIGIN, marked
from thinwire.local_steps.worker.held import params_of
from thinwire.local_steps.worker.parameters import Part, tensors_of
from thinwire.local_steps.worker.site import Site, local
from thinwire.local_steps.worker.summary import sampled
from thinwire.script.in_step import FIRST_STEP
from thinwire.script.loads import ROUNDS_STATE_KEY
from thinwire.script.rounds import ScriptRounds, StateKeeper, requires_grad_inverted
from thinwire.trainers.epochs import has_common_steps
from thinwire.trainers.patch import replaced

INNER_KEYS = ("inner", "state", "param_groups")
"""The keys of a `LocalSGD`'s state that duplicate the inner optimizer's state."""
EMPTY_INNER_STATE: dict[str, Any] = {"state": {}, "param_groups": []}
"""A placeholder for the inner optimizer's state, which the script saves and loads itself."""
CHECKSUM_KEY = "model_checksum"
"""The key of the checksum that is saved in place of the anchor."""
SHARD_KEY = "saved_by_shard"
"""The key of the saving rank's index in its site. It is left out for a site's first rank."""
PARTIAL_OUTER_STATE = (
    "The file has only one rank's part of the outer step's state, so the other parts are reset. "
    "For an exact resume, save and load the optimizer's state on each rank"
)


class StateInOptimizer(StateKeeper):
    """Saves and resumes one optimizer's rounds, and adopts weights that the script loads."""

    def __init__(self, rounds: ScriptRounds) -> None:
        self._rounds = rounds
        self.counts_skips = rounds.worker.members.fixed
        self.has_closing_rounds = has_common_steps(rounds.worker)
        # The parameters' fingerprint after the last step; None from the next forward pass on.
        self._fingerprint: int | None = 0
        self._checks_at_step = False
        rounds.after_step.append(self._record_fingerprint)

    def trainable(self) -> AbstractContextManager[None]:
        """Temporarily unfreezes the parameters that have a gradient."""
        return trainable_as_saved(self._rounds.inner)

    def keeps_model(self) -> bool:
        """Returns whether the script's chosen weights stay, instead of those of a last round.

        A worker that ends independently of other ranks always sends its last steps.
        """
        worker = self._rounds.worker
        ends_with_other_ranks = worker.members.fixed or worker.site.size > 1
        return ends_with_other_ranks and self._rounds.model_is_chosen

    def step_of_global_model(self) -> int:
        return self._rounds.position - self._rounds.runner.local

    # Weights that the script writes into the model.

    def step_begins(self) -> None:
        """Checks for replaced weights, if the forward pass has deferred that check to the step."""
        if self._checks_at_step:
            self._checks_at_step = False
            self._adopt_replaced_weights()

    def step_ends(self) -> None:
        """Cancels a check that a forward pass inside the step has deferred."""
        self._checks_at_step = False

    def _record_fingerprint(self) -> None:
        self._fingerprint = self._current_fingerprint()

    def _current_fingerprint(self) -> int:
        """Returns a number that changes when a parameter is written in place or reallocated."""
        params = [p for _, p in self._rounds.worker.named]
        shards = [p if type(p) is nn.Parameter else local(p) for p in params]
        return sum(versions_of(params)) + sum(map(methodcaller("data_ptr"), shards))

    def forward_begins(self) -> None:
        """Checks for replaced weights before a training forward pass, if a write is likely."""
        rounds = self._rounds
        fingerprint = self._fingerprint
        self._fingerprint = None
        if fingerprint is None:
            return  # Before a second pass, an optimizer such as SAM moves the weights itself.
        was_written = fingerprint != self._current_fingerprint()
        may_be_replaced = was_written or rounds.evaluation.has_scored(rounds)
        if may_be_replaced and not is_capturing():
            self._adopt_replaced_weights()
        else:
            # A write through `.data` leaves the fingerprint unchanged. On a GPU each check would
            # synchronize the device, so there the next round finds the write; see worker/writes/.
            self._checks_at_step = rounds.worker.named[0][1].device.type == "cpu"

    def _adopt_replaced_weights(self) -> None:
        """Continues training from weights that the script has written between two rounds.

        Otherwise the change would count as this rank's local update, and be compressed.
        """
        rounds = self._rounds
        worker = rounds.worker
        shares_one_model = worker.members.fixed and worker.settings.in_step
        if not shares_one_model or rounds.resumer.loaded is not None:
            return
        if rounds.runner.applies_in_site:
            # One rank must not drop a round that its site applies together. The next round picks
            # up the write.
            return
        if rounds.global_model_state.model.continues_from_other_weights():
            rounds.runner.drop_local_steps()
            worker.note_replaced()

    # Checkpoints.

    def with_state(self, state: dict[str, Any]) -> dict[str, Any]:
        """Returns the optimizer's state plus the rounds' state. Like torch, it copies nothing."""
        rounds = self._rounds
        rounds.global_model_state.reads.state_is_read()
        with self._without_inner():
            rounds_state = {
                **rounds.saver.state_dict(copies=False),
                **rounds.global_model_state.loads.learned(copies=False),
            }
        rounds_state = {
            name: value for name, value in rounds_state.items() if name not in INNER_KEYS
        }
        is_float32 = all(p.dtype == torch.float32 for _, p in rounds.worker.named)
        model_equals_anchor = (
            is_float32 and "written" not in rounds_state and rounds.worker.settings.in_step
        )
        if model_equals_anchor:
            rounds_state[CHECKSUM_KEY] = self._checksum(
                self._full_anchor(rounds_state.pop("anchor"))
            )
        if rounds.worker.site.rank:
            rounds_state[SHARD_KEY] = rounds.worker.site.rank
        return {
            **marked(state, rounds.runner.begun, rounds.runner.local),
            ROUNDS_STATE_KEY: rounds_state,
        }

    @contextmanager
    def _without_inner(self) -> Iterator[None]:
        """Keeps the rounds from saving and loading the optimizer, which the script does itself."""
        no_save = replaced(self._rounds.inner, "state_dict", lambda: EMPTY_INNER_STATE)
        with no_save, replaced(self._rounds.inner, "load_state_dict", lambda _: None):
            yield

    def _full_anchor(self, anchor: Tensor) -> Tensor:
        """Returns the anchor with the other site ranks' shards, so that any rank can check it."""
        worker = self._rounds.worker
        if not worker.site.formed:
            return anchor
        copies = [cast(Tensor, worker.copies.of(p)) for _, p in worker.named]
        return flat.read(copies, device=worker.device)

    def _checksum(self, anchor: Tensor) -> int:
        return checksum_of([sampled(anchor)], self._rounds.worker.device)

    def resume(self, saved: dict[str, Any]) -> None:
        """Resumes from the state that the script has loaded into the optimizer.

        If that state does not fit, only the inner optimizer's part is kept, and the log says why.
        """
        # Overwrite the last posted wait, which may name a round that will now run again.
        self._rounds.runner.announce_wait(FIRST_STEP)
        state = {key: value for key, value in saved.items() if key not in (CHECKSUM_KEY, SHARD_KEY)}
        try:
            state["anchor"] = self._saved_anchor(saved)
            state["inner"] = EMPTY_INNER_STATE
            # If another rank of the site saved this state, the rounds take only what a plain
            # optimizer would load.
            plain: dict[str, Any] = {"state": {}, "param_groups": [{}]}
            state |= marked(plain, state.get("round", 0), state.get("local", 0))
            with self._without_inner():
                self._rounds.load_state_dict(state)
            if saved.get("outer") and getattr(self._rounds.resumer.loaded, "kind", "") == "inner":
                self._rounds.resumer.explain_loss(PARTIAL_OUTER_STATE, saved.get(ORIGIN, ""))
        except ConfigError as error:
            reason = f"The rest of the checkpoint was not used: {error}"
            self._rounds.resumer.explain_loss(reason, saved.get(ORIGIN, ""))

    def _saved_anchor(self, saved: dict[str, Any]) -> Tensor:
        """Returns a saved state's anchor, or rebuilds it from the model if it was omitted.

        Raises:
            ConfigError: the model holds different weights. As under DDP, these take precedence.
        """
        worker = self._rounds.worker
        anchor = saved.get("anchor")
        if anchor is not None and not worker.settings.in_step:
            # Each rank has its own model, but DDP's constructor has overwritten it with rank 0's.
            return cast(Tensor, anchor)
        tensors = dict(tensors_of(worker.given))
        names = saved.get("layout", worker.spans.names)
        full_params = [local(tensors[name]) for name in names if name in tensors]
        # The rank that saved the state may have been in a site of any size.
        if any(map(is_sharded, tensors.values())):
            site_size = 1
        else:
            site_size = saved.get("settings", {}).get("shards", 1)
        site = Site(saved.get(SHARD_KEY, 0) % site_size, site_size)
        shards = [site.piece(p) for p in full_params]
        if anchor is None:
            anchor = flat.read(full_params, device=worker.device)
            matches = self._checksum(anchor) == saved.get(CHECKSUM_KEY)
            if site_size != 1:
                anchor = flat.read(shards, device=worker.device)
        else:
            expected = saved["written"]["start"] if "written" in saved else anchor
            has_same_size = len(expected) == sum(p.numel() for p in shards)
            matches = has_same_size and all(
                map(piecewise.equal, flat.pieces(expected.to(worker.device), shards), shards)
            )
        if not matches:
            raise ConfigError("the model holds other weights than those that were saved with it")
        return anchor


def trainable_as_saved(
    optimizer: torch.optim.Optimizer, part: Part | None = None, saved: dict[str, Any] | None = None
) -> AbstractContextManager[None]:
    """Temporarily makes exactly those parameters trainable with which a saved run began.

    Without a saved run it unfreezes the parameters that have a gradient, because GAN scripts
    freeze a model before they step it.
    """
    saved_tensors = (saved or {}).get("tensors", ())
    names = {name for name, _, _, kind, *_ in saved_tensors if kind == "parameter"}
    if part is not None and names:
        params_by_name = dict(part.named_parameters())
        if names <= params_by_name.keys():
            return requires_grad_inverted(
                [p for name, p in params_by_name.items() if p.requires_grad != (name in names)]
            )
    return requires_grad_inverted(
        [p for p in params_of(optimizer) if p.grad is not None and not p.requires_grad]
    )
