"""The launch files of the cluster guide parse, give torchrun options that it has, and requeue."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from argparse import Namespace
from pathlib import Path

import pytest
from torch.distributed.run import get_args_parser

PAGE = Path(__file__).parents[3] / "docs" / "guides" / "run-on-a-cluster.md"
SECTION = PAGE.read_text(encoding="utf-8").partition("\n## Restart a DDP job\n")[2]
STAND_INS = {
    "thinwire": '[ "$1" = run ] && shift && PREFIXED=1 exec "$@"',
    # Machine 0 works on alone until the script has slept for ALONE seconds, or has ended.
    "torchrun": """[ "$PREFIXED" ] || echo "no thinwire run" >&2
        case "$*" in *"--node-rank 0"*) if [ "$ALONE" ]; then
            until [ "$(wc -l < slept)" -ge "$ALONE" ]; do [ ! -e ended ] || exit 0; done
            echo "machine 0 has ended"; exit 0
        fi; esac
        echo "$@" > torchrun.log; exit $STATUS""",
    "sleep": "echo >> slept",
    "srun": 'while [ "${1#--}" != "$1" ]; do shift; done; exec "$@"',
    "scontrol": 'if [ "$1" = show ]; then printf "node7\\nnode8\\n"; else echo "$@"; fi',
}
SLURM = {"SLURM_JOB_ID": "42", "SLURM_JOB_NODELIST": "node[7-8]"}

pytestmark = pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")


def block(language: str) -> str:
    (found,) = re.findall(rf"^```{language}\n(.*?)^```", SECTION, re.DOTALL | re.MULTILINE)
    return found


def run(script: str, folder: Path, **more: str) -> tuple[int, str, Namespace]:
    """Returns a script's exit code and output, and what torchrun makes of its arguments."""
    if "--shutdown-timeout" not in get_args_parser().format_help():
        pytest.skip("this torchrun is older than the page's")
    for name, body in STAND_INS.items():
        (folder / name).write_text(f"#!/bin/sh\n{body}\n")
        (folder / name).chmod(0o755)
    (folder / "slept").touch()
    script = f"trap 'touch ended' EXIT\n{script}"
    given = {"PATH": f"{folder}:{os.environ['PATH']}", "STATUS": "0", **more}
    done = subprocess.run(
        ["bash", "-c", script], cwd=folder, env=given, capture_output=True, text=True, timeout=60,
        check=False,
    )  # fmt: skip
    assert not done.stderr
    options = get_args_parser().parse_args((folder / "torchrun.log").read_text().split())
    assert (options.training_script, options.training_script_args) == ("train.py", [])
    return done.returncode, done.stdout, options


@pytest.mark.quick("1-0-*")
@pytest.mark.parametrize(
    ("status", "restarts", "printed"), [(0, 0, ""), (1, 0, "requeue 42\n"), (1, 20, "")]
)
def test_slurm_requeues_a_failed_job_up_to_a_limit(tmp_path, status, restarts, printed) -> None:
    script, state = block("bash"), {"STATUS": f"{status}", "SLURM_RESTART_COUNT": f"{restarts}"}
    code, text, options = run(script, tmp_path, ALONE="0", **SLURM, **state)
    assert (code, text) == (status, f"machine 0 has ended\n{printed}")
    assert (options.master_addr, options.nnodes, options.node_rank) == ("node7", "2", 1)
    assert options.shutdown_timeout < int(re.findall(r"--signal=TERM@(\d+)", script)[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "alone", "printed"),
    [
        (0, 400, "machine 0 has ended\n"),
        (1, 20, "machine 0 has ended\nrequeue 42\n"),
        (1, 10_000, "requeue 42\n"),
    ],
)
def test_slurm_ends_a_busy_machine_only_after_an_error(tmp_path, status, alone, printed) -> None:
    state = {"STATUS": f"{status}", "ALONE": f"{alone}"}
    assert run(block("bash"), tmp_path, **SLURM, **state)[:2] == (status, printed)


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
