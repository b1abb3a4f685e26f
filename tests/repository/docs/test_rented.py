"""In each recipe for restarts, `thinwire run --restart` is the process that gets SIGTERM."""

import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
import typer

from thinwire.cli import app

PAGE = (Path(__file__).parents[3] / "docs" / "guides" / "handle-failures.md").read_text()
RECIPES = re.findall(r"^ *(exec .*?train\.py)$", PAGE, re.DOTALL | re.MULTILINE)


@pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")
@pytest.mark.parametrize("number", range(3), ids=["shell", "Slurm", "SkyPilot"])
def test_the_launcher_takes_the_place_of_the_shell(number: int, tmp_path) -> None:
    (tmp_path / "thinwire").write_text('#!/bin/sh\necho $$ "$@"\n')
    (tmp_path / "thinwire").chmod(0o755)
    given = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SLURM_ARRAY_TASK_ID": "0", "MACHINE": "0"}
    script = f"echo $$; {RECIPES[number]}; false"
    printed = subprocess.check_output(["bash", "-c", script], env=given, timeout=30, text=True)
    shell, launcher, name, *words = shlex.split(printed)
    parsed = typer.main.get_command(app).commands[name].make_context(name, words).params
    assert launcher == shell
    assert (parsed["restart"], parsed["command"][-1]) == (True, "train.py")
    assert parsed["machine"] == ("0/4" if number else None)
