"""The loops of docs/rented.md repeat a command that `thinwire run` takes, until it exits with 0."""

import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
import typer

from thinwire_cli import app

PAGE = (Path(__file__).parents[2] / "docs" / "rented.md").read_text()
LOOPS = re.findall(r"^ *(until .*?; done)$", PAGE, re.DOTALL | re.MULTILINE)


@pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")
@pytest.mark.parametrize("number", range(3), ids=["shell", "Slurm", "SkyPilot"])
def test_a_loop_starts_its_machine_again_until_the_run_is_done(number: int, tmp_path) -> None:
    stand_ins = {"thinwire": 'echo "$@" >> calls; [ "$(wc -l < calls)" -eq 3 ]', "sleep": ":"}
    for name, body in stand_ins.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / name).chmod(0o755)
    given = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SLURM_ARRAY_TASK_ID": "0", "MACHINE": "0"}
    subprocess.run(["bash", "-c", LOOPS[number]], cwd=tmp_path, env=given, timeout=30, check=True)
    *_, last = calls = (tmp_path / "calls").read_text().splitlines()
    name, *words = shlex.split(last)
    parsed = typer.main.get_command(app).commands[name].make_context(name, words).params
    assert (len(calls), parsed["machine"], parsed["command"][-1]) == (3, "0/4", "train.py")
