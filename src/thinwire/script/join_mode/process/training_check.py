"""Checks that this process runs the same training as the run, before its first step counts.

A machine with another script, model or dataset would spoil the other machines' training. So
optimizers/registry.py calls a `TrainingCheck` for each optimizer, which raises an error on such a
machine. recipe.py defines what is compared.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NoReturn

from torch import nn
from torch.optim import Optimizer

from thinwire.base.command import started_machines
from thinwire.base.system import REAL
from thinwire.coordination.machine.channel import NEW_EXPERIMENT, Channel
from thinwire.coordination.machine.inputs import needed_files
from thinwire.coordination.state.phases import has_rounds
from thinwire.errors import ConfigError
from thinwire.local_steps.worker.held import params_of
from thinwire.script.checks.bases import bases_beside
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.process.first_result import FirstLoss, FirstResult, are_equal
from thinwire.script.join_mode.process.host_inputs import HostInputs
from thinwire.script.join_mode.process.machine import own_identity
from thinwire.script.join_mode.process.optimizer_starts import read_starts
from thinwire.script.join_mode.process.recipe import (
    TrainingRecipe,
    await_first_recipe,
    check_recipe,
    read_recipe,
)
from thinwire.script.join_mode.process.store import own_training, training_driver
from thinwire.sync.state.states import stored_states

RESTART_TIMEOUT = 60.0
"""How many seconds to wait for the launcher to end this process."""
OTHER_WEIGHTS = "the script has loaded weights without its optimizer's state"
UNKNOWN_STEP = (
    f"this machine cannot continue the run, since {OTHER_WEIGHTS}, and so its step is unknown. "
    "Start it without that checkpoint, or let the script save and load optimizer.state_dict(), too"
)


class TrainingCheck:
    """Compares each optimizer's training with the run's. It runs on a machine's first rank."""

    def __init__(self, data: MachineData, channel: Channel) -> None:
        self._first_loss = FirstLoss()
        self._data = data
        self._channel = channel
        # The text files that are compared; None before the process's first optimizer.
        self._files: Mapping[str, str] | None = None

    def record_first_loss(self, loss: FirstLoss) -> None:
        """Records the loss of this process's first backward pass."""
        self._first_loss = loss

    def check(
        self, optimizer: Optimizer, number: int, steps: int, models: Sequence[nn.Module]
    ) -> None:
        """Runs at an optimizer's first step.

        Args:
            optimizer: the optimizer, which has its gradients.
            number: the optimizer's number in the script.
            steps: the steps that it has taken before this process.
            models: the modules that it trains.

        Raises:
            ConfigError: the run trains something else.
        """
        identity = own_identity()
        drive = training_driver().drive
        recipe = TrainingRecipe.of(self._data, optimizer, resumes=steps > 0)
        # The machines start together, so the lowest one provides the recipe to compare with.
        if not identity.is_elastic:
            drive(await_first_recipe(identity.machine, number, self._channel))
        if self._files is not None:
            recipe = recipe.with_files(self._files)
        else:
            is_whole = self._data.division.splits_steps and self._data.policy.begins_whole
            batch_digest = self._data.samples.first_digest if is_whole else 0  # 0: not comparable.
            result = FirstResult.of(optimizer, models, steps, batch_digest, self._first_loss)
            # Later, a separate module may be a moving average, which differs on a late machine.
            if not (steps or number or self._data.policy.takes_local_steps):
                result = result._replace(bases=bases_beside(optimizer, models, resumes=False))
            recipe = recipe._replace(first_results=(result,))
            if started_machines() is not None and not (steps or number):
                batch = self._data.samples.first_summary if is_whole else []
                recipe = recipe._replace(inputs=HostInputs.of(batch))
            elif started_machines() is not None:
                recipe = recipe._replace(inputs=HostInputs(needed=needed_files()))
            earlier = drive(read_recipe(number, identity.machine))
            earlier = earlier and earlier.without_split()
            if not steps and self._data.division.splits_steps:
                self._check_same_beginning(_why_other_beginning(recipe, earlier, number), optimizer)
            if steps or number:  # The script has resumed.
                recipe = recipe.resuming(earlier)
        self._files = recipe.program.files
        drive(check_recipe(recipe, identity, number, self._channel.view().peers))

    def _check_same_beginning(self, reason: str, optimizer: Optimizer) -> None:
        """Keeps a script from skipping the run's steps, if `reason` says that it begins anew.

        A script at step 0 would normally run through the run's steps without training. Instead the
        listener, if no other machine trains, restarts its command as a new run (an *experiment*).
        """
        if not reason:
            return
        identity = own_identity()
        drive = training_driver().drive
        is_trained = any(peer.state == "training" for peer in self._channel.view().peers.values())
        tensors = len(params_of(optimizer))
        if not (is_trained or drive(stored_states()) or drive(has_rounds(0, tensors))):
            return
        if identity.listens and not (is_trained or identity.is_numbered or own_training().number):
            self._begin_new_experiment(reason)
        if reason == OTHER_WEIGHTS:
            raise ConfigError(UNKNOWN_STEP)

    def _begin_new_experiment(self, reason: str) -> NoReturn:
        # The script could catch an error, and save a checkpoint that its next start would load.
        self._channel.mark(NEW_EXPERIMENT, reason)
        REAL.sleep(RESTART_TIMEOUT)
        raise ConfigError(f"{reason}, so it cannot continue the run. For a new one, pass --fresh")


def _why_other_beginning(
    recipe: TrainingRecipe, earlier: TrainingRecipe | None, number: int
) -> str:
    """Returns why an optimizer's step 0 is not what it was in the machine's earlier start."""
    if number:  # The script has skipped the earlier optimizers, so it has loaded a checkpoint.
        start = training_driver().drive(read_starts()).get(number)
        is_equal = start is None or are_equal(start.weights, recipe.first_results[0].weights)
        return "" if is_equal else OTHER_WEIGHTS
    if earlier is None:
        return ""
    if recipe.has_loaded_weights(earlier):
        return OTHER_WEIGHTS
    difference = recipe.difference(earlier)
    return difference and f"the script differs from its earlier start ({difference})"
