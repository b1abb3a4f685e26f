"""Without one of Numba's private names, kernels run in plain torch or are compiled each time."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import numba
import pytest
import torch

import thinwire as tw
from thinwire import kernels
from thinwire.base.private_apis import numba as internals
from thinwire.kernels import cpu
from thinwire.kernels.cpu import cache, support

CACHED = internals.cannot_compile, internals._missing_to_cache, kernels._default, kernels._table


def double(x: int) -> int:
    return 2 * x


@pytest.fixture(autouse=True)
def _fresh(monkeypatch, tmp_path: Path) -> Iterator[None]:
    monkeypatch.setattr(cache, "folders", lambda home: (tmp_path,))
    for function in CACHED:
        function.cache_clear()
    yield
    for function in CACHED:
        function.cache_clear()


def remove(monkeypatch, path: str) -> None:
    """Removes a name such as "core.serialize:dumps" from Numba."""
    module, _, attributes = path.partition(":")
    holder, _, name = attributes.rpartition(".")
    monkeypatch.delattr(internals.find(f"{module}:{holder}"), name)


def test_this_numba_has_all_names() -> None:
    assert (internals.cannot_compile(), internals._missing_to_cache()) == ("", "")


@pytest.mark.parametrize("path", [*internals.TO_COMPILE[:-2], "core.registry:cpu_target"])
def test_without_a_name_to_compile_the_reference_kernels_run(monkeypatch, caplog, path) -> None:
    remove(monkeypatch, path)
    assert kernels.active().name == "reference"
    assert f"numba {numba.__version__} has no numba.{path.replace(':', '.')}" in caplog.text
    assert support.kernel(double) is double
    assert not cache.processor_has("avx2")
    C = tw.TopK(k=2)
    assert C.decompress(C.compress(torch.arange(4.0), tw.Key(0))).tolist() == [0, 0, 2, 3]
    with pytest.raises(tw.ConfigError, match='pip install "numba=='), kernels.use("cpu"):
        pass


@pytest.mark.parametrize("path", internals.TO_CACHE)
def test_without_a_name_of_the_cache_a_kernel_does_not_use_it(monkeypatch, caplog, path) -> None:
    remove(monkeypatch, path)
    assert not isinstance(support.kernel(double)._cache, cache.KernelCache)
    assert f"has no numba.{path.replace(':', '.')}, so each process compiles" in caplog.text


def test_an_intrinsic_that_hides_its_function_switches_the_cache_off(monkeypatch, caplog) -> None:
    monkeypatch.setattr(internals, "intrinsic", lambda function: SimpleNamespace(_new=function))
    assert not isinstance(support.kernel(double)._cache, cache.KernelCache)
    assert "has no Intrinsic._defn" in caplog.text


def test_a_kernel_without_a_place_for_the_cache_is_warned_of(caplog) -> None:
    internals.set_cache(SimpleNamespace(), object())
    assert "has no Dispatcher._cache" in caplog.text


@pytest.mark.in_ci("core.compiler:CompileResult._rebuild")
@pytest.mark.parametrize("path", internals.TO_CACHE[1:4])
def test_a_function_with_other_arguments_costs_the_cache_and_not_the_run(
    monkeypatch, caplog, path: str
) -> None:
    if "_reduce" not in path:
        assert support.kernel(double)(1) == 2
        monkeypatch.setattr(cache, "serialized", lambda compiled: None)  # Only loading is tried.
    module, _, attributes = path.partition(":")
    holder, _, name = attributes.rpartition(".")
    monkeypatch.setattr(internals.find(f"{module}:{holder}"), name, lambda: None)
    assert support.kernel(double)(2) == 4
    assert f"{name} that thinwire can call" in caplog.text


def test_the_users_folder_is_found_without_numba(monkeypatch, caplog) -> None:
    remove(monkeypatch, "misc.appdirs:AppDirs")
    assert internals.user_cache_folder() == os.path.expanduser("~/.cache/numba")
    assert "has no numba.misc.appdirs" in caplog.text


def test_a_kernel_that_does_not_compile_is_explained(monkeypatch) -> None:
    def compile_all() -> None:
        raise numba.TypingError("no such type")

    monkeypatch.setattr(cpu, "compile_all", compile_all)
    with pytest.raises(
        tw.ConfigError, match=r"fails to compile.*NUMBA_DISABLE_JIT=1.*no such type"
    ):
        cpu.warm()


@pytest.mark.exhaustive
def test_a_program_trains_if_the_names_are_missing_from_its_start() -> None:
    program = """
import numba.cpython.unsafe.numbers as numbers, numba.core.caching as caching, torch
del numbers.trailing_zeros, caching.NullCache
import thinwire as tw
model = torch.nn.Linear(4, 1)
optimizer = tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), H=1)
model(torch.ones(4)).backward()
optimizer.step()
print(optimizer.round, tw.kernels.active().name)
"""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False
    )
    assert done.stdout == "1 reference\n", done.stderr
    assert "has no numba.cpython.unsafe.numbers.trailing_zeros" in done.stderr
