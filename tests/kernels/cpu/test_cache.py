"""Compiled kernels on disk: whole or not used, found by all readers, and no run depends on them."""

from __future__ import annotations

import logging
import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import numba
import numpy as np
import pytest

from thinwire.base.warning import warn_once
from thinwire.kernels.cpu import cache, support
from thinwire.kernels.cpu.cache import KernelCache, made_of

FACTOR = 3


def times(x: int) -> int:
    return FACTOR * x


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of some sources, the only one that is looked in."""
    monkeypatch.setattr(cache, "folders", lambda home: (tmp_path,))
    warn_once.cache_clear()
    return tmp_path


def kernel(function: Any = times) -> Any:
    """Returns a kernel as another process has it: nothing of it is compiled here."""
    compiled = numba.njit(function)
    compiled._cache = KernelCache(function, compiled.targetoptions)
    return compiled


def hits(compiled: Any) -> int:
    return sum(compiled._cache_hits.values())


def test_what_one_process_compiled_another_loads_for_each_type(home: Path) -> None:
    # Both have looked before either wrote, as two hosts do that start at once.
    one, two = kernel(), kernel()
    assert one(2) == 6
    assert two(2.5) == 7.5
    later = kernel()
    assert (later(2), later(2.5), hits(later)) == (6, 7.5, 2)


def test_a_torn_file_is_not_run_and_is_written_anew(home: Path) -> None:
    kernel()(2)
    (file,) = home.iterdir()
    whole = file.read_bytes()
    for torn in (whole[: len(whole) // 2], b"", whole[:-1] + b"?", bytes(len(whole))):
        file.write_bytes(torn)
        after = kernel()
        assert (after(2), hits(after)) == (6, 0)
        assert file.read_bytes() != torn
        after = kernel()
        assert (after(2), hits(after)) == (6, 1)


def test_a_kernel_is_compiled_anew_when_something_changes_that_it_is_made_of(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    before = made_of(times)
    monkeypatch.setitem(globals(), "OTHER", 1)
    assert made_of(times) == before
    monkeypatch.setitem(globals(), "FACTOR", 4)
    cache._described.cache_clear()
    assert made_of(times) != before


def test_a_kernel_is_made_of_what_the_functions_are_that_it_calls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from thinwire.kernels.cpu import codes

    caller = next(k for k in support.KERNELS if k.py_func.__name__ == "_put_rice")
    before = made_of(caller.py_func)
    monkeypatch.setitem(codes.put.py_func.__globals__, "LINE", 1)
    monkeypatch.setattr(codes.put.py_func, "__code__", times.__code__)
    cache._described.cache_clear()
    assert made_of(caller.py_func) != before
    monkeypatch.undo()
    cache._described.cache_clear()
    assert made_of(caller.py_func) == before


def test_a_kernel_that_moved_to_another_file_is_not_compiled_again(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = "\ndef inner(x):\n    return x + 1\n\ndef outer(x):\n    return 2 * inner(x)\n"
    answers = []
    for name in ("thinwire.old_place", "thinwire.new_place"):
        module = ModuleType(name)
        with monkeypatch.context() as there:
            there.setitem(sys.modules, name, module)
            exec(compile(source, f"{name}.py", "exec"), vars(module))
            module.inner = kernel(module.inner)
            outer = kernel(module.outer)
            answers.append((outer(2), hits(outer)))
        source = f"# Further down.\n{source}"
    assert answers == [(6, 0), (6, 1)]


def test_where_no_folder_can_be_written_a_kernel_runs_and_the_log_says_so_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "file"
    file.touch()
    monkeypatch.setattr(cache, "folders", lambda home: (file / "a", file / "b"))
    warn_once.cache_clear()
    with caplog.at_level(logging.WARNING, "thinwire"):
        compiled = kernel()
        assert (compiled(2), compiled(np.float32(2))) == (6, 6)
    (record,) = caplog.records
    assert "set NUMBA_CACHE_DIR" in record.getMessage()
    assert f"{file / 'a'}: Not a directory" in record.getMessage()
    assert cache.writable(tmp_path) is None


def test_a_full_disk_costs_the_file_and_not_the_run(
    home: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def replace(part: str, file: Path) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "replace", replace)
    assert kernel()(2) == 6
    assert "No space left on device" in caplog.text
    assert list(home.iterdir()) == []


PROGRAM = """
from pathlib import Path
from thinwire.kernels.cpu import cache
print(*cache.folders(Path("/sources")), sep="\\n")
"""


def folders(**environment: str) -> list[str]:
    called = [sys.executable, "-c", PROGRAM]
    env = {**os.environ, **environment}
    done = subprocess.run(called, env=env, capture_output=True, text=True, timeout=60, check=True)
    return done.stdout.split()


@pytest.mark.exhaustive
@pytest.mark.slow
def test_numbas_folder_is_taken_alone_where_it_can_be_written(tmp_path: Path) -> None:
    assert folders(NUMBA_CACHE_DIR=str(tmp_path)) == [str(tmp_path / "thinwire")]
    (tmp_path / "file").touch()
    bad = str(tmp_path / "file")
    found = folders(NUMBA_CACHE_DIR=bad, XDG_CACHE_HOME=str(tmp_path))
    assert found[:2] == [f"{bad}/thinwire", "/sources/__pycache__"]
    # Without a home, no folder is made where the program runs.
    assert folders(XDG_CACHE_HOME="~/none") == ["/sources/__pycache__"]


@pytest.mark.slow
def test_without_a_compiler_the_definition_runs_and_the_log_says_so() -> None:
    program = """
import torch, thinwire as tw
from thinwire import kernels
from thinwire.kernels import cpu
cpu.warm()
C = tw.TopK(k=2) >> tw.QSGD(bits=4)
print(kernels.active().name, C.decompress(C.compress(torch.ones(9), tw.Key(0))).sum())
try:
    kernels.use("cpu").__enter__()
except tw.ConfigError as error:
    print(error)
"""
    env = {**os.environ, "NUMBA_DISABLE_JIT": "1"}
    called = [sys.executable, "-c", program]
    done = subprocess.run(called, env=env, capture_output=True, text=True, timeout=60, check=True)
    answer, refusal = done.stdout.splitlines()
    assert answer.startswith("reference tensor(2.")
    assert "NUMBA_DISABLE_JIT" in refusal
    (warning,) = done.stderr.splitlines()
    assert "NUMBA_DISABLE_JIT" in warning
