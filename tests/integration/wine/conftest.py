"""These tests run only under `make wine`, which names the folder of setup.sh in TEST_WINE."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

collect_ignore_glob = [] if os.environ.get("TEST_WINE") else ["test_*.py"]


@pytest.fixture(scope="session")
def _wine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    from tests.integration.wine.computers import Computer, wine_server

    with wine_server():
        with closing(Computer(tmp_path_factory.mktemp("warm") / "windows", True)) as computer:
            assert "self-test  ok" in computer.ask("doctor", "--warm")
        yield


@pytest.fixture
def windows(_wine: None, tmp_path: Path) -> Iterator[object]:
    from tests.integration.wine.computers import Computer

    with closing(Computer(tmp_path / "windows", is_windows=True)) as computer:
        yield computer


@pytest.fixture
def linux(tmp_path: Path) -> Iterator[object]:
    from tests.integration.wine.computers import Computer

    with closing(Computer(tmp_path / "linux", is_windows=False)) as computer:
        yield computer
