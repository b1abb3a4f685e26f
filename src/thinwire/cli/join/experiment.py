"""Decides whether a changed command continues its run, or begins a new experiment.

A new experiment is a new run, for which the old run's folder is renamed. Whether the script has
loaded a checkpoint is only known at its first step, so it waits there. It and its launcher *mark*
flags in the channel, a folder that they share:

    launcher: marks UNDECIDED                script: marks FIRST_STEP with its step count
    the script resumes, or others train  ->  the launcher clears UNDECIDED, and the run continues
    otherwise                            ->  the launcher kills the script, and moves the run aside

The listener decides. Without a listener, the lowest-numbered machine whose command has changed
decides. The other scripts wait for the decision at their first step, and their launchers follow
the deciding machine into the new run.

An unchanged command begins a new experiment, too, if the listener's script marks NEW_EXPERIMENT
because it does not begin as it did in the run.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Literal

from thinwire.base.wait_log import WaitLog
from thinwire.base.warning import log_warning
from thinwire.cli.join import registry as timing
from thinwire.cli.join.heartbeat import ENDED, Heartbeat
from thinwire.cli.join.host import Command
from thinwire.cli.join.registry import Registry
from thinwire.coordination.machine.channel import FIRST_STEP, NEW_EXPERIMENT, UNDECIDED, Status
from thinwire.errors import ConfigError

REASON_TO_REPLACE = "to begin a new experiment"
REASON_TO_FOLLOW = "for a new experiment"
"""The reasons in the final heartbeats of the deciding machine and of the machines that follow."""
COMMAND_HAS_CHANGED = "the command has changed"
DECISION_TIMEOUT = 600.0
"""Seconds for which a script waits at its first step for other machines."""
Decision = Literal["pending", "continue", "replace", "follow"]


class NewExperiment(Exception):
    """The run with this seed must be moved aside, and the machine must start in a new one."""

    def __init__(self, seed: int, reason: str = COMMAND_HAS_CHANGED) -> None:
        self.seed = seed
        self.reason = reason


class StartOver(NewExperiment):
    """An unchanged command starts a new run. `step` is the step of the stored state, if any."""

    def __init__(self, seed: int, step: int | None) -> None:
        super().__init__(seed, "the script starts as it would on one machine")
        self.step = step


class ExperimentChoice:
    """Decides between the existing run and a new experiment, for one start of the command.

    The supervisor calls `look` after each poll. The `Start` reads `decision` once the command has
    ended: on "replace" it moves the run aside, and on "follow" it waits for another to do so.

    Args:
        registry: the registry that has admitted this machine.
        machine: this machine's number.
        command: the command, which has not started yet.
        has_changed: whether the command differs from the one this machine last trained with.
        may_replace: whether the command has changed and this machine may move the run aside.

    Attributes:
        decision: the decision so far. It starts as "continue" if the user numbers the machines.
    """

    def __init__(
        self,
        registry: Registry,
        machine: int,
        command: Command,
        has_changed: bool,
        may_replace: bool,
    ) -> None:
        self.decision: Decision = "continue" if registry.numbering == "user" else "pending"
        self._registry = registry
        self._machine = machine
        self._command = command
        self._channel = command.channel
        self._has_changed = has_changed
        self._is_entitled = may_replace  # To replace the run, as long as nothing is decided.
        self._versions = {other: seen.version for other, seen in registry.seen.items()}
        self._wait_start: float | None = None
        self._wait_log = WaitLog()
        self._holds_script = False
        if self.decision == "pending":
            self._set_script_held(has_changed or bool(self._deciders()))

    @property
    def may_replace(self) -> bool:
        """Whether this machine may still replace the run. Its heartbeat carries this flag."""
        return self._is_entitled and self.decision != "continue"

    @property
    def is_undecided(self) -> bool:
        """Whether the run may still be replaced, in which case its old heartbeats are ignored."""
        return self._holds_script

    def look(self, status: Status, now: float) -> None:
        """Updates the decision from the script's status and the registry's last poll."""
        if self.decision in ("replace", "follow") or self._registry.numbering == "user":
            return
        has_trained = status.first_step >= 0
        if has_trained:
            self._continue()
        elif any(hb.reason == REASON_TO_REPLACE for hb in self._fresh_heartbeats().values()):
            self._end_command("follow")
        elif self._channel.has(NEW_EXPERIMENT):
            self._end_command("replace")
        if self.decision != "pending":
            return
        trainers = [m for m, hb in self._fresh_heartbeats().items() if hb.state == "training"]
        deciders = [] if trainers else self._deciders()
        self._set_script_held(self._has_changed or bool(deciders))
        if step_text := self._channel.text_of(FIRST_STEP):  # The script has reached its first step.
            self._decide(step_text == "0", trainers, deciders, now)

    def _decide(
        self, is_from_scratch: bool, trainers: list[int], deciders: list[int], now: float
    ) -> None:
        """Decides at the script's first step, unless other machines are worth waiting for."""
        if self._wait_start is None:
            self._wait_start = now
        wants_to_replace = self._is_entitled and is_from_scratch and not trainers
        awaited = deciders
        if wants_to_replace and not deciders:
            # These machines may be saving their checkpoints, may have died, or may be reconnecting.
            recent = self._recent()
            awaited = [m for m, hb in recent.items() if hb.state in ("training", "stopping")]
        if awaited and now - self._wait_start < DECISION_TIMEOUT:
            self._wait_log.remind(self._wait_start, now, awaited, "to keep or leave the old run")
        elif wants_to_replace and not awaited:
            self._end_command("replace")
        else:
            if self._has_changed and is_from_scratch:
                self._warn_of_old_run(trainers)
            self._continue()

    def _recent(self) -> dict[int, Heartbeat]:
        """Returns the heartbeats of the other machines that are not known to be silent."""
        return recent_heartbeats(self._registry, self._machine)

    def _fresh_heartbeats(self) -> dict[int, Heartbeat]:
        """Returns the other machines' recent heartbeats that were sent during this start."""
        seen = self._registry.seen
        return {
            m: hb for m, hb in self._recent().items() if seen[m].version != self._versions.get(m)
        }

    def _deciders(self) -> list[int]:
        """Returns the other machines whose decision this machine must wait for."""
        return [
            machine
            for machine, heartbeat in self._recent().items()
            if is_deciding(heartbeat) and (machine < self._machine or not self._is_entitled)
        ]

    def _set_script_held(self, is_held: bool) -> None:
        if is_held and not self._holds_script:
            self._channel.mark(UNDECIDED)
        elif self._holds_script and not is_held:
            self._channel.unmark(UNDECIDED)
        self._holds_script = is_held

    def _continue(self) -> None:
        self.decision = "continue"
        self._set_script_held(False)

    def _end_command(self, decision: Decision) -> None:
        self.decision = decision
        self._set_script_held(True)
        # The script could catch an error, and save a checkpoint that its next start would load.
        self._command.kill()

    def _warn_of_old_run(self, trainers: list[int]) -> None:
        if trainers:
            reason = (
                f"machines {trainers} still train that run. For a new experiment, end them first "
                "with `thinwire stop`"
            )
        elif self._registry.store.restarts:  # The store is reached through a listener.
            reason = "the listener has kept that run. For a new experiment, change its command, too"
        else:
            reason = "other machines have not left that run. For a new experiment, stop them first"
        log_warning(
            "old-run",
            "the command has changed, and its script begins at step 0, but it joins the old run, "
            "with that run's model: %s", reason,
        )  # fmt: skip


