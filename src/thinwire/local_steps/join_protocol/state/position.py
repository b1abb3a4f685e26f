"""Aligns a machine's rounds with the steps at which the other machines run their rounds.

A machine that starts late, or misses rounds, has its round at another step than the others. It then
skips the steps of the rounds that have run without it. It skips no later steps, since it may have a
share in them. Its next round is lengthened or shortened to end with the other machines' round.
"""

from __future__ import annotations

from collections.abc import Callable

from thinwire.local_steps.join_protocol.state.run_state import RunState
from thinwire.local_steps.runtime.position import steps_of
from thinwire.local_steps.runtime.runner import RoundRunner


class RunPosition:
    """Corrects the runner of a script that has just joined.

    Args:
        state: returns this machine's newest run state.
        runner: the runner of the script's rounds.
        script_steps: the script's step count.
        earlier_steps: the number of steps that the run took before these rounds began.
        shares_steps: whether all machines take the same steps, and each computes a part of them.
    """

    def __init__(
        self,
        state: Callable[[], RunState],
        runner: RoundRunner,
        script_steps: int,
        earlier_steps: int,
        shares_steps: bool,
    ) -> None:
        self.earlier_steps = earlier_steps
        self._state = state
        self._runner = runner
        self._shares_steps = shares_steps
        self._applied = 0
        self._base = state().base
        # The step at which this machine's last round has begun, by the run's count.
        self._round_start_step = script_steps
        runner.on_begin.append(self._round_begins)

    def _round_begins(self) -> None:
        self._round_start_step += self._runner.on_way[-1].local_steps

    def correct(self) -> None:
        """Corrects the runner's position. Runs at the start, and after each round."""
        runner = self._runner
        state = self._state()
        passed = runner.applied - self._applied
        has_missed = passed > 1 or not runner.worker.stats.rounds
        self._applied = runner.applied
        if self._shares_steps:
            self._align(state, was_in_step=not (has_missed or state.was_idle))
            return
        steps = state.step - self.earlier_steps
        # A closing round has fewer than H steps.
        if has_missed and 0 < steps < runner.position - runner.local and not runner.on_way:
            runner.count_from(runner.run_rounds, steps)

    def _align(self, state: RunState, was_in_step: bool) -> None:
        runner = self._runner
        if state.base != self._base:  # Another machine's model has replaced the run's.
            was_in_step = False
        self._base = state.base
        local_step = max(self._round_start_step + runner.local, state.missed_until)
        self._round_start_step = local_step - runner.local
        run_step = state.step + steps_of(range(runner.applied, runner.begun), runner.worker)
        if was_in_step:
            # The run's step stands still if all remaining scripts count from an earlier step.
            run_step = max(run_step, self._round_start_step)
        runner.count_from(runner.run_rounds, self._round_start_step - self.earlier_steps)
        runner.lengthen_round(run_step - self._round_start_step)
