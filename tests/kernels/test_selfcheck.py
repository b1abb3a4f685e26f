"""Each kernel is tried on a device before it is trusted; if one fails, rounds stay on the host."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Iterator
from subprocess import CalledProcessError
from typing import Any

import numpy as np
import pytest
import torch

from thinwire import kernels
from thinwire.base import host
from thinwire.errors import ConfigError
from thinwire.kernels import Entries, selfcheck
from thinwire.kernels.selfcheck import trials

pytest.importorskip("triton", minversion="3.6")
if torch.cuda.is_available():
    pytest.skip("here is a real device: tests/integration/gpu", allow_module_level=True)

from tests.local_steps.runtime import impostor
from tests.local_steps.runtime.impostor import CUDA
from thinwire.kernels import gpu
from thinwire.kernels.gpu import select, support
from thinwire.kernels.gpu.support import Aligned, Number, Pointer

pytestmark = pytest.mark.filterwarnings("ignore:(overflow|invalid value):RuntimeWarning")


@pytest.fixture
def untried(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Has the impostor's kernels tried anew, as a new process does."""
    kernels._table.cache_clear()
    monkeypatch.setattr(impostor, "failure", functools.cache(kernels.device_failure.__wrapped__))
    yield
    kernels._table.cache_clear()  # Of kernels that a test has broken.


def failing(error: Exception) -> Any:
    def fail(*given: object, **more: object) -> None:
        raise error

    return fail


@pytest.mark.exhaustive
def test_a_device_whose_kernels_agree_is_used(caplog: pytest.LogCaptureFixture) -> None:
    with impostor.impostor():
        assert kernels.usable(CUDA) == CUDA
        assert kernels.active(CUDA).name == "gpu"
    assert not caplog.records


def test_every_operation_that_runs_on_a_device_is_tried() -> None:
    on_cpu = {"encode_codes", "decode_codes", *gpu.CPU_FALLBACK}
    assert set(trials()) == set(kernels.OPERATIONS) - on_cpu


@pytest.mark.exhaustive
@pytest.mark.slow
def test_every_variant_that_the_default_compiles_is_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    launched: set[tuple[object, ...]] = set()

    def note(function: Any, programs: int, *given: Any, **constants: Any) -> None:
        # Triton compiles for the constants, the types, and the alignment of some pointers.
        kinds = function.fn.__annotations__.values()
        pointers = tuple(
            (x.dtype, kind == "Aligned" and x.storage_offset() * x.element_size() % 16 > 0)
            for x, kind in zip(given, kinds, strict=False)
            if isinstance(x, torch.Tensor)
        )
        if programs:
            launched.add((function.fn.__name__, *sorted(constants.items()), pointers))

    monkeypatch.setattr(impostor, "count_launch", note)
    with impostor.impostor(interpreted=False):
        for _, trial in (*trials().items(), *selfcheck.variants()):
            # Kernels are only noted here, so the host may refuse what they have left.
            with contextlib.suppress(RuntimeError):
                trial(kernels.active(CUDA), lambda tensor: tensor.to(CUDA, copy=True))
        tried = launched.copy()
        launched.clear()
        odd = [[(7,), (n,)] for n in (33, 201, 777, 3001, 8001)]
        for shapes in (*odd, [(3,), (301, 301), (9001,), (5, 7)]):
            list(impostor.rounds_of_the_default(shapes, 2))
        with impostor.as_large_models():
            for N in (2, 5):
                list(impostor.rounds_of_the_default([(3,), (101, 101), (901,), (5, 7)], N))
    assert len(launched) > 30
    assert launched - tried == set()


def test_only_a_pointer_that_is_marked_is_compiled_for_each_alignment(monkeypatch) -> None:
    def function(a: Pointer, n: Number, b: Aligned) -> None: ...

    monkeypatch.setattr(support.triton, "jit", lambda _, do_not_specialize: do_not_specialize)
    assert support.kernel(function) == ["a", "n"]


def test_a_kernel_that_fails_on_long_groups_alone_is_noticed(monkeypatch) -> None:
    monkeypatch.setattr(selfcheck, "trials", lambda *_: {})
    monkeypatch.setattr(selfcheck, "HELD", selfcheck.HELD[-1:])
    monkeypatch.setattr(select, "_select_by_digits", failing(RuntimeError("out of resources")))
    table = kernels._table("gpu", host.CPU)
    assert selfcheck.fault(table, torch.clone).startswith("topk of 8193 entries fails: Runtime")


def test_a_variant_that_fails_in_a_round_names_itself_and_the_way_out() -> None:
    class Broken:
        __name__ = "_sift"

        def __getitem__(self, grid: object) -> Any:
            return failing(OSError(28, "No space left on device"))

    words = r"_sift with \{'SIZE': 64\} fails on cpu: .*TRITON_CACHE_DIR.*use\(.cpu.\)"
    with pytest.raises(ConfigError, match=words):
        support.launch(Broken(), 1, torch.ones(1), SIZE=64)


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        (RuntimeError("Failed to find C compiler"), "Failed to find C compiler"),
        (CalledProcessError(1, "gcc"), "install python3-dev"),
        (PermissionError(13, "Permission denied", "/.triton"), "TRITON_CACHE_DIR"),
    ],
)
@pytest.mark.usefixtures("untried")
def test_a_kernel_that_does_not_start_leaves_rounds_on_the_host_with_one_warning(
    error: Exception,
    advice: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(gpu, "words", failing(error))
    with impostor.impostor(), caplog.at_level(logging.WARNING, "thinwire"):
        assert kernels.usable(CUDA) == kernels.usable(CUDA) == host.CPU
        # A vector that is there all the same is served by way of the host.
        there = torch.ones(3).to(CUDA)
        assert kernels.active(CUDA).topk(there, host.ints([0, 3]), host.ints([1])).device == CUDA
        with kernels.use("gpu"):
            assert kernels.usable(CUDA) == CUDA
            with pytest.raises(type(error)):
                kernels.active(CUDA).words(3, (1, 2))
    (record,) = caplog.records
    assert "cuda:0" in record.getMessage()
    assert advice in record.getMessage()


@pytest.mark.exhaustive
@pytest.mark.usefixtures("untried")
def test_a_division_that_loses_subnormals_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    import triton
    from triton.runtime.interpreter import InterpreterBuilder

    def normal(x: Any) -> Any:
        return np.where(np.abs(x) < np.finfo(np.float32).tiny, np.float32(0), x)

    def divide(builder: Any, a: Any, b: Any) -> Any:
        return builder.binary_op(a, b, lambda x, y: np.divide(normal(x), normal(y)))

    monkeypatch.setattr(InterpreterBuilder, "create_precise_divf", divide)
    monkeypatch.setattr(triton, "__version__", "3.5.1")
    with impostor.impostor(), np.errstate(all="ignore"):
        found = kernels.device_failure(CUDA)
    assert "quantize_levels is not bit-identical to the CPU" in found
    assert "Triton 3.5.1" in found
    assert "torch 2.11" in found


@pytest.mark.exhaustive
@pytest.mark.usefixtures("untried")
def test_a_product_and_a_sum_that_are_rounded_once_are_noticed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def add_entries(to: torch.Tensor, update: Entries, weight: float) -> None:
        if update.index is not None or update.mask is not None:
            return exactly(to, update, weight)
        to[:] = (to.double() + update.values.double() * float(host.float_(weight))).float()
        return None

    exactly = gpu.add_entries
    monkeypatch.setattr(gpu, "add_entries", add_entries)
    with impostor.impostor():
        assert "add_entries is not bit-identical to the CPU" in kernels.device_failure(CUDA)
