"""Detects that a script has replaced its weights, or has begun to train more tensors.

Both restart the *rounds*, in which the machines exchange their updates after some local steps.
"""

from __future__ import annotations

from math import inf

import torch

from thinwire.base.private_apis.torch import default_store, is_capturing
from thinwire.coordination.state.phases import Phase
from thinwire.local_steps.join_protocol.state.run_state import MostAdvanced
from thinwire.local_steps.worker.held import training_in
from thinwire.local_steps.worker.site import local
from thinwire.script.ending import all_agree
from thinwire.script.rounds import ScriptRounds

MIN_STEPS_BETWEEN_REPLACEMENTS = 64
"""If a script replaces its weights again within this many steps, that is part of its training."""
LOCAL_RANKS_TIMEOUT = 30.0
"""Seconds for which a rank whose weights were replaced waits for the others of its machine."""


class ModelChanges:
    """Watches one optimizer's tensors, from the start of its rounds until they end.

    It keeps no reference to the rounds, so that it can be stored under a weak key.

    Args:
        rounds: the optimizer's rounds, which have just begun.
        phase: the phase of the run that these rounds belong to.
        replaced_at: the step before which the script last replaced the weights; -inf if never.

    Attributes:
        replaced_at: see above.
    """

    def __init__(self, rounds: ScriptRounds, phase: Phase, replaced_at: float) -> None:
        self._phase = phase
        self._initial_steps = rounds.script_steps
        self._trained_ids = set(map(id, training_in(rounds.inner)))
        self.replaced_at = replaced_at

    def began_to_train(self, rounds: ScriptRounds) -> bool:
        """Returns whether the optimizer has begun to train a new tensor since the last call."""
        known_count = len(self._trained_ids)
        self._trained_ids.update(map(id, training_in(rounds.inner)))
        return len(self._trained_ids) > known_count

    def were_replaced(self, rounds: ScriptRounds, most_advanced: MostAdvanced | None) -> bool:
        """Returns whether the script has replaced the weights on all ranks of this machine.

        As compressed updates, such weights would take dozens of rounds to reach the other machines.
        """
        step = rounds.script_steps
        model = rounds.global_model_state.model
        worker = rounds.worker
        if step <= self._initial_steps + 1 and not model.was_loaded:
            # The script may write after every step, for example to clip. Only later steps show it.
            return False
        # A write through `.data` does not bump the version counter, so only comparing values would
        # show it. But on a GPU each comparison synchronizes.
        is_suspected = model.versions_at_step != model.versions() or rounds.evaluation.has_scored(
            rounds
        )
        is_on_cpu = worker.named[0][1].device.type == "cpu"
        may_be_written = is_on_cpu and not rounds.global_model_state.is_untouched()
        if not (is_suspected or may_be_written) or is_capturing():
            return False
        rounds.evaluation.put_back()
        if not model.continues_from_other_weights() or _holds_global_model(rounds):
            return False
        # The weights were replaced. That counts only if it is rare, and all ranks have done it.
        previous = self.replaced_at
        self.replaced_at = max(previous, step)
        if step - previous < MIN_STEPS_BETWEEN_REPLACEMENTS:
            return False
        key = f"thinwire/replaced/{self._phase.optimizer}/{step}"
        size = worker.site.size
        if size > 1 and not all_agree(default_store(), key, size, True, LOCAL_RANKS_TIMEOUT):
            self.replaced_at = inf  # So that this rank waits for the others only once.
            return False
        if step <= self._phase.step or (most_advanced and step < most_advanced.step):
            rounds.revert_to_global_model()  # The run has passed this point of the script.
            return False
        return True


def _holds_global_model(rounds: ScriptRounds) -> bool:
    reads = rounds.global_model_state.reads
    pairs = ((reads.of(p), p.detach()) for _, p in rounds.worker.named)
    return all(shared is None or torch.equal(local(shared), local(p)) for shared, p in pairs)
