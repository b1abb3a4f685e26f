"""These tests run only under `make cuda` and `make gpu`, which have a CUDA build of torch."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.cuda.host import CARDS, Host


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    if CARDS is None:
        pytest.skip("needs a CUDA build of torch: run `make cuda`")
    made = Host(tmp_path)
    yield made
    made.close()
