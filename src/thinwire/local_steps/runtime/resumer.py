"""`RunResumer`: loads a rank's checkpoint, and agrees with the other ranks on where to resume.

resume.py lists the cases, and has the rule that chooses among them. This file applies its decision.
"""

from __future__ import annotations

import copy
from dataclasses import replace
from functools import partial
from typing import Any

from thinwire.algorithm.default_method.non_iid import Skew
from thinwire.algorithm.exchange.consensus import Info
from thinwire.algorithm.stats import Stats
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError
from thinwire.local_steps.runtime.from_peer import name_counters, take_from_peer
from thinwire.local_steps.runtime.resume import MARK, Loaded, compare_loaded, keep_what_fits
from thinwire.local_steps.runtime.runner import RoundRunner
from thinwire.local_steps.runtime.saver import StateSaver
from thinwire.local_steps.runtime.state_dict import (
    ORIGIN,
    cut_for_site,
    is_of_another_shard,
    is_plain,
    load_inner,
    take_mark,
)
from thinwire.local_steps.runtime.transfer import broadcast_inner_in_site
from thinwire.transport.ranks import CommCoroutine

COMPARISON = -2
"""Passed to `RoundRunner.on_wait` instead of a round number, before the ranks compare states."""


class RunResumer:
    """Tracks this rank's loaded state until all ranks have agreed on where the run resumes.

    Args:
        runner: runs this rank's rounds.
        saver: saves and restores that runner.

    Attributes:
        loaded: describes this rank's loaded state; None once the ranks have compared their states.
    """

    def __init__(self, runner: RoundRunner, saver: StateSaver) -> None:
        self._runner, self._worker, self._saver = runner, runner.worker, saver
        self.loaded: Loaded | None = None
        self._compared = self._lacks_state = self._trainer_counts = False

    # Loading, which a script may do on a single rank.

    def load_state_dict(self, state_dict: dict[str, Any]) -> Loaded | None:
        """Restores this rank from any optimizer's `state_dict`; load the model's own, too.

        Returns:
            A description of the restored state; None if it holds only the inner optimizer.

        Raises:
            ConfigError: the state was saved with other settings or tensors. Nothing is changed.
        """
        # A round in flight would overwrite the loaded state.
        self._runner.finish_begun(announce=False)
        worker, before = self._worker, self._worker.settings
        saved = state_dict.get("settings") if isinstance(state_dict, dict) else None
        former = isinstance(saved, dict) and worker.resume_as(saved)
        try:
            if is_of_another_shard(worker, state_dict):
                state_dict = cut_for_site(worker, state_dict) or state_dict
            if is_plain(state_dict) or is_of_another_shard(worker, state_dict):
                self._load_inner_only(state_dict)
                return None
            self.loaded = self._saver.restore(state_dict)
        except ConfigError:
            if former:
                worker.take_settings(before)
            raise
        return self.loaded

    def _load_inner_only(self, state_dict: dict[str, Any]) -> None:
        worker = self._worker
        plain = {name: state_dict[name] for name in ("state", "param_groups")}
        has_mark = any(MARK in group for group in plain["param_groups"])
        load_inner(worker.inner, copy.deepcopy(plain))
        self.resume_from_mark()
        if self.loaded is not None and self.loaded.kind == "inner":
            worker.monitor.load_state_dict(state_dict)
        self.explain_loss("", state_dict.get(ORIGIN, ""))
        if not has_mark and worker.members.is_first:
            log_warning(
                "partial-resume",
                "this state holds the inner optimizer alone: the rounds restart, and updates "
                "that were not sent yet are lost. To keep them, save each rank's "
                "LocalSGD.state_dict(), or use thinwire.Snapshots",
            )

    def resume_from_mark(self, why: str = "") -> None:
        """Starts at the round that `MARK` names, if only the inner optimizer has loaded a state.

        Args:
            why: a log message that says why the rest of the state was not loaded, and the fix.
        """
        worker, mark = self._worker, take_mark(self._worker.inner)
        # A run that has taken steps, or loaded a whole state, knows its round.
        begun = self._compared or (self.loaded is not None and self.loaded.kind != "inner")
        if mark is None or begun or not worker.members.resumes_together:
            return
        round, local = mark
        round = round if worker.settings.in_step else 0
        worker.store(replace(worker.first_state(worker.anchor), round=round))
        worker.writes.state_loaded()
        self._runner.set_local_steps(local)
        self._runner.count_from(0, 0)
        self.loaded = Loaded("inner", local, why)

    def explain_loss(self, why: str, origin: str = "") -> None:
        """Sets the reason that the log gives, if only the inner optimizer's state was loaded.

        Args:
            why: the reason, as a sentence.
            origin: the run that has saved the state, if it is known.
        """
        if self.loaded is not None:
            self.loaded = replace(self.loaded, why=why, origin=origin)
            self._saver.adopt_origin(origin)

    def trainer_resumes(self, lacks: bool) -> None:
        """Records that a trainer resumes, and restores its own step, schedule and data position.

        Args:
            lacks: whether this rank has found no round state, and needs a peer's.
        """
        self._trainer_counts, self._lacks_state = True, lacks
        self._compared = self._compared and not lacks

    # Agreeing with the other ranks.

    @property
    def must_compare(self) -> bool:
        """Whether `compare_start` would wait for the other ranks."""
        # A rank that has loaded nothing cannot know whether the others have.
        due = self.loaded is not None or (not self._compared and self._worker.has_others)
        return due and self._worker.members.resumes_together

    def compare_start(self) -> None:
        """Agrees with all ranks on where to continue: before the first step, and after a load.

        Raises:
            ConfigError: the ranks have loaded different checkpoints; raised on every rank.
        """
        if self.must_compare:
            self._runner.announce_wait(COMPARISON)
            # These bytes are not counted, so that a resumed run's counts match an unbroken run's.
            self._worker.members.run_coroutine(self.compare_coroutine(), Stats())
        self.loaded, self._compared = None, True

    def compare_coroutine(self) -> CommCoroutine[None]:
        """Like `compare_start`, as a coroutine; it always compares."""
        runner, worker = self._runner, self._worker
        verdict = yield from self._compare(self._lacks_state)
        if "mark" in verdict:
            worker.inner.param_groups[0][MARK] = verdict["mark"]
            self.resume_from_mark(self.loaded.why if self.loaded else "")
            verdict = yield from self._compare(False)
        if "chain" in verdict:
            save = partial(self._saver.state_dict, copies=False)
            yield from take_from_peer(worker, verdict["chain"], save, self.load_state_dict)
            if not self._trainer_counts:
                name_counters(worker, verdict, runner.begun, runner.position)
            verdict = yield from self._compare(False)
        self._adopt_method(verdict.get("method", {}))
        loaded, self.loaded, self._compared, self._lacks_state = self.loaded, None, True, False
        if "lost" in verdict:
            yield from self._continue_after_loss(loaded, verdict["inner"])
        if worker.site.size > 1:
            # A rank's state has only its own rows of the global model and of the residual.
            yield from worker.gather_agreed_in_site()
            yield from worker.gather_residual_in_site()
            yield from worker.monitor.agree_in_site(worker.site, worker.at_site)

    def _compare(self, lacks: bool) -> CommCoroutine[Info]:
        runner = self._runner
        steps = runner.position - runner.local
        return compare_loaded(self._worker, self.loaded, runner.begun, runner.local, steps, lacks)

    def _adopt_method(self, method: Info) -> None:
        """Continues with the settings and the schedule that the ranks have loaded."""
        self._worker.resume_as(method)
        if "stages" in method and (stages := self._worker.settings.auto_stages):
            self._worker.follow(stages.then(method["stages"]))
            self._runner.count_from(self._runner.begun, method["steps"])

    def _continue_after_loss(self, loaded: Loaded | None, inner: bool) -> CommCoroutine[None]:
        """Continues although some rank lacks its own state.

        Args:
            loaded: describes this rank's loaded state.
            inner: whether some rank has loaded only the inner optimizer's state.
        """
        runner, worker = self._runner, self._worker
        if inner or worker.site.size > 1 or not worker.settings.in_step:
            # Not all ranks can keep local steps, so none does.
            runner.drop_local_steps()
            if loaded is not None and loaded.kind != "inner" and worker.settings.in_step:
                worker.write_anchor()
            worker.writes.edits.ignores_next = True
            yield from worker.broadcast_in_site()
            yield from broadcast_inner_in_site(worker)
        keep_what_fits(worker)
        worker.drift.load_state_dict({}, ())
        worker.monitor.set_skew(Skew.NONE)
        if not worker.settings.in_step:
            runner.count_from(0, runner.position)
            runner.set_local_steps(0)
