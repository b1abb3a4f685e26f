import os
import signal
import subprocess
import sys
import time

import pytest

from tests.cli.launcher_jobs import alive
from thinwire.cli.local_group import LocalGroup
from thinwire.errors import ConfigError, ThinwireError

pytestmark = pytest.mark.network


@pytest.mark.exhaustive
def test_workers_talk_in_one_group_of_single_threaded_workers(jobs):
    with LocalGroup(3, jobs("threads_and_sum"), {"a": [1, 2]}) as ranks:
        said = {message["rank"]: message for message in ranks.messages()}
    assert said.keys() == {0, 1, 2}
    assert {(m["total"], m["threads"], m["args"]["a"][1]) for m in said.values()} == {(3.0, 1, 2)}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("job", "words"),
    [
        ("rank_1_divides_by_zero", "ZeroDivisionError: division by zero"),
        ("rank_1_is_killed", "killed by SIGKILL"),
    ],
)
@pytest.mark.usefixtures("forked_ranks")
def test_a_worker_that_dies_ends_all_with_its_rank_and_last_line(jobs, job, words):
    with (
        pytest.raises(ThinwireError, match=f"worker 1 of 3 failed: {words}"),
        LocalGroup(3, jobs(job), {}) as ranks,
    ):
        list(ranks.messages())
    assert not any(alive(pid) for pid in ranks.pids)
    assert all(process.returncode is not None for process in ranks.processes)


@pytest.mark.usefixtures("forked_ranks")
def test_a_worker_that_cannot_find_its_job_says_so():
    with (
        pytest.raises(ThinwireError, match="No module named 'no_such_module'"),
        LocalGroup(1, "no_such_module:work", {}) as ranks,
    ):
        list(ranks.messages())


@pytest.mark.exhaustive
def test_leaving_a_launcher_early_ends_workers_even_those_that_are_stopped(jobs):
    with LocalGroup(2, jobs("sleep"), {}) as ranks:
        talk = ranks.messages()
        next(talk), next(talk)
        os.kill(ranks.pids[1], signal.SIGSTOP)
        began = time.monotonic()
    assert time.monotonic() - began < 2
    assert not any(alive(pid) for pid in ranks.pids)


@pytest.mark.exhaustive
def test_workers_whose_parent_is_killed_end_by_themselves(jobs, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    program = f"""if True:
        from thinwire.cli.local_group import LocalGroup
        with LocalGroup(2, {jobs("sleep")!r}, {{}}) as gang:
            talk = gang.messages()
            next(talk), next(talk)
            print(*gang.pids, flush=True)
            next(talk)
    """
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as parent:
        pids = [int(pid) for pid in parent.stdout.readline().split()]
        assert len(pids) == 2
        assert all(alive(pid) for pid in pids)
        parent.kill()
    deadline = time.monotonic() + 2
    while any(alive(pid) for pid in pids) and time.monotonic() < deadline:
        time.sleep(0.02)
    assert not any(alive(pid) for pid in pids)


def test_a_launcher_of_none_is_refused():
    with pytest.raises(ConfigError, match="at least one worker"):
        LocalGroup(0, "tests.cli.launcher_jobs:sleep", {})
