"""A fresh installation trains at once, and leaves neither a process nor other bits behind."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

import thinwire as tw
from tests.helpers.waiting import until
from thinwire import kernels
from thinwire.base import host
from thinwire.kernels import meanwhile
from thinwire.kernels.cpu import cache, support


class Waiting(meanwhile.Compiler):
    """A compiler that another rank runs, and that is never done unless a test says so."""

    def compiled(self) -> bool:
        return self.done

    def attend(self) -> None:
        pass


@pytest.fixture
def waiting(monkeypatch: pytest.MonkeyPatch) -> Iterator[Waiting]:
    compiler = Waiting()
    monkeypatch.setattr(meanwhile, "_compiler", compiler)
    kernels._uncompiled.cache_clear()
    meanwhile._explain.cache_clear()
    yield compiler
    kernels._uncompiled.cache_clear()


def test_until_kernels_are_compiled_plain_torch_runs_and_then_they_do(waiting: Waiting) -> None:
    v, starts = torch.tensor([1.0, -3.0]), host.ints([0, 2])
    before = kernels.active()
    assert before.name == "cpu"
    assert before is not kernels._table("cpu", host.CPU)
    with kernels.use("cpu") as chosen:
        assert kernels.active() is chosen is kernels._table("cpu", host.CPU)
    assert before.topk(v, starts, host.ints([1])).tolist() == [1]
    waiting.done = True
    assert kernels.active() is kernels._table("cpu", host.CPU)
    assert before.topk(v, starts, host.ints([1])).tolist() == [1]


def test_gradients_wait_for_no_kernel_but_their_own(waiting: Waiting) -> None:
    assert kernels.for_gradients(host.CPU) is kernels._table("cpu", host.CPU)


def calls(operation: str = "topk") -> tuple[Any, list[str]]:
    ran: list[str] = []
    first = meanwhile.first_calls(
        operation, lambda *given: ran.append("plain"), lambda *given: ran.append("fast")
    )
    return first, ran


def test_what_takes_longer_than_compiling_it_is_compiled_here_and_the_log_says_so_once(
    waiting: Waiting, caplog: pytest.LogCaptureFixture
) -> None:
    first, ran = calls("decode_codes")
    caplog.set_level("INFO", "thinwire")
    for n in (1000, 10**8, 10**8):
        first(torch.empty(0), n, 4, 14)
    assert ran == ["plain", "fast", "fast"]
    (record,) = caplog.records
    assert "the first rounds are slower" in record.getMessage()
    assert record.levelname == "INFO"


def test_an_operation_that_has_taken_long_in_all_is_compiled_here(
    waiting: Waiting, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, ran = calls()
    monkeypatch.setattr(meanwhile, "PATIENCE", 1e-6)
    for _ in range(2):
        first(torch.zeros(1))
    assert ran == ["plain", "fast"]


def trained(waiting: Waiting, *done: bool) -> list[torch.Tensor]:
    """Runs a round for each of `done`, which says whether kernels are compiled by then."""
    models = [torch.nn.Linear(40, 30) for _ in range(2)]
    workers = []
    for rank, model in enumerate(models):
        for p in model.parameters():
            torch.nn.init.constant_(p, 0.5)
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        compressor = tw.TopK(density=0.1) >> tw.QSGD(bits=4)
        settings = {"compressor": compressor, "exchange": tw.Gather(), "group": tw.Seat(rank, 2)}
        workers.append(tw.LocalSGD(model, inner, **settings))
    cluster = tw.LockStep(workers)
    for at, waiting.done in enumerate(done):
        for rank, model in enumerate(models):
            g = torch.Generator().manual_seed(2 * at + rank)
            with torch.no_grad():
                for p in model.parameters():
                    p.add_(torch.randn(p.shape, generator=g))
        cluster.sync()
    residuals = [worker.residual for worker in workers if worker.residual is not None]
    return [p.detach() for model in models for p in model.parameters()] + residuals


def test_rounds_in_place_have_the_same_bits_before_and_after_the_change(waiting: Waiting) -> None:
    changed, compiled = trained(waiting, False, False, True), trained(waiting, True, True, True)
    assert len(changed) == 6
    assert all(torch.equal(a, b) for a, b in zip(changed, compiled, strict=True))
    assert not torch.equal(changed[0], trained(waiting, True, True)[0])


@pytest.fixture
def cold(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[meanwhile.Compiler]:
    """A compiler that finds an empty folder."""
    monkeypatch.setattr(cache, "folders", lambda home: (tmp_path,))
    compiler = meanwhile.Compiler()
    yield compiler
    compiler.end()


def test_a_process_that_fails_leaves_compiling_to_this_one_and_the_log_says_so(
    cold: meanwhile.Compiler, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(meanwhile, "PROGRAM", "raise SystemExit(3)")
    cold.attend()
    until(lambda: not cold._compiling(), 60.0)
    assert not cold.done
    cold.attend()
    assert cold.compiled()
    assert "exit code 3" in caplog.text


def test_without_a_second_process_this_one_compiles(
    cold: meanwhile.Compiler, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(sys, "executable", None)
    cold.attend()
    assert cold.compiled()
    assert "cannot be compiled in a second process" in caplog.text


def test_one_of_several_ranks_has_kernels_compiled_and_another_takes_over(
    cold: meanwhile.Compiler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(meanwhile, "PROGRAM", "import time; time.sleep(60)")
    other = meanwhile.Compiler()
    cold.attend()
    other.attend()
    assert cold._compiling()
    assert other._process is None
    cold.end()
    other.attend()
    assert other._compiling()
    other.end()


def test_where_no_folder_can_be_written_kernels_are_compiled_for_this_process_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache, "writable", lambda home: None)
    added: list[Path] = []
    monkeypatch.setattr(cache, "add_temporary", added.append)
    monkeypatch.setattr(support, "complete", lambda: False)
    monkeypatch.setattr(meanwhile, "PROGRAM", "import time; time.sleep(60)")
    compiler = meanwhile.Compiler()
    compiler.attend()
    (folder,) = added
    assert folder.parent.stat().st_mode & 0o777 == 0o700
    compiler.end()
    assert not folder.parent.exists()


def test_a_note_says_that_all_is_compiled_once_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert support.complete()
    monkeypatch.setattr(cache, "folders", lambda home: (tmp_path,))
    assert not support.complete()
    support.note_complete()
    assert not support.complete(), "no kernel is in that folder"


PROGRAM = """
import os, signal, sys
import torch
from thinwire.base import host
from thinwire import kernels
from thinwire.kernels import meanwhile
print(kernels.active().topk(torch.ones(3), host.ints([0, 3]), host.ints([1])).tolist())
if sys.argv[1] == "fork":
    if (child := os.fork()) == 0:
        sys.exit()
    os.waitpid(child, 0)
    assert meanwhile._compiler._compiling(), "a forked child ends only what it started"
print(meanwhile._compiler._process.pid, flush=True)
if sys.argv[1] == "SIGKILL":
    os.kill(os.getpid(), signal.SIGKILL)
if sys.argv[1] == "SIGINT":
    signal.raise_signal(signal.SIGINT)
"""


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="looks for a process in /proc")
@pytest.mark.parametrize("end", ["fork", "SIGINT", "SIGKILL"])
def test_a_program_that_ends_early_leaves_no_process_behind(tmp_path: Path, end: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, end], env={**os.environ, "NUMBA_CACHE_DIR": str(tmp_path)},
        capture_output=True, text=True, timeout=300, check=False,
    )  # fmt: skip
    code = {"fork": 0, "SIGINT": -signal.SIGINT, "SIGKILL": -signal.SIGKILL}[end]
    assert done.returncode == code, done.stderr
    answer, compiling = done.stdout.splitlines()
    assert answer == "[0]"
    stat = Path(f"/proc/{compiling}/stat")
    # Nobody's child may be a zombie until somebody looks.
    until(lambda: not stat.exists() or ") Z" in stat.read_text(), 60.0)
