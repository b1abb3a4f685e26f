"""Falls back to shards if split steps save no time and shards would; otherwise warns.

The machine that has timed a whole step asks for shards in its round metadata. All machines then
vote at their next step, and restart if they agree.
"""

from __future__ import annotations

from collections.abc import Mapping

from thinwire.base.warning import log_warning
from thinwire.bucket.metadata import RoundMetadata
from thinwire.script.joined.data.loaders import MachineData
from thinwire.script.joined.speeds.batch_size import TINY_RUN
from thinwire.script.joined.split.fallback import vote_on_restart
from thinwire.script.rounds import ScriptRounds

MAX_TIME_OF_PART = 0.9
"""If a machine's part takes more of a whole step's time, splitting saves none."""
MAX_JUDGED_FRACTION = 0.75
"""A larger part of a step is expected to take most of its time."""
MIN_SECONDS_SAVED = 120.0
"""A smaller gain is not worth other steps and another batch size than the script's own."""
SAVES_NO_TIME = (
    "%.0f %% of a step takes %.0f %% of its time, so splitting saves almost none. If the script "
    "counts epochs, a new run with --batch keep ends sooner; otherwise take fewer, larger steps"
)


def restart_pays(step: int, steps: int, machines: int, step_seconds: float, startup: float) -> bool:
    """Returns whether a run that counts epochs ends clearly sooner if it starts again with shards.

    Args:
        step: the steps that it has taken.
        steps: those of the whole run; 0 if they are unknown.
        machines: how many would share them.
        step_seconds: of one step, split or not.
        startup: the seconds that the script needs before its first step.
    """
    sharded = steps / machines
    saved = (steps - step - sharded) * step_seconds - startup
    return sharded >= TINY_RUN and saved >= MIN_SECONDS_SAVED


class GainCheck:
    """Judges one optimizer's split steps, once. Only a machine's first rank acts.

    Args:
        data: this process's data.
        rounds: the optimizer's.
        resumes: whether the script has had steps before these rounds.

    Attributes:
        asks_for_shards: what this machine says in its round metadata.
    """

    def __init__(self, data: MachineData, rounds: ScriptRounds, resumes: bool) -> None:
        self.asks_for_shards = False
        self._data = data
        self._rounds = rounds
        self._is_first = rounds.worker.site.rank == 0
        self._is_from_start = not (rounds.round or resumes)
        self._percentages: tuple[float, float] | None = None
        self._is_asked = False
        self._is_vote_due = False
        self._has_voted = False

    def judge(self, fraction: float, seconds: float, whole: float) -> None:
        """Takes the seconds of a fraction of a step, and those of a whole one."""
        if self._percentages is not None or not self._is_first:
            return
        self._percentages = (100 * fraction, 100 * min(1, seconds / whole))
        if fraction >= MAX_JUDGED_FRACTION or seconds <= MAX_TIME_OF_PART * whole:
            return
        data = self._data
        rounds = self._rounds
        steps = rounds.runner.pacer.last_step if data.counts_epochs else 0
        startup = data.splitter.began_at - data.splitter.created_at
        pays = restart_pays(rounds.script_steps, steps, data.machines, seconds, startup)
        self.asks_for_shards = pays and not self._has_voted and self._restartable() > 0
        if not self.asks_for_shards:
            self._warn()

    def read(self, metadata: Mapping[int, RoundMetadata]) -> None:
        """Takes a round's metadata, perhaps in the thread of an overlapped round."""
        self._is_asked |= any(each.asks_for_shards for each in metadata.values())

    def round_is_applied(self) -> None:
        """Schedules the vote. A round may be applied within a save, which must not be killed."""
        self._is_vote_due = self._is_asked and self._is_first

    def step_ends(self) -> None:
        """Votes if a machine has asked; does not return if all agree."""
        if self._has_voted or not self._is_vote_due:
            return
        self._has_voted = True
        vote_on_restart(self._data, self._restartable())
        if self.asks_for_shards:
            self.asks_for_shards = False
            self._warn()

    def _restartable(self) -> int:
        splitter = self._data.splitter
        has_all_machines = all(splitter.plans[-1].shares)
        return splitter.restartable() if self._is_from_start and has_all_machines else 0

    def _warn(self) -> None:
        assert self._percentages is not None
        log_warning("whole-steps", SAVES_NO_TIME, *self._percentages)
