"""Snapshots: with three more lines in its training loop, a run that was stopped can resume."""

from __future__ import annotations

import atexit
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any
from weakref import WeakSet

from torch import nn

from thinwire.algorithm.exchange.consensus import Info
from thinwire.base.arguments import whole
from thinwire.base.location import locate, shown
from thinwire.base.schedules import Timed
from thinwire.base.warning import log_warning
from thinwire.errors import ConfigError, DivergedError, SnapshotError, TransportError
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.runtime.consistency import compare_replicas, decide_together
from thinwire.snapshots.background import BackgroundWriter, StopSignal
from thinwire.snapshots.content import RunState
from thinwire.snapshots.export import Kind, agreed_now, write_model
from thinwire.snapshots.folder import RankFiles
from thinwire.snapshots.interval import ROUNDS, Interval, RoundEnd, WholeSteps, last_end
from thinwire.snapshots.last_round import LastRound
from thinwire.snapshots.start import all_or_raise, start
from thinwire.transport.ranks import CommCoroutine

LOG = logging.getLogger("thinwire")

_RUNNING: WeakSet[Snapshots] = WeakSet()
"""All `Snapshots` objects on which `resume` was called and that are not closed yet."""


@dataclass(frozen=True)
class Resumed:
    """The snapshot from which a run has resumed.

    Args:
        step: the number of local steps done.
        round: the number of rounds done.
        N: the number of workers that wrote the snapshot.
    """

    step: int
    round: int
    N: int


