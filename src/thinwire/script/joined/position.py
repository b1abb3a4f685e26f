"""Keeps a machine's count of steps at the run's, after rounds that it has missed."""

from __future__ import annotations

from thinwire.runtime.runner import RoundRunner
from thinwire.script.joined.protocol import JoinProtocol


class RunPosition:
    """Corrects the runner of a script that has just joined, with so many steps of its own.

    Attributes:
        earlier_steps: those that the run took before these rounds began.
    """

    def __init__(self, protocol: JoinProtocol, runner: RoundRunner, script_steps: int) -> None:
        state = protocol.state
        self.earlier_steps = state.first_step if state.shares else protocol.phase.step
        self._protocol = protocol
        self._runner = runner
        self._applied = 0
        self._had_missed = False
        if state.shares and script_steps > state.step:
            # Its checkpoint is from between two rounds. The next one comes when the others' does.
            runner.set_local_steps(min(script_steps - state.step, runner.until_meeting - 1))

    def correct(self) -> None:
        """Runs at the start, and after each round."""
        runner = self._runner
        state = self._protocol.state
        passed = runner.applied - self._applied
        has_missed = passed > 1 or not runner.worker.stats.rounds
        self._applied = runner.applied
        steps = state.step - self.earlier_steps
        if passed < 0:  # Else other ranks would find that it awaits a round of its time alone.
            runner.announce_wait(runner.applied - 1)
        if state.shares:
            # The round after a missed one may have begun under an outdated H.
            is_wrong = has_missed or self._had_missed or passed < 1 or state.was_idle
            self._had_missed = passed > 1
        else:  # A closing round has fewer than H steps.
            is_wrong = has_missed and 0 < steps < runner.position - runner.local
        if is_wrong and not runner.on_way:
            runner.count_from(runner.run_rounds, steps)