def is_deciding(heartbeat: Heartbeat) -> bool:
    """Returns whether a machine may replace the run at its script's first step."""
    return heartbeat.may_replace and heartbeat.state == "starting"


def recent_heartbeats(registry: Registry, without: int | None = None) -> dict[int, Heartbeat]:
    """Returns the heartbeats of all machines not known to be silent, except machine `without`."""
    return {
        machine: seen.heartbeat
        for machine, seen in registry.seen.items()
        if machine != without and registry.silent_for(machine) < timing.TAKEOVER_TIMEOUT
    }


def remaining_trainers(registry: Registry) -> list[int]:
    """Waits briefly for all machines to leave the run, and returns the ones still training."""
    system = registry.system
    deadline = system.monotonic() + timing.TAKEOVER_TIMEOUT
    while True:
        registry.call(registry.poll)
        recent = recent_heartbeats(registry)
        running = [machine for machine, heartbeat in recent.items() if heartbeat.state not in ENDED]
        if not running:
            return []
        if system.monotonic() > deadline:
            trainers = [machine for machine in running if recent[machine].state != "starting"]
            return registry.alive(trainers, timing.TAKEOVER_TIMEOUT, every=True)
        system.sleep(timing.HEARTBEAT_INTERVAL / 8)


def await_new_run(registry: Registry, is_expected: Callable[[], bool]) -> bool:
    """Waits for a new run while `is_expected()` is true; returns whether one replaced this run."""
    system = registry.system
    deadline = system.monotonic() + timing.CONNECT_TIMEOUT
    while system.monotonic() < deadline:
        # A listener closes its port while it moves the folder.
        with suppress(Exception):
            try:
                seed = registry.stored_seed()
            except ConfigError:
                return True  # The new run has a different size, which the next start reports.
            if seed not in (None, registry.seed):
                return True
            registry.poll()
            # Check the seed again: while the run object is missing, so are the heartbeats.
            if not is_expected() and registry.stored_seed() == registry.seed:
                return False
        system.sleep(timing.HEARTBEAT_INTERVAL / 8)
    return False
