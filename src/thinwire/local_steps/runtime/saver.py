"""`StateSaver`: saves and restores one rank's state, with the late rounds that are on their way.

state_dict.py has the worker's part of the format. This file adds the runner's part.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from thinwire.algorithm.stats import RoundReport
from thinwire.local_steps.runtime.late_copies import LateCopies
from thinwire.local_steps.runtime.position import steps_of
from thinwire.local_steps.runtime.resume import Loaded
from thinwire.local_steps.runtime.round import Round
from thinwire.local_steps.runtime.runner import RoundRunner
from thinwire.local_steps.runtime.state_dict import ORIGIN, load, origin_of, save, take_mark
from thinwire.transport.ranks.work import Work

SAVED = ("lr", "local_steps", "left", "taken")
"""The fields of a `Round` on its way that are saved under their own names."""


class StateSaver:
    """Turns the state of a runner and its worker into a `state_dict`, and back.

    A program loads through `RunResumer`, which also makes the ranks compare what they have loaded.
    """

    def __init__(self, runner: RoundRunner) -> None:
        self._runner, worker = runner, runner.worker
        self._origin = origin_of(worker) if worker.members.resumes_together else ""

    @property
    def origin_entry(self) -> dict[str, str]:
        """The entry of a state that tells its run from other runs; empty if there is none."""
        return {ORIGIN: self._origin} if self._origin else {}

    def adopt_origin(self, origin: str) -> None:
        """Marks later states as belonging to this run; "" changes nothing."""
        self._origin = origin or self._origin

    def state_dict(self, copies: bool = True) -> dict[str, Any]:
        """Returns this rank's state, with the results of the rounds on their way.

        Args:
            copies: False returns the worker's own tensors, which its next step or round overwrites.
        """
        runner, worker = self._runner, self._runner.worker
        runner.finish_begun()  # A round on the wire would change the state while it is read.
        saved = save(worker, runner.group, runner.local, copies) | self.origin_entry
        counted = runner.counted
        if counted.steps != steps_of(range(counted.rounds), worker):
            # As after `sync()`, or with `Timed`. Otherwise the steps follow from the rounds.
            saved["position"] = [counted.rounds, counted.steps, counted.pace]
        if not (worker.settings.state_in_parts or runner.on_way):
            return saved
        late = [(round.late.begun, round.late.whole) for round in runner.on_way]
        kept = worker.placement.budget.copier(saved, late)
        on_way = [
            {
                **{name: getattr(round, name) for name in SAVED},
                "round": round.number,
                "report": (report := round.work.wait()) and asdict(report),
                "begun": [kept(t) if copies else t for t in round.late.begun],
                "whole": [kept(t) if copies else t for t in round.late.whole],
                **({"in_rows": True} if round.in_rows else {}),
            }
            for round in runner.on_way
        ]
        return {**saved, "ahead": worker.ahead, "on_way": on_way}

    def restore(self, state_dict: dict[str, Any]) -> Loaded:
        """Restores this rank from a `state_dict` of any rank; no round may be on the wire.

        Raises:
            ConfigError: it was saved under other settings or for other tensors; nothing is changed.
        """
        runner, worker = self._runner, self._runner.worker
        loaded = load(worker, runner.group, state_dict)
        take_mark(worker.inner)
        worker.writes.state_loaded()
        if self._origin:
            self.adopt_origin(loaded.origin)
        runner.set_local_steps(loaded.local)
        runner.count_from(*state_dict.get("position", (0, 0)))
        # Any other worker resumes from the agreed model, which holds the results of these rounds.
        own = loaded.kind == "own" and worker.members.resumes_together
        runner.replace_on_way(map(self._restored, state_dict.get("on_way", ()) if own else ()))
        return loaded

    def _restored(self, saved: dict[str, Any]) -> Round:
        """Returns a late round that has ended, and waits to be applied."""
        worker = self._runner.worker
        begun, whole = (
            [t.to(worker.device, copy=True) for t in saved[name]] for name in ("begun", "whole")
        )
        return Round(
            worker,
            saved["round"],
            late=LateCopies(begun, whole=whole, in_rows=saved.get("in_rows", False)),
            work=Work.ended(saved["report"] and RoundReport(**saved["report"])),
            **{name: saved[name] for name in SAVED},
        )
