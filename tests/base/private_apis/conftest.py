"""A warning about a missing name is logged once in a process; here, once in a test."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from thinwire.base.private_apis import reads
from thinwire.base.warning import warn_once


@pytest.fixture(autouse=True)
def _forget() -> Iterator[None]:
    yield
    warn_once.cache_clear()
    reads.cache_clear()
