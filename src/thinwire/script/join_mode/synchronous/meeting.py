"""Brings a script into the *group* of machines that train together.

To *meet* is to find the other machines, and to agree on the group and on the step from which it
continues. A machine that is behind then catches up: its script runs through the missed steps
without training.
"""

from __future__ import annotations

from typing import Any

from thinwire.coordination.machine.channel import Channel
from thinwire.script.join_mode.data.loaders import MachineData
from thinwire.script.join_mode.split.step import Step
from thinwire.script.join_mode.synchronous.ranks import Ranks
from thinwire.script.join_mode.synchronous.replica import ScriptReplica, Trained
from thinwire.sync.manager import is_wanted
from thinwire.sync.membership.candidate import CatchUp
from thinwire.sync.state.states import TrainingState, steps_in
from thinwire.sync.stepper.stepper import Stepper


class Meetings:
    """Meets the other machines whenever that is due, and loads the state that they send.

    Args:
        data: the objects that follow the script's data.
        replica: the script's weights and optimizers.
        ranks: the ranks of this machine.
        stepper: the machine's stepper; None except on the first rank.
        channel: the channel to the launcher, which sees other machines arrive.

    Attributes:
        has_trained: whether the script has taken a step that counts.
        has_gradient: whether the script's next gradient belongs to the run's weights.
    """

    def __init__(
        self,
        data: MachineData,
        replica: ScriptReplica,
        ranks: Ranks,
        stepper: Stepper | None,
        channel: Channel,
    ) -> None:
        self.has_trained = False
        self.has_gradient = True
        self._data = data
        self._replica = replica
        self._ranks = ranks
        self._stepper = stepper
        self._channel = channel
        self._met_in: Step | None = None

    def meet(self, trained: Trained, step: Step) -> int:
        """Finds the machines that share a step. Returns by how many steps the script is behind."""
        replica = self._replica
        while not (behind := replica.steps_behind(trained)) and self._met_in is not step:
            replica.restore()
            if not self._is_due():
                break
            if not self._meet_once():
                self._met_in = step
        self._data.step_sampler.follow_backlog(behind)
        return behind

    def _is_due(self) -> bool:
        ranks = self._ranks
        if ranks.must_meet:
            return True
        if ranks.in_group:  # With several ranks, the next exchange tells all of a lost group.
            stepper = self._stepper if ranks.size == 1 else None
            return stepper is not None and stepper.manager.member.group is None
        has_arrivals = is_wanted(self._channel.view()) and not self._channel.is_stopping()
        return has_arrivals and ranks.all_agree(self._data.activity.counts.backward)

    def _meet_once(self) -> bool:
        """Meets the other machines. Returns whether there is a state or steps to catch up on."""
        replica = self._replica
        # Only the step counts go to the other ranks, through JSON. This keeps the tensors.
        entries: dict[str, Any] = {}
        result = self._ranks.call(self._meet_on_first_rank, entries)
        if result is None:
            return False
        steps = steps_in(result[0])
        replica.count_missed(steps)
        state = None
        if result[1]:
            replica.means.clear()
            state = TrainingState(steps_in(result[1]), self._ranks.from_first_rank(entries))
            # A member that returns at the same step has had nearly the same weights.
            self.has_gradient = self.has_trained and steps == replica.steps
        if steps != replica.steps:
            # The machine may have been on standby for being slow, so its steps are timed again.
            replica.estimator.times.forget()
            self._data.whole_steps.end()
        replica.catch_up(CatchUp(steps, state))
        return True

    def _meet_on_first_rank(self, stepper: Stepper, entries: dict[str, Any]) -> Any:
        """Returns the run's step counts and those of a state, which is added to `entries`."""
        stepper.manager.member.keep_steps_whole(self._data.step_sampler.cut.reason)
        catch_up = stepper.meet()
        if catch_up is None:
            return None
        if catch_up.state is None:
            return [catch_up.steps, None]
        entries.update(catch_up.state.entries)
        return [catch_up.steps, catch_up.state.steps]

    def step_is_fast_forwarded(self, was_whole: bool) -> None:
        """Records a step that the script runs through without training."""
        # The next gradient belongs to the run's weights, and after a resume it is the only one.
        self.has_gradient = was_whole

    def step_is_trained(self) -> None:
        """Records a step that counts."""
        self.has_trained = True
        self.has_gradient = True
        self._replica.training_continues()
