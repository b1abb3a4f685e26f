"""What all tests share: their process's settings, and the environment of programs they start."""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import settings

from tests.helpers import forked
from tests.helpers.listed_cases import mark_unlisted

gc.set_threshold(50_000)  # Collecting the tests makes a million objects that all stay.

# The same examples in every run, however long each takes on a busy machine.
settings.register_profile("seeded", derandomize=True, deadline=None, database=None)
settings.load_profile("seeded")

# Triton reads this when it is imported.
if not torch.cuda.is_available():
    os.environ["TRITON_INTERPRET"] = "1"

# Programs that tests start can import `tests`, and start sooner: see helpers/programs/.
TESTS = Path(__file__).parent
FOLDERS = [str(TESTS / "helpers" / "programs"), str(TESTS.parent), os.environ.get("PYTHONPATH")]
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, FOLDERS))

# A background job ignores Ctrl-C, and so would the programs to which tests send it.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="module", autouse=True)
def _one_thread() -> Iterator[None]:
    """Uses one thread: on short vectors several threads only wait for each other."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture(scope="module", autouse=True)
def _young_heap() -> None:
    collect_and_freeze()


@pytest.fixture(autouse=True)
def _own_log(request: pytest.FixtureRequest) -> None:
    """Frees optimizers that an earlier error kept alive, so that they log nothing in this test."""
    if "caplog" in request.fixturenames:
        collect_and_freeze()


@pytest.fixture
def forked_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Has `LocalGroup` fork its ranks; see `tests.helpers.forked`."""
    monkeypatch.setattr("sys.executable", forked.python())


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


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, Any, Any]:
    """Applies the lists of cases. Here a test has all its cases, even if only one will run."""
    made = yield
    if isinstance(made, list) and made and isinstance(made[0], pytest.Function):
        mark_unlisted(made)
    return made
