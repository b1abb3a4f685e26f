"""In every group, releases train together if they are compatible, and are named either way."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.integration.groups import loop_jobs as jobs
from tests.integration.groups.contract import WAYS
from tests.integration.groups.test_contract import check_learned
from tests.integration.groups.ways import run_of
from tests.repository.house.house_source import SRC
from thinwire.algorithm.exchange.consensus import note_release
from thinwire.version import COMPATIBILITY, __version__

pytestmark = [pytest.mark.network, pytest.mark.parametrize("way", WAYS)]
WORKER = Path(__file__).with_name("release_worker.py")
OLDEST = {2: "ac762224"}
"""For each COMPATIBILITY, the oldest commit that has it; this one calls itself 0.1.0."""


@pytest.mark.in_ci("0.1.0-process group", "9.9*-bucket")
@pytest.mark.parametrize("release", ["9.9+gabcdef12", "0.1.0"])
def test_compatible_releases_train_together_and_are_named(way, release, tmp_path, caplog) -> None:
    caplog.set_level("INFO", "thinwire")
    note_release.cache_clear()
    with run_of(way, tmp_path) as run:
        ended = run.values(jobs.has_another_release, release=release, number=COMPATIBILITY)
    check_learned(way, [each["agreed"] for each in ended])
    notes = [x for x in "\n".join([*run.logs, caplog.text]).splitlines() if "train together" in x]
    assert any(release in note and __version__ in note for note in notes)
    assert len(notes) <= 2


def test_an_incompatible_release_is_refused_with_both_versions(way, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        # Worker 0 of an elastic group would wait for another to join.
        enough = 1 if way == "elastic" else None
        other = {"release": "9.9+gabcdef12", "number": COMPATIBILITY + 1}
        ended = run.start(jobs.has_another_release, enough=enough, **other)
    (error, *_) = (each.error for each in ended[::-1] if each is not None and each.error)
    assert "9.9+gabcdef12" in error
    assert __version__ in error


@pytest.fixture(scope="module")
def oldest(tmp_path_factory) -> Path:
    """Returns the source of the oldest commit that must train with this one."""
    return source_of(OLDEST[COMPATIBILITY], tmp_path_factory.mktemp("oldest"))


def source_of(commit: str, folder: Path) -> Path:
    command = ["git", "archive", "-o", folder / "src.zip", commit, "src"]
    if not shutil.which("git") or subprocess.run(command, cwd=SRC.parent, check=False).returncode:
        pytest.skip("this copy has no history")
    shutil.unpack_archive(folder / "src.zip", folder)
    return folder / "src"


@pytest.mark.in_ci("bucket")
def test_the_oldest_compatible_commit_trains_with_this_one(way, oldest, tmp_path) -> None:
    # Golden files do not show how ranks meet, and what they write to torch's store.
    with run_of(way, tmp_path) as run, ExitStack() as running:
        workers = []
        for rank, source in enumerate((oldest, SRC)):
            more = {"PYTHONPATH": str(source), "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
            command = [sys.executable, WORKER, way, str(rank), tmp_path, run.address]
            worker = subprocess.Popen(command, env=os.environ | more, stdout=subprocess.PIPE)
            workers.append(running.enter_context(worker))
            running.callback(worker.kill)
        old, new = (worker.communicate(timeout=180)[0].split()[-2:] for worker in workers)
    assert [worker.returncode for worker in workers] == [0, 0]
    assert old[0] != new[0]
    assert way == "hub" or old[1] == new[1]