class Snapshots:
    """Keeps a run's newest snapshots in a folder, and resumes from the newest round on any rank.

    Each rank copies its state, and writes it to one file in the background. A file is written
    atomically, has a checksum, and holds only plain data and tensors. The set of a step's files is
    complete when all ranks have reported that theirs are on the disk; only then are older sets
    removed. If any rank gets a preemption signal, all ranks write a snapshot after the same round,
    and `after_step` returns True. If that round is far off, or a peer is lost, a rank writes its
    last finished round at once, without the other ranks.

    When the run ends without an error, each rank writes a last snapshot if steps are unsaved.

    With `H=Timed(...)` ranks take unequal numbers of steps, and `step` counts rounds.

    Args:
        folder: a local or mounted folder, or a URL of fsspec. All ranks may share one, or
            each machine may have its own. A rank receives the files that it lacks from a peer.
        every: rounds from one snapshot to the next: with H = 8, 50 rounds are 400 steps. If workers
            send at times of their own (`Asynchronous`), it counts local steps.
        every_steps: local steps from one snapshot to the next, in place of `every`. Each is written
            at the end of the round that reaches the step.
        keep: how many complete sets to keep. The disk must have room for two more.
        heed: the number of rounds between checks of whether any rank was asked to stop or failed to
            write. A check travels with the round: 50 bytes to each other worker.
        signals: the signals on which to stop; only the program's main thread can handle them. With
            SIGINT among them the first Ctrl-C does so, and the second ends the program at once.

    Example:
        >>> import tempfile, torch, thinwire as tw
        >>> def train(folder, steps):
        ...     torch.manual_seed(0)
        ...     model = torch.nn.Linear(4, 1)
        ...     inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        ...     optimizer = tw.LocalSGD(model, inner, **tw.qsparse_local_sgd(H=2))
        ...     with tw.Snapshots(folder, every=2) as snapshots:
        ...         _ = snapshots.resume(model, optimizer, draws=tw.Draws())
        ...         while snapshots.step < steps:
        ...             optimizer.zero_grad()
        ...             model(torch.randn(8, 4)).square().mean().backward()
        ...             optimizer.step()
        ...             if snapshots.after_step():
        ...                 break
        ...     return optimizer.anchor
        >>> with tempfile.TemporaryDirectory() as once, tempfile.TemporaryDirectory() as twice:
        ...     never_stopped = train(once, 12)
        ...     _ = train(twice, 9)
        ...     torch.equal(train(twice, 12), never_stopped)
        True
    """

    def __init__(
        self,
        folder: str | Path,
        *,
        every: int = ROUNDS,
        every_steps: int | None = None,
        keep: int = 2,
        heed: int = 1,
        signals: Sequence[signal.Signals] = (signal.SIGTERM,),
    ) -> None:
        self._interval = Interval.given(every, every_steps)
        for name, value in (("keep", keep), ("heed", heed)):
            whole(self, name, value, 1, 1 << 40)
        self.every, self.every_steps = self._interval.rounds, every_steps
        self.keep, self.heed = keep, heed
        self.step = 0
        self.stopped = False
        self._where = locate(folder)
        self._stop_signal = StopSignal(signals)
        self._writing = BackgroundWriter()
        self._last = RoundEnd(0, 0)
        self._files_of_rank: RankFiles
        self._steps: WholeSteps
        self._resumed_at = 0
        self._last_round: LastRound
        self._owner = (0, 0)
        self._earlier_errors: list[int] = []
        self._run: RunState | None = None

    def resume(self, model: nn.Module, optimizer: LocalSGD, **parts: Any) -> Resumed | None:
        """Restores the run from the newest round that any rank sees, or else starts a new run.

        Every rank must call it, once, before the first step, and `after_step` after every step.

        Args:
            model: the model, whose parameters and buffers are restored.
            optimizer: the optimizer of that model.
            parts: everything else to save, by name: a scheduler, a sampler, a scaler, anything with
                state_dict and load_state_dict of plain data and tensors; a `torch.Generator`;
                `Draws()` for the global generators.

        Returns:
            A `Resumed` with the step from which the run continues, or None if the run is new.

        Raises:
            ConfigError: another job uses the folder; a snapshot is of another model, of other
                settings or of an unknown format; ranks see snapshots of different runs; a part
                cannot be saved. All ranks raise it, and no snapshot was changed.
            SnapshotError: there are snapshots, and none can be read.
        """
        return optimizer.runner.run_coroutine(self.resume_talk(model, optimizer, **parts))

    def after_step(self) -> bool:
        """Writes a snapshot if one is due; returns True when training should stop after it.

        Raises:
            SnapshotError: a rank could not write its file; all ranks raise this. Complete snapshots
                are intact, and training may continue.
            DivergedError: the replicas differ; nothing is written.
        """
        return self._known().runner.run_coroutine(self.after_step_talk())

    def take(self) -> None:
        """Takes a snapshot now; returns when it is complete. Every rank must call it.

        Raises:
            SnapshotError, DivergedError: as in `after_step`.
        """
        self._known().runner.run_coroutine(self.take_talk())

    def export(self, folder: str | Path, kind: Kind = "safetensors") -> None:
        """Writes the current global model, in a form that loads without thinwire.

        Every rank must call it. The model lacks the local steps since the last round. Rank 0 writes
        it, and needs host memory for all of it; if it is sharded, the first site's ranks gather
        each tensor.

        Args:
            folder: the output folder; it gets `model.safetensors`, or a checkpoint of
                `torch.distributed.checkpoint`.
            kind: "safetensors" or "dcp".

        Raises:
            ConfigError, SnapshotError: rank 0 could not write it; all ranks raise this.
        """
        self._known().runner.run_coroutine(self.export_talk(folder, kind))

    def stop(self) -> None:
        """Makes all ranks write a snapshot and stop after a later round; one call suffices."""
        self._stop_signal.stop()

    def close(self) -> None:
        """Writes a last snapshot if steps are unsaved, and releases the folder and the signals.

        No rank waits for another here, so a rank that has died delays none. After an error at most
        the last finished round is written, and the log names the lost steps.

        Raises:
            SnapshotError: this rank's last file could not be written.
        """
        self._end(self._new_error(sys.exc_info()[1]))

    def __enter__(self) -> Snapshots:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            self._end(error)
        except SnapshotError as trouble:
            if error is None:
                raise
            LOG.error("%s", trouble)

    def __del__(self) -> None:
        # A program may never call close(): its training function returns, or the program ends.
        if getattr(self, "_run", None) is not None:
            self._end_unclosed()

    def _end_unclosed(self) -> None:
        process, thread = self._owner
        if process != os.getpid():
            # A child process has copies of all objects.
            return
        if thread != threading.get_ident():
            # The training thread may be in the middle of a step.
            log_warning(
                "no-last-snapshot",
                "%s: the program dropped its Snapshots in another thread without close(), so the "
                "last steps may not be saved: call close()", self._files_of_rank,
            )  # fmt: skip
            return
        try:
            self._end(self._new_error(getattr(sys, "last_value", None)))
        except Exception as error:
            LOG.error("%s", error)

    def _new_error(self, error: BaseException | None) -> BaseException | None:
        """Returns the error, or None if it is older than the call of `resume`."""
        return None if id(error) in self._earlier_errors else error

    def _end(self, error: BaseException | None) -> None:
        """Writes a last snapshot and releases everything; `error` has ended the run, if any did."""
        self._writing.wait()
        trouble = self._writing.trouble()
        try:
            if self._run is not None:
                self._last_round.close()
                self._write_last_round(error)
            if self._run is not None and trouble is None:
                trouble = self._write_rest(self._run, error)
        finally:
            self._stop_signal.unheed()
            if self._run is not None:
                self._steps.forget()
                self._files_of_rank.free()
                self._run = None
                _RUNNING.discard(self)
        if trouble is not None:
            raise SnapshotError(
                f"the last snapshot could not be written to {shown(self._where)}: {trouble}"
            )

    def _write_last_round(self, error: BaseException | None) -> None:
        """Writes the last finished round if the run was cut off, and no last snapshot follows."""
        asked = self._stop_signal and not self._stop_signal.forced
        # A collective of the program raises a RuntimeError when a peer is gone.
        if isinstance(error, (TransportError, RuntimeError)):
            self._last_round.write(f"ends with {type(error).__name__}")
        elif asked and not isinstance(error, DivergedError) and (error or self._steps.problem()):
            self._last_round.write("was asked to stop")

    def _write_rest(self, run: RunState, error: BaseException | None) -> str | None:
        """Writes a last snapshot if steps are unsaved; returns what went wrong, or None.

        Ranks do not communicate here, since one of them may have died. They have taken the same
        steps, so all write the same one. If a rank does not, the run resumes without its residual.
        """
        held, files = max(self._resumed_at, self._writing.durable), self._files_of_rank
        well = error is None or (isinstance(error, SystemExit) and not error.code)
        if self.step == held and not (well and self._steps.is_amid):
            return None
        problem = self._steps.problem()
        if not well:
            problem = f"{type(error).__name__} ended the run"
        elif self._stop_signal.forced:
            problem = "Ctrl-C was pressed twice"
        if problem is not None:
            held = max(held, self._last_round.written)
            lost = f"steps {held + 1} to {self.step} are lost" if self.step > held else "stopped"
            # Which snapshot is the newest depends on what the other ranks have written.
            way_out = (
                f"this rank's newest snapshot is of step {held}: start the program again to resume "
                "from the newest round that any rank has saved"
                if held
                else "there is no snapshot of this rank yet, so the run starts from the beginning "
                "unless another rank has one"
            )
            log_warning("stopped", "%s: %s, because %s; %s", files, lost, problem, way_out)
            return None

        def write() -> None:
            run.writer(files, self.step)()

        self._writing.do(self.step, write)
        if run.optimizer.worker.members.is_first:
            LOG.info("%s: the run ended; its last snapshot is of step %d", files, self.step)
        return self._writing.trouble()

    def resume_talk(
        self, model: nn.Module, optimizer: LocalSGD, **parts: Any
    ) -> CommCoroutine[Resumed | None]:
        """Like `resume`, as a coroutine that the caller drives."""
        run = RunState(model, optimizer, parts)
        if isinstance(optimizer.H, Timed) and self.every_steps is not None:
            raise ConfigError(
                f"Snapshots: every_steps={self.every_steps} with H={optimizer.H!r}: ranks take "
                "unequal numbers of steps; give every=, which counts rounds"
            )
        site, place = optimizer.worker.site, optimizer.worker.place
        opened = partial(RankFiles, self._where, *place, self.keep, site.size, site.rank)
        started = yield from start(run, opened)
        files, plan = started.files, started.plan
        resumed = None if plan is None else Resumed(plan.step, optimizer.round, plan.old)
        self.step = self._resumed_at = self.step if plan is None else plan.step
        self._last = last_end(optimizer, self.step, optimizer.runner.local if plan else 0)
        self._steps, self._owner = WholeSteps(optimizer), (os.getpid(), threading.get_ident())
        self._last_round = LastRound(run, files, self._writing, self._steps, self.step)
        self._run, self._files_of_rank = run, files
        if plan is not None and not started.holds:
            # So the run also survives if the disk that it came from is the next to be lost.
            self._last_round.write_received()
        errors = sys.exc_info()[1], getattr(sys, "last_value", None)
        self._earlier_errors = [id(error) for error in errors]
        _RUNNING.add(self)
        self._stop_signal.heed()
        self._last_round.follow(self._stop_signal)
        if _sends_notes(optimizer):
            # It stays set after `close`, which ranks may call at different times.
            optimizer.runner.send_notes(partial(_note, self._stop_signal, self._writing, self.heed))
        how = f"resumed at step {self.step}, round {optimizer.round}"
        self._log_next("there is no snapshot yet" if resumed is None else how)
        return resumed

    def after_step_talk(self) -> CommCoroutine[bool]:
        """Like `after_step`, as a coroutine that the caller drives."""
        # With `Timed` ranks take unequal numbers of steps, and have only their rounds in common.
        timed = isinstance(self._known().H, Timed)
        self.step = self._known().round if timed else self.step + 1
        self._last_round.stepped(self.step)
        try:
            stop = yield from self._round_ended()
        except SnapshotError:
            # The step itself is complete, and a later snapshot may include it.
            self._steps.ended()
            raise
        self._steps.ended()
        return stop

    def _round_ended(self) -> CommCoroutine[bool]:
        """If a round has just ended, runs any due check and snapshot; returns whether to stop."""
        last, now = self._last, RoundEnd(self._count(), self.step)
        if now.count == last.count:
            return False
        self._last, due = now, self._interval.is_over(last, now)
        if not due and now.count // self.heed == last.count // self.heed:
            return False
        stop = yield from self._check(due)
        if stop:
            yield from self.take_talk()
            self.stopped = True
            if self._known().worker.members.is_first:
                LOG.info(
                    "%s: stopped after writing the snapshot of step %d; start the program again to "
                    "resume from there", self._files_of_rank, self.step,
                )  # fmt: skip
        elif due:
            yield from self._write()
            self._log_next(f"writing the snapshot of step {self.step}")
        return stop

    def _log_next(self, now: str) -> None:
        """On the first rank, logs the status `now` and when the next snapshot is due."""
        optimizer = self._known()
        if not optimizer.worker.members.is_first:
            return
        step = self._interval.next_step(self._last, optimizer)
        when = f"after {self._interval}" if step is None else f"at step {step}"
        LOG.info("%s: %s; the next snapshot is due %s", self._files_of_rank, now, when)

    def take_talk(self) -> CommCoroutine[None]:
        """Like `take`, as a coroutine that the caller drives."""
        self._known()
        yield from self._write()
        self._writing.wait()
        yield from self._meet()

    def export_talk(self, folder: str | Path, kind: Kind = "safetensors") -> CommCoroutine[None]:
        """Like `export`, as a coroutine that the caller drives."""
        optimizer = self._known()
        assert self._run is not None
        model = yield from agreed_now(self._run.model, optimizer)
        about = {"step": self.step, "round": optimizer.round}

        def write() -> None:
            if optimizer.worker.members.is_first:
                write_model(folder, model, kind, about)

        yield from all_or_raise(optimizer, write)

    def _known(self) -> LocalSGD:
        if self._run is None:
            raise ConfigError(
                "Snapshots: call resume(model, optimizer) once before the first step, even in a "
                "new run, where it finds no snapshot"
            )
        return self._run.optimizer

    def _count(self) -> int:
        optimizer = self._known()
        return self.step if optimizer.exchange.sync_mode == "scheduled" else optimizer.round

    def _check(self, due: bool) -> CommCoroutine[bool]:
        """Returns whether any rank was asked to stop; the ranks communicate only if they must."""
        noted = self._known().runner.take_noted()
        if due or not _sends_notes(self._known()):
            return (yield from self._meet())
        if noted is None:
            return False
        stop, trouble, minus_durable = noted
        if trouble:
            return (yield from self._meet())
        if minus_durable <= 0 and -minus_durable not in self._files_of_rank.complete:
            self._files_of_rank.completed(-minus_durable)
        return bool(stop)

    def _meet(self) -> CommCoroutine[bool]:
        files, trouble = self._files_of_rank, self._writing.trouble()
        info = {
            "stop": bool(self._stop_signal),
            "durable": self._writing.durable,
            "trouble": None if trouble is None else f"{files}: {trouble}"[:500],
        }
        verdict = yield from decide_together(self._known().worker, info, poll_ranks, self.step)
        if verdict["durable"] >= 0:
            files.completed(verdict["durable"])
        if verdict["trouble"]:
            raise SnapshotError(
                f"{verdict['trouble']}. All snapshots that were complete before are intact"
            )
        return bool(verdict["stop"])

    def _write(self) -> CommCoroutine[None]:
        assert self._run is not None
        # A late round writes the anchor while it runs.
        self._known().runner.finish_begun()
        yield from compare_replicas(self._known().worker)
        with self._last_round.lock:
            # Wait for the last write before copying, so that memory holds only one set of copies.
            self._writing.wait()
            try:
                write = self._run.writer(self._files_of_rank, self.step)
            except (ConfigError, OSError) as error:
                # The other ranks get this error in the next check.
                self._writing.fail(error)
                return
            round = self._known().worker.round
            self._writing.start(self.step, partial(_write_round, write, self._last_round, round))


