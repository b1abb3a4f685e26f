"""In every group, a worker of another release is refused, and both versions are named."""

from __future__ import annotations

import pytest

from tests.integration.groups import loop_jobs as jobs
from tests.integration.groups.contract import WAYS
from tests.integration.groups.ways import run_of
from thinwire.version import COMPATIBILITY, __version__

pytestmark = [pytest.mark.network, pytest.mark.parametrize("way", WAYS)]


def test_another_release_is_refused_with_both_versions(way, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        # Worker 0 of an elastic group would wait for another to join.
        enough = 1 if way == "elastic" else None
        # A bucket's worker sees only the stored run, which opens if its frames are the same.
        number = COMPATIBILITY + 1 if way == "bucket" else COMPATIBILITY
        other = {"release": "9.9+gabcdef12", "number": number}
        ended = run.start(jobs.has_another_release, enough=enough, **other)
    (error, *_) = (each.error for each in ended[::-1] if each is not None and each.error)
    assert "9.9+gabcdef12" in error
    assert __version__ in error
