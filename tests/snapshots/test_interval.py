"""When snapshots are written: at rounds or steps, and at a run's end, whoever ends it and how."""

from __future__ import annotations

import gc
import logging
import signal
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
import torch

import thinwire as tw
from tests.helpers import forked
from tests.local_steps.runtime.runtime_cases import same_bits, whole_state
from tests.snapshots.snapshot_cases import Kept, files_of, in_memory
from thinwire.snapshots.folder import File

METHOD = {"H": 4, "compressor": tw.TopK(k=2), "exchange": tw.Auto()}


def steps_in(folder: Path) -> list[int]:
    return sorted({File.of(name).step for name in files_of(folder)})


def worker(seed: int = 0, **settings) -> tuple[torch.nn.Module, tw.LocalSGD]:
    torch.manual_seed(seed)
    model = torch.nn.Linear(3, 1)
    inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    return model, tw.LocalSGD(model, inner, **{**METHOD, **settings})


def train(snapshots: tw.Snapshots, model, optimizer, steps: int) -> None:
    while snapshots.step < steps:
        optimizer.zero_grad()
        x = torch.randn(4, 3, generator=torch.Generator().manual_seed(snapshots.step))
        model(x).square().mean().backward()
        optimizer.step()
        snapshots.after_step()


def test_every_counts_rounds_and_every_steps_local_steps(tmp_path: Path) -> None:
    Kept(tmp_path / "rounds", **METHOD, every=2, keep=9).steps(20).close()
    assert steps_in(tmp_path / "rounds") == [8, 16, 20]
    Kept(tmp_path / "steps", **METHOD, every=None, every_steps=10, keep=9).steps(32).close()
    assert steps_in(tmp_path / "steps") == [12, 20, 32]


def test_both_intervals_are_one_clear_error() -> None:
    with pytest.raises(tw.ConfigError, match=r"every=50 and every_steps=400 are both given.*one"):
        tw.Snapshots("runs", every=50, every_steps=400)
    with pytest.raises(tw.ConfigError, match="every_steps is 0"):
        tw.Snapshots("runs", every_steps=0)


@pytest.mark.slow
@pytest.mark.in_ci("{'every': 3}-{'H': 3}")
@pytest.mark.parametrize(
    "method",
    [
        {"H": 3},
        {"H": ((0, 1), (2, 5))},
        {"H": 4, "late": 2},
        {"H": 5, "fragments": 2, "late": 1},
        {**tw.qsparse_async(H=tw.RandomGaps(3))},
    ],
    ids=str,
)
@pytest.mark.parametrize("interval", [{"every": 3}, {"every": None, "every_steps": 7}], ids=str)
def test_the_log_says_at_which_step_the_next_one_is_due(caplog, method, interval) -> None:
    caplog.set_level(logging.INFO, "thinwire")
    folder = in_memory()
    arguments = {"compressor": tw.TopK(k=2), "exchange": tw.Gather(), **method, **interval}

    def announced() -> list[int]:
        texts = [r.getMessage() for r in caplog.records]
        return [int(t.rsplit(" ", 1)[1]) for t in texts if "the next snapshot is due at step" in t]

    def written() -> list[int]:
        texts = [r.getMessage() for r in caplog.records]
        found = [t.partition("writing the snapshot of step ")[2] for t in texts]
        return [int(t.partition(";")[0]) for t in found if t]

    Kept(folder, **arguments).steps(41).close()
    before = written()
    assert before
    assert announced()[:-1] == before
    caplog.clear()
    Kept(folder, **arguments).steps(40).close()
    assert announced()[:-1] == written()
    assert announced()[0] > 41


@pytest.mark.parametrize("steps", [3, 7])
def test_a_run_that_ends_between_snapshots_goes_on_where_it_ended(tmp_path: Path, steps) -> None:
    calm = Kept(in_memory(), **METHOD, every=50).steps(10)
    Kept(tmp_path, **METHOD, every=50).steps(steps).close()
    again = Kept(tmp_path, start=1, **METHOD, every=50)
    assert again.done == steps
    same_bits(whole_state(again.steps(10 - steps)), whole_state(calm))
    again.close()


def test_a_rank_that_is_gone_holds_up_nobody_and_its_set_does_not_count(tmp_path, caplog) -> None:
    run = Kept(tmp_path, **METHOD).steps(6)
    run.settle()
    run.keepers[0].close()
    with pytest.raises(RuntimeError), run.keepers[1]:
        raise RuntimeError
    assert "steps 5 to 6 are lost, because RuntimeError ended the run" in caplog.text
    assert "this rank's newest snapshot is of step 4: start the program again" in caplog.text
    again = Kept(tmp_path, **METHOD)
    assert again.done == 4
    assert "steps [6] are not on every rank" in caplog.text
    again.close()


@pytest.mark.parametrize("how", ["with", "closing", "amid a step", "Ctrl-C amid a step"])
def test_after_an_error_nothing_is_written_and_the_log_says_so(tmp_path, caplog, how) -> None:
    model, optimizer = worker()
    snapshots = tw.Snapshots(tmp_path)
    snapshots.resume(model, optimizer)
    train(snapshots, model, optimizer, 2)
    error = KeyboardInterrupt if how.startswith("Ctrl-C") else ValueError

    def fail(*given) -> None:
        raise error

    if how == "with":
        with pytest.raises(error), snapshots:
            fail()
    elif how == "closing":
        with pytest.raises(error), closing(snapshots):
            fail()
    else:
        optimizer.inner.register_step_post_hook(fail)
        with pytest.raises(error):
            train(snapshots, model, optimizer, 3)
        snapshots.close()
    assert files_of(tmp_path) == []
    assert "are lost, because" in caplog.text