def _write_round(write: Callable[[], None], last: LastRound, round: int) -> None:
    write()
    last.round = round


def _sends_notes(optimizer: LocalSGD) -> bool:
    """Returns whether there are other workers, and all of them run the same rounds."""
    return optimizer.worker.place[1] > 1 and optimizer.exchange.sync_mode != "scheduled"


def _note(stop: StopSignal, writing: BackgroundWriter, heed: int, round: int) -> list[int] | None:
    """Returns the status that travels with a round, or None if no check is due.

    It holds the stop flag, the write failure flag, and minus the newest step on disk. All ranks
    learn the maximum of each number.
    """
    if (round + 1) % heed:
        return None
    return [int(bool(stop)), int(writing.has_trouble), -writing.durable]


def poll_ranks(infos: list[Info]) -> Info:
    """Returns whether to stop, the newest step that all ranks have on disk, and what went wrong."""
    troubles = [
        f"rank {rank}: {info.get('trouble') or info.get('problem')}"
        for rank, info in enumerate(infos)
        if info.get("trouble") or "problem" in info
    ]
    return {
        "stop": any(info.get("stop") for info in infos),
        "durable": min(info.get("durable", -1) for info in infos),
        "trouble": troubles[0] if troubles else None,
    }


@atexit.register
def _end_all() -> None:
    """Writes last snapshots for runs whose program ends without close()."""
    for snapshots in list(_RUNNING):
        snapshots._end_unclosed()
