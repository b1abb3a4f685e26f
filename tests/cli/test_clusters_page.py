"""The launch files of docs/clusters.md parse, give torchrun options that it has, and requeue."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from argparse import Namespace
from pathlib import Path

import pytest
from torch.distributed.run import get_args_parser

PAGE = Path(__file__).parents[2] / "docs" / "clusters.md"
STAND_INS = {
    "torchrun": 'echo "$@" >> torchrun.log; exit "$STATUS"',
    "srun": 'while [ "${1#--}" != "$1" ]; do shift; done; SLURM_NODEID=1 exec "$@"',
    "scontrol": 'if [ "$1" = show ]; then printf "node7\\nnode8\\n"; else echo "$@"; fi',
}
SLURM = {"SLURM_JOB_ID": "42", "SLURM_NNODES": "2", "SLURM_JOB_NODELIST": "node[7-8]"}

pytestmark = pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")


def block(language: str) -> str:
    (found,) = re.findall(rf"^```{language}\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    return found


def run(script: str, folder: Path, **more: str) -> tuple[int, str, Namespace]:
    """Returns a script's exit code and output, and what torchrun makes of its arguments."""
    if "--shutdown-timeout" not in get_args_parser().format_help():
        pytest.skip("this torchrun is older than the page's")
    for name, body in STAND_INS.items():
        (folder / name).write_text(f"#!/bin/sh\n{body}\n")
        (folder / name).chmod(0o755)
    given = {"PATH": f"{folder}:{os.environ['PATH']}", "STATUS": "0", **more}
    done = subprocess.run(
        ["bash", "-c", script], cwd=folder, env=given, capture_output=True, text=True, timeout=60,
        check=False,
    )  # fmt: skip
    assert not done.stderr
    options = get_args_parser().parse_args((folder / "torchrun.log").read_text().split())
    assert (options.training_script, options.training_script_args) == ("train.py", [])
    return done.returncode, done.stdout, options


@pytest.mark.parametrize(
    ("status", "restarts", "printed"), [(0, 0, ""), (1, 0, "requeue 42\n"), (1, 20, "")]
)
def test_slurm_requeues_a_failed_job_up_to_a_limit(tmp_path, status, restarts, printed) -> None:
    script, state = block("bash"), {"STATUS": f"{status}", "SLURM_RESTART_COUNT": f"{restarts}"}
    code, text, options = run(script, tmp_path, **SLURM, **state)
    assert (code, text) == (status, printed)
    assert (options.master_addr, options.nnodes, options.node_rank) == ("node7", "2", 1)
    assert options.shutdown_timeout < int(re.findall(r"--signal=TERM@(\d+)", script)[0])


def test_the_jobset_meets_at_its_first_pod_and_outwaits_torchrun(tmp_path) -> None:
    jobset = pytest.importorskip("yaml").safe_load(block("yaml"))
    name, (machines,) = jobset["metadata"]["name"], jobset["spec"]["replicatedJobs"]
    job = machines["template"]["spec"]
    pod = job["template"]["spec"]
    *shell, script = pod["containers"][0]["command"]
    assert shell == ["bash", "-c"]
    _, _, options = run(script, tmp_path, JOB_COMPLETION_INDEX="1")
    assert options.master_addr == f"{name}-{machines['name']}-0-0.{name}"
    assert int(options.nnodes) == job["parallelism"] == job["completions"]
    assert options.node_rank == 1
    assert options.shutdown_timeout < pod["terminationGracePeriodSeconds"]


def test_the_loop_ends_when_training_has(tmp_path) -> None:
    assert run(block("sh"), tmp_path)[0] == 0