def test_a_run_inside_an_error_handler_ends_well(tmp_path: Path) -> None:
    """As where a program tries again after its first attempt failed."""
    model, optimizer = worker()
    try:
        raise ValueError
    except ValueError:
        snapshots = tw.Snapshots(tmp_path)
        snapshots.resume(model, optimizer)
        train(snapshots, model, optimizer, 2)
        snapshots.close()
    assert steps_in(tmp_path) == [2]


def test_other_weights_in_the_model_are_not_taken_for_the_runs(tmp_path: Path, caplog) -> None:
    model, optimizer = worker()
    best = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    with tw.Snapshots(tmp_path) as snapshots:
        snapshots.resume(model, optimizer)
        train(snapshots, model, optimizer, 2)
        model.load_state_dict(best)
    assert files_of(tmp_path) == []
    assert "other weights into the model since then. Call close() before" in caplog.text


def test_an_evaluation_and_a_last_round_before_the_end_are_fine(tmp_path: Path, caplog) -> None:
    model, optimizer = worker()
    with tw.Snapshots(tmp_path) as snapshots:
        snapshots.resume(model, optimizer)
        train(snapshots, model, optimizer, 2)
        with optimizer.agreed_model():
            model(torch.ones(1, 3))
        optimizer.finish()
    assert steps_in(tmp_path) == [2]
    model, optimizer = worker(1)
    with tw.Snapshots(tmp_path) as snapshots:
        assert snapshots.resume(model, optimizer) == tw.Resumed(2, 1, 1)
    assert "is saved, because" not in caplog.text


def test_steps_without_after_step_are_not_lost_in_silence(tmp_path: Path, caplog) -> None:
    model, optimizer = worker()
    with tw.Snapshots(tmp_path) as snapshots:
        snapshots.resume(model, optimizer)
        model(torch.ones(1, 3)).sum().backward()
        optimizer.step()
    assert "after_step() was not called after it; there is no snapshot" in caplog.text


def test_a_program_that_lets_go_of_its_snapshots_has_ended_its_run(tmp_path: Path) -> None:
    def program(steps: int) -> tw.Resumed | None:
        model, optimizer = worker()
        snapshots = tw.Snapshots(tmp_path)
        resumed = snapshots.resume(model, optimizer)
        train(snapshots, model, optimizer, steps)
        return resumed

    assert program(3) is None
    gc.collect()
    assert steps_in(tmp_path) == [3]
    assert program(4) == tw.Resumed(3, 0, 1)


PROGRAM = """
import sys, torch, thinwire as tw
model = torch.nn.Linear(3, 1)
optimizer = tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), H=4)
snapshots = tw.Snapshots(sys.argv[1])
snapshots.resume(model, optimizer)
for _ in range(3):
    model(torch.ones(1, 3)).sum().backward()
    optimizer.step()
    snapshots.after_step()
if sys.argv[2] == "fails":
    raise ValueError
"""


@pytest.mark.exhaustive
def test_a_program_that_ends_without_close_has_its_last_steps_in_a_snapshot(tmp_path) -> None:
    for how, steps in (("fails", []), ("ends", [3])):
        command = [forked.python(), "-c", PROGRAM, str(tmp_path), how]
        subprocess.run(command, check=how == "ends", capture_output=True, timeout=240)
        assert steps_in(tmp_path) == steps


def test_ctrl_c_stops_after_a_snapshot_and_at_once_when_it_comes_twice(tmp_path, caplog) -> None:
    model, optimizer = worker(H=1)
    with tw.Snapshots(tmp_path / "once", every=9, signals=(signal.SIGINT,)) as snapshots:
        snapshots.resume(model, optimizer)
        signal.raise_signal(signal.SIGINT)
        train(snapshots, model, optimizer, 1)
        assert snapshots.stopped
    assert steps_in(tmp_path / "once") == [1]
    model, optimizer = worker()
    snapshots = tw.Snapshots(tmp_path / "twice", signals=(signal.SIGINT,))
    snapshots.resume(model, optimizer)
    train(snapshots, model, optimizer, 2)
    signal.raise_signal(signal.SIGINT)
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)
    snapshots.close()
    assert files_of(tmp_path / "twice") == []
    assert "because Ctrl-C was pressed twice; there is no snapshot" in caplog.text
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_another_number_of_workers_resumes_in_the_middle_of_a_round(tmp_path) -> None:
    before = Kept(tmp_path, **METHOD).steps(6)
    before.close()
    other = Kept(tmp_path, 3, start=1, **METHOD)
    assert other.resumed == [tw.Resumed(6, 1, 2)] * 3
    old, new = (
        [shell.worker.state_of(net) for shell, net in zip(run.shells, run.nets, strict=True)]
        for run in (before, other)
    )
    same_bits(new, [*old, old[0]])
    other.close()
    same = Kept(tmp_path, **METHOD)
    assert same.done == 6
    same.close()


@pytest.mark.exhaustive
@pytest.mark.parametrize("N", [1, 2, 3, 5])
def test_byte_counts_go_on_whatever_the_number_of_workers(N: int) -> None:
    folder = in_memory()
    run = Kept(folder, 3, **METHOD).steps(8)
    before = [shell.stats.state_dict() for shell in run.shells]
    run.close()
    again = Kept(folder, N, start=1, **METHOD)
    after = [shell.stats for shell in again.shells]
    if N == 3:
        assert [a.framed["SAID"] for a in after] == [b["framed"]["SAID"] for b in before]
    for count in ("framed", "sent", "received"):
        total = sum(b[count].get("SAID", 0) for b in before)
        assert sum(getattr(a, count)["SAID"] for a in after) == total
    again.steps(4)
    assert after[0].framed["SAID"] > 0
    again.close()
