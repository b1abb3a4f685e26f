"""The tasks for a GPU end in time, leave one file of results, and need no network."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
import zipfile
from pathlib import Path

import psutil
import pytest

from bench.gpu import start
from bench.gpu.scheduler import Scheduler
from bench.gpu.tasks import WHOLE_MACHINE, Task, chosen_tasks
from bench.scoreboard import gpu_rows
from thinwire.errors import ConfigError

ABOUT = {"cores": 4, "gibibytes": 10, "seed": 0, "commit": "0" * 8, "rule": 2, "machine": "a card"}
HANGS = """
import subprocess, time
child = subprocess.Popen(["sleep", "99"], start_new_session=True)
print(child.pid)
time.sleep(99)
"""


def task(name, program, **needs):
    return Task(name, [sys.executable, "-c", program], **{"after": "", **needs})


def results_of(tasks, folder, seconds=60):
    Scheduler(tasks, ABOUT, folder / "results.json").run(seconds)
    return json.loads((folder / "results.json").read_text())["tasks"]


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_a_task_that_hangs_is_stopped_with_its_machines_and_others_go_on(tmp_path) -> None:
    tasks = [
        task("a/hangs", HANGS, seconds=2),
        task("a/fails", "raise SystemExit('the reason')"),
        task("times/job", "print('{\"loss\": 1}', file=open('rows.jsonl', 'w'))", after="a/hangs"),
    ]
    results = results_of(tasks, tmp_path)
    assert [each["outcome"] for each in results.values()] == ["stopped", "failed", "passed"]
    assert results["a/fails"]["logs"] == {"task.log": "the reason\n"}
    time.sleep(0.1)
    assert has_ended(int(results["a/hangs"]["logs"]["task.log"]))
    (row,) = gpu_rows.rows_in(ABOUT, results)
    assert (row["job"], row["part"], row["loss"], row["machine"]) == ("job", "times", 1, "a card")


@pytest.mark.parametrize("needs", [{"cores": WHOLE_MACHINE}, {"gibibytes": 8}])
def test_a_task_waits_for_room_and_the_limit_ends_all(tmp_path, needs) -> None:
    tasks = [task("a/first", "import time; time.sleep(99)"), task("a/second", "", **needs)]
    results = results_of(tasks, tmp_path, seconds=0.5)
    assert [each["outcome"] for each in results.values()] == ["stopped", "not begun"]


def test_tasks_are_chosen_by_part_or_pattern_with_what_they_need() -> None:
    def names(*patterns):
        return [each.name for each in chosen_tasks(patterns, Path(), Path(), seed=0)]

    assert names("jobs/bert*") == ["compile/gpu", "jobs/bert-plain"]
    assert names("compile") == ["compile/gpu", "compile/cpu"]
    with pytest.raises(
        ConfigError, match=r"no task is named 'job'\. Choose from .*jobs/bert-plain"
    ):
        names("job")


def test_the_archive_unpacks_only_the_packages_that_are_missing(tmp_path) -> None:
    (tmp_path / "wheels").mkdir()
    for name in "numpy", "absent_package", "thinwire":
        with zipfile.ZipFile(tmp_path / "wheels" / f"{name}-1-py3-none-any.whl", "w") as wheel:
            wheel.writestr(f"{name}/__init__.py", "")
    (tmp_path / "bench" / "gpu").mkdir(parents=True)
    (tmp_path / "bench" / "gpu" / "__main__.py").write_text("import sys; print(*sys.argv[1:])")
    (tmp_path / "COMMIT").write_text("abc")
    (tmp_path / "run.py").write_text(Path(start.__file__).read_text())
    command = [sys.executable, tmp_path / "run.py", "jobs"]
    environment = os.environ | {"PYTHONPATH": ""}
    printed = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert printed.stdout.endswith("--commit=abc jobs\n")
    assert sorted(os.listdir(tmp_path / "site")) == ["absent_package", "thinwire"]
