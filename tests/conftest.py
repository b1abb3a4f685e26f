"""One thread: these tests say many short vectors, where a team of threads only waits.

And where there is no CUDA device, Triton's interpreter, which must be asked for before Triton is.
A program started in the background is deaf to Ctrl-C, and so is all that it starts: tests press it.
"""

from __future__ import annotations

import gc
import os
import signal
import zlib
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from hypothesis import settings

gc.set_threshold(50_000)  # Collecting the tests makes a million objects that all stay.

# The same examples in every run, however long each takes on a busy machine.
settings.register_profile("seeded", derandomize=True, deadline=None, database=None)
settings.load_profile("seeded")

if not torch.cuda.is_available():
    os.environ["TRITON_INTERPRET"] = "1"

# Programs that tests start can import `tests`, and start sooner: see programs/sitecustomize.py.
TESTS = Path(__file__).parent
FOLDERS = [str(TESTS / "programs"), str(TESTS.parent), os.environ.get("PYTHONPATH")]
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, FOLDERS))

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="module", autouse=True)
def _one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture(scope="module", autouse=True)
def _young_heap() -> None:
    collect_and_freeze()


@pytest.fixture(autouse=True)
def _own_log(request: pytest.FixtureRequest) -> None:
    """Has optimizers that an earlier test's error kept alive say their last words before a test."""
    if "caplog" in request.fixturenames:
        collect_and_freeze()


def collect_and_freeze() -> None:
    """Collects garbage, and keeps later collections from walking what is left.

    With torch's compiler, Numba's kernels and all test cases loaded, one such walk takes a second.
    """
    gc.collect()
    gc.freeze()


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Leaves alone the programs beside the tests: looking for doctests would start them."""
    helper = collection_path.suffix == ".py" and not collection_path.name.startswith("test_")
    return True if helper else None


@pytest.hookimpl(tryfirst=True)  # before pytest chooses by marker
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Marks as slow what `sample(n)` leaves out, and as exhaustive what `in_ci` does.

    A sample is drawn by the cases' names: the same everywhere, and scattered over their order.
    """
    cases: dict[str, list[pytest.Item]] = {}
    for item in items:
        kept = item.get_closest_marker("in_ci")
        if kept and not any(part in "[" + item.name.partition("[")[2] for part in kept.args):
            item.add_marker(pytest.mark.exhaustive)
        if item.get_closest_marker("sample") and not item.get_closest_marker("slow"):
            cases.setdefault(item.nodeid.partition("[")[0], []).append(item)
    for each in cases.values():
        sample = next(each[0].iter_markers("sample"))
        drawn = sorted(each, key=lambda item: zlib.crc32(item.nodeid.encode()))
        for item in drawn[sample.args[0] :]:
            item.add_marker(pytest.mark.slow)
        for item in drawn[sample.kwargs.get("in_ci", len(drawn)) :]:
            item.add_marker(pytest.mark.exhaustive)
