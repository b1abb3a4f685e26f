"""A rank that is asked to stop, or has lost a peer, writes its last finished round alone."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest
import torch

import thinwire as tw
from tests.local_steps.runtime.runtime_cases import adam, backward, net, same_bits, vector
from tests.snapshots.snapshot_cases import Kept, files_of
from thinwire.snapshots import last_round
from thinwire.snapshots.export import export
from thinwire.snapshots.folder import File
from thinwire.transport.ranks import Alone

METHOD = {"H": 4, "compressor": tw.TopK(k=2), "exchange": tw.Auto()}


@pytest.fixture(autouse=True)
def _at_once(monkeypatch) -> None:
    monkeypatch.setattr(last_round, "PAUSE", 0.01)


def until(holds: Callable[[], object]) -> None:
    end = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < end
        time.sleep(0.01)


def writer_waits_in(function: str) -> bool:
    """Returns whether the writer has begun to copy a round, and has called this from there."""
    writers = [t.ident for t in threading.enumerate() if t.name == "thinwire-last-round"]
    frames = [frame for thread, frame in sys._current_frames().items() if thread in writers]
    calls = (pairwise(each.name for each in traceback.extract_stack(frame)) for frame in frames)
    return any(("_copy", function) in each for each in calls)


class Line(Alone):
    """Calls `before` ahead of each frame."""

    before: Callable[[], None] | None = None

    def sendrecv(self, step):
        if self.before is not None:
            self.before()
        return super().sendrecv(step)


class Program:
    """One worker with a schedule and a generator, in a thread-safe way for nobody."""

    def __init__(self, folder: Path, seed: int = 0, attached: bool = False, **more) -> None:
        self.model, self.line, self.noise = net(seed), Line(), torch.Generator().manual_seed(seed)
        self.inner = adam(self.model.parameters())
        made = tw.attach if attached else tw.LocalSGD
        self.rounds = made(self.model, self.inner, group=self.line, **METHOD, **more)
        self.optimizer = self.inner if attached else self.rounds
        self.schedule = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.snapshots = tw.Snapshots(folder)
        parts = {"schedule": self.schedule, "noise": self.noise}
        self.resumed = self.snapshots.resume(self.model, self.rounds, **parts)

    def train(self, steps: int) -> Program:
        while self.snapshots.step < steps and not self.snapshots.stopped:
            backward(self.model, 0, int(torch.randint(99, (), generator=self.noise)))
            self.optimizer.step()
            self.schedule.step()
            self.snapshots.after_step()
        return self

    def die(self) -> None:
        self.snapshots._stop_signal.forced = True
        self.snapshots.__exit__(None, KeyboardInterrupt(), None)

    def held(self) -> tuple:
        rounds, rate = self.rounds, self.inner.param_groups[0]["lr"]
        parts = self.schedule.last_epoch, self.noise.get_state()
        return rounds.anchor, rounds.residual, rounds.position, rate, *parts


def check_resumes_at_step_8(folder: Path) -> None:
    calm, again = Program(folder / "calm").train(8), Program(folder, seed=1)
    assert again.resumed == tw.Resumed(8, 2, 1)
    same_bits(again.held(), calm.held())
    same_bits(vector(again.model), vector(calm.model))
    again.die()
    calm.die()


def test_a_signal_in_a_long_evaluation_saves_the_round_and_not_the_weights_shown(tmp_path, caplog):
    program = Program(tmp_path).train(10)
    with torch.no_grad():
        program.model[0].weight.fill_(7.0)
    signal.raise_signal(signal.SIGTERM)
    until(lambda: "has written its last finished round: round 2, step 8" in caplog.text)
    program.die()
    check_resumes_at_step_8(tmp_path)
    export(tmp_path, tmp_path / "out")


@pytest.mark.parametrize("attached", [False, True])
def test_a_signal_reaches_a_rank_whose_main_thread_runs_no_handler(tmp_path, attached) -> None:
    program = Program(tmp_path, attached=attached).train(11)

    def wait_as_gloo_does() -> None:
        signal.signal(signal.SIGTERM, lambda *_: None)
        os.kill(os.getpid(), signal.SIGTERM)
        until(lambda: list(tmp_path.glob("*.tws")))
        raise KeyboardInterrupt

    program.line.before = wait_as_gloo_does
    with pytest.raises(KeyboardInterrupt):
        program.train(12)
    program.die()
    check_resumes_at_step_8(tmp_path)


def test_nothing_is_copied_in_the_middle_of_a_step(tmp_path: Path) -> None:
    program = Program(tmp_path).train(9)

    def half_taken() -> None:
        moments = program.inner.state[program.model[0].weight]["exp_avg"]
        kept = moments.clone()
        moments.fill_(float("inf"))
        program.snapshots.stop()
        until(lambda: files_of(tmp_path) or writer_waits_in("wait"))
        assert files_of(tmp_path) == []
        moments.copy_(kept)

    program.optimizer.step(half_taken)
    until(lambda: list(tmp_path.glob("*.tws")))
    program.die()
    again = Program(tmp_path)
    assert all(held["exp_avg"].isfinite().all() for held in again.inner.state.values())
    again.die()


def test_nothing_is_copied_while_a_round_is_committed(tmp_path: Path, monkeypatch) -> None:
    program, store = Program(tmp_path).train(7), tw.local_steps.runtime.round.Round._commit

    def slow(round, *given):
        program.snapshots.stop()
        until(lambda: files_of(tmp_path) or writer_waits_in("__enter__"))
        assert files_of(tmp_path) == []
        return store(round, *given)

    monkeypatch.setattr(tw.local_steps.runtime.round.Round, "_commit", slow)
    backward(program.model, 0, 0)
    program.optimizer.step()
    until(lambda: list(tmp_path.glob("*.tws")))
    program.die()
    same_bits((again := Program(tmp_path)).rounds.anchor, program.rounds.anchor)
    assert again.resumed == tw.Resumed(8, 2, 1)
    again.die()


@pytest.mark.parametrize("late", [0, 2])
@pytest.mark.parametrize("error", [tw.PeerLost(1, "closed"), tw.RoundTimeout(1, "30 s")], ids=repr)
def test_a_lost_peer_leaves_the_round_on_the_disk_before_its_error(tmp_path, caplog, error, late):
    program = Program(tmp_path, late=late).train(11)

    def fail() -> None:
        raise error

    program.line.before = fail
    with pytest.raises(type(error)):
        program.train(16)
    assert files_of(tmp_path) == [File(8, 1, 0).name]
    assert f"cannot reach its peers ({type(error).__name__}), and has written" in caplog.text
    program.die()
    again = Program(tmp_path, seed=1, late=late)
    assert (again.resumed, again.schedule.last_epoch) == (tw.Resumed(8, 2, 1), 8)
    same_bits(vector(again.model), program.rounds.anchor)
    again.train(20).die()


def test_if_the_grace_suffices_the_stop_is_bit_identical(tmp_path: Path) -> None:
    program = Program(tmp_path).train(9)
    signal.raise_signal(signal.SIGTERM)
    until(lambda: list(tmp_path.glob("*.tws")))
    assert program.train(99).snapshots.step == 12
    program.snapshots.close()
    again, calm = Program(tmp_path, seed=1).train(19), Program(tmp_path / "calm").train(19)
    same_bits((again.held(), vector(again.model)), (calm.held(), vector(calm.model)))
    calm.die()
    again.die()


def test_signals_go_on_to_an_event_loop_and_no_thread_is_left(tmp_path: Path) -> None:
    out, into = os.pipe()
    os.set_blocking(into, False)
    before, threads = signal.set_wakeup_fd(into), set(threading.enumerate())
    try:
        program = Program(tmp_path)
        signal.raise_signal(signal.SIGTERM)
        assert os.read(out, 1) == bytes([signal.SIGTERM])
        program.die()
    finally:
        assert signal.set_wakeup_fd(before) == into
        os.close(out)
        os.close(into)
    assert set(threading.enumerate()) <= threads


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_signal_to_a_loaders_process_is_none_to_the_rank(tmp_path: Path) -> None:
    program = Program(tmp_path)
    if not (child := os.fork()):
        signal.raise_signal(signal.SIGTERM)
        os._exit(0)
    os.waitpid(child, 0)
    assert not program.train(8).snapshots.stopped
    program.die()


def test_a_run_that_is_cut_off_again_and_again_does_not_fill_the_disk(tmp_path: Path) -> None:
    for _ in range(6):
        run = Kept(tmp_path, **METHOD, every=50).steps(5)
        for keeper in run.keepers:
            keeper.__exit__(None, tw.PeerLost(0, "closed"), None)
    assert sorted({File.of(name).step for name in files_of(tmp_path)}) == [16, 20, 24]
