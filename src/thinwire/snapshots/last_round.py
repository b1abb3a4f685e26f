"""Saves the last finished round, which a rank can write alone, at any time and from any thread.

Anchor, residual and outer state change only when a round is committed. State that changes with
every step (the scheduler, the position in the data, the RNGs) is recorded at each round's step. The
inner optimizer's state is too large for that, and is saved as it is, between two of its steps.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from thinwire.base.schedules import Timed
from thinwire.base.warning import log_warning
from thinwire.local_steps.runtime.state_dict import save
from thinwire.local_steps.runtime.transfer import mapped
from thinwire.snapshots.background import BackgroundWriter, StopSignal
from thinwire.snapshots.content import RunState, State, state_of_part
from thinwire.snapshots.folder import RankFiles
from thinwire.snapshots.interval import WholeSteps

LOG = logging.getLogger("thinwire")
SMALL = 1 << 16
"""The largest size in bytes of a part's tensor that is copied in each round, such as an RNG state.
Larger tensors, such as an average of the weights, are saved as they are at the time of writing."""
PAUSE = 0.5
"""Seconds from a signal to the write. If rounds are short, all ranks stop together before that."""
GLANCE = 0.01


@dataclass(frozen=True)
class Mark:
    """The program's state after the step with which a round began.

    Args:
        step: the number of local steps done.
        counters: the entries of the optimizer's state that count steps.
        groups: the inner optimizer's parameter groups, with their learning rates.
        parts: the state of each part.
        model: the model's own tensors by their keys, not copied. Another thread cannot ask for
            them: `state_dict` of a sharded model frees weights that a forward pass uses.
    """

    step: int
    counters: State
    groups: list[State]
    parts: State
    model: State


class LastRound:
    """Writes a rank's last finished round when it is asked to stop, or has lost a peer.

    Args:
        run: the rank's run, which has just started or resumed.
        files: the rank's snapshot files.
        writing: the writer of the rank's regular snapshots.
        steps: tracks whether a step is complete.
        step: the number of local steps done.

    Attributes:
        round: the newest round that this rank has on its disk.
        written: the step of the last file that this object wrote; 0 before the first.
        lock: held while the run is copied for a file, and while this object writes one.
    """

    def __init__(
        self,
        run: RunState,
        files: RankFiles,
        writing: BackgroundWriter,
        steps: WholeSteps,
        step: int,
    ) -> None:
        self._run, self._files, self._writing, self._steps = run, files, writing, steps
        self._runner, self._worker = run.optimizer.runner, run.optimizer.worker
        self._step, self.round, self.written = step, self._runner.begun, 0
        self.lock, self._closed = threading.RLock(), threading.Event()
        self._thread: threading.Thread | None = None
        self._marks: dict[int, Mark] = {}
        self._unmarked: list[int] = []
        self._stepping: tuple[int, int] | None = None
        self._undo: list[Callable[[], object]] = []
        # In the other groups the run lives on without this worker, and has newer rounds.
        if not self._worker.members.resumes_together:
            return
        runner, inner = self._runner, self._worker.inner
        self._marks[runner.begun] = self._mark(runner.begun, step)
        runner.on_begin.append(self._round_begins)
        runner.on_peer_lost.append(self._peer_lost)
        self._undo = [
            lambda: runner.on_begin.remove(self._round_begins),
            lambda: runner.on_peer_lost.remove(self._peer_lost),
            inner.register_step_pre_hook(self._step_begins).remove,
            inner.register_step_post_hook(self._step_ends).remove,
        ]

    def follow(self, stop: StopSignal) -> None:
        """Starts a thread that writes each finished round, once this rank was asked to stop."""
        if self._undo and not self._worker.members.is_simulated:
            self._undo.append(stop.wake)
            name = "thinwire-last-round"
            self._thread = threading.Thread(target=self._wait, args=(stop,), name=name, daemon=True)
            self._thread.start()

    def close(self) -> None:
        """Waits for a write that has begun, and stops following the run."""
        self._closed.set()
        while self._undo:
            self._undo.pop()()
        if self._thread is not None:
            self._thread.join()

    def stepped(self, step: int) -> None:
        """Notes that the program has completed a step."""
        self._step, self._stepping = step, None
        if self._unmarked:
            self._mark_rounds(step)

    def write(self, why: str) -> bool:
        """Writes the last finished round, unless the disk has it; returns whether it tried to.

        Args:
            why: the reason for the write, for the log.
        """
        with self.lock:
            before, tried = self.written, self._write(why)
            if self.written != before and self._files.complete:
                # A run that is stopped again and again may never reach a regular snapshot.
                with suppress(OSError):
                    self._files.completed(self._files.complete[-1])
            return tried

    def write_received(self) -> None:
        """Writes the round from which the run has just resumed, to a disk that lacks it."""
        self.round = -1
        self._write("had no file of this round", mild=True)

    def _write(self, why: str, mild: bool = False) -> bool:
        with self.lock:
            self._writing.wait()
            if not self._marks or self._worker.round == self.round:
                return False
            rank = self._worker.place[0]
            try:
                if (copied := self._copy()) is None:
                    return False
                round, step, write = copied
                write()
            except Exception as error:
                LOG.error(
                    "%s: rank %d %s, and could not write its last finished round: %s: %s",
                    self._files, rank, why, type(error).__name__, error,
                )  # fmt: skip
                self.round = self._worker.round  # A second try would fail alike.
                return True
            self.round, self.written = round, step
            log_warning(
                "stopped",
                "%s: rank %d %s, and has written its last finished round: round %d, step "
                "%d. A run that is started again resumes from there, or from a newer round",
                self._files, rank, why, round, step, mild=mild,
            )  # fmt: skip
            return True

    def _copy(self) -> tuple[int, int, Callable[[], None]] | None:
        """Returns the last finished round, its step, and a function that writes copies of it."""
        runner, worker = self._runner, self._worker
        # Neither a round's commit nor a new step of the inner optimizer begins meanwhile.
        with worker.lock:
            while self._stepping == (runner.begun, runner.local):
                if threading.current_thread() is not self._thread or self._closed.wait(GLANCE):
                    return None
            # Without a mark, the program has not called `after_step` since the round's step.
            mark = self._marks.get(worker.round) or self._mark(worker.round, self._step + 1)
            rounds = save(worker, runner.group, 0, copies=False) | mark.counters
            saved = zip(rounds["inner"]["param_groups"], mark.groups, strict=False)
            rounds["inner"] = {**rounds["inner"], "param_groups": [a | b for a, b in saved]}
            held = {"model": mark.model, "optimizer": rounds, "parts": mark.parts}
            return worker.round, mark.step, self._run.writer(self._files, mark.step, held)

    def _mark(self, round: int, step: int) -> Mark:
        runner, run = self._runner, self._run
        local = runner.local if round == runner.begun else 0
        counters = {"local": local, "position": runner.position_after(round)}
        counters |= run.optimizer.saver.origin_entry
        groups = [
            {name: value for name, value in group.items() if name not in ("params", "param_names")}
            for group in self._worker.inner.param_groups
        ]
        parts = {name: state_of_part(part) for name, part in run.parts.items()}
        # With `Timed`, snapshots count rounds.
        step = round if isinstance(run.optimizer.H, Timed) else step
        model = self._worker.state_of(run.model)
        return Mark(step, counters, mapped(groups, _kept), mapped(parts, _kept), model)

    def _mark_rounds(self, step: int) -> None:
        oldest = self._worker.round
        marks = {round: mark for round, mark in self._marks.items() if round >= oldest}
        new = {round: self._mark(round, step) for round in self._unmarked if round >= oldest}
        self._marks, self._unmarked = marks | new, []

    def _round_begins(self) -> None:
        self._unmarked.append(self._runner.begun)
        if not self._steps.is_amid:
            # The program has called sync() between two steps.
            self._mark_rounds(self._step)

    def _step_begins(self, *_: Any) -> None:
        self._stepping = None
        with self._worker.lock:
            # With `attach`, the step's round runs before `_step_ends`, and changes these numbers.
            self._stepping = self._runner.begun, self._runner.local

    def _step_ends(self, *_: Any) -> None:
        self._stepping = None

    def _peer_lost(self, error: Exception) -> None:
        self._stepping = None
        self.write(f"cannot reach its peers ({type(error).__name__})")

    def _wait(self, stop: StopSignal) -> None:
        stop.wait()
        why, first = "was asked to stop", True
        while not self._closed.wait(PAUSE):
            if not self.write(why) and first:
                kept = (
                    f"round {self.round} is on its disk" if self.round else "no round has finished"
                )
                log_warning(
                    "stopped",
                    "%s: rank %d %s; %s. All ranks stop together when the next round has ended",
                    self._files, self._worker.place[0], why, kept,
                )  # fmt: skip
            first = False


def _kept(value: Any) -> Any:
    """Returns a copy of a value that the program may change, if that is cheap."""
    if type(value) is Tensor:
        return value.detach().clone() if value.is_cpu and value.nbytes <= SMALL else value
    # A sampler's order may be a long list of numbers.
    if type(value) in (list, tuple) and len(value) > 64 and isinstance(value[0], (int, float)):
        return list(value) if type(value) is list else (*value,)
    return value.copy() if type(value) is set else value
