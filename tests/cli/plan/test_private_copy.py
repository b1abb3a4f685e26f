"""The command of a plan changes none of the user's files, or the plan names them first."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.hosts.projects import write
from thinwire.base.platforms.overlay import can_cover
from thinwire.cli import main
from thinwire.cli.plan import private_copy
from thinwire.cli.plan.private_copy import MAX_COPIED_BYTES, PrivateCopy

SCRIPT = """
import os, shutil, sqlite3, sys, lab
assert open("out/best.pt").read() == open("../data/x").read() == open("linked/x").read() == "true"
shutil.rmtree("out")
sqlite3.connect("cache.db").execute("create table t (a)")
for folder in (*sys.argv[1:], os.environ["OUT"], "../data", "linked", *lab.__path__):
    os.makedirs(folder, exist_ok=True)
    open(f"{folder}/x", "w").close()
"""


@pytest.fixture(params=["overlay", "copy"])
def way(request, tmp_path, monkeypatch):
    for name in ("home/project", "scratch"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "home" / "project")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    if request.param == "copy":
        monkeypatch.setattr(private_copy, "can_cover", lambda *_: False)
    elif not can_cover(Path.cwd(), tmp_path / "scratch"):
        pytest.skip("this system allows no overlay")
    return request.param


def state(folder: Path) -> dict:
    return {p: p.is_file() and (p.stat().st_size, p.stat().st_mtime_ns) for p in folder.rglob("*")}


def run_privately(command: list[str], tmp_path: Path) -> PrivateCopy:
    before = state(tmp_path / "home")
    copy = PrivateCopy(command, tmp_path / "scratch")
    if not copy.exposed:
        variables = os.environ | copy.variables
        subprocess.run(copy.wrapping(copy.command), cwd=copy.folder, env=variables, check=True)
    assert state(tmp_path / "home") == before
    return copy


def test_no_path_that_a_command_names_or_links_to_is_changed(way, tmp_path, monkeypatch) -> None:
    names = ["out/best.pt", "../data/x", "../disk/x", "../named/x", "../variable/x", "src/lab/x"]
    write(dict.fromkeys(names, "true") | {"a.py": SCRIPT, "src/lab/__init__.py": ""})
    os.symlink(os.path.abspath("../disk"), "linked")
    monkeypatch.setenv("OUT", os.path.abspath("../variable"))
    monkeypatch.setenv("PYTHONPATH", os.path.abspath("src"))
    folders = [os.path.abspath(name) for name in ("../named", "../new/run", "inside")]
    assert run_privately([sys.executable, "a.py", *folders], tmp_path).exposed == []


def test_a_large_file_is_not_copied(way, tmp_path) -> None:
    write({"a.py": "open('data/large', 'w')", "data/large": "", "data/small": ""})
    os.truncate("data/large", 2 * MAX_COPIED_BYTES)
    copy = run_privately([sys.executable, "a.py"], tmp_path)
    assert copy.exposed == ([] if way == "overlay" else [Path("data/large").absolute()])
    assert not any(p.lstat().st_size > 1 << 20 for p in (tmp_path / "scratch").rglob("large"))


def test_a_path_in_the_source_is_covered_or_exposed(way, tmp_path) -> None:
    file = tmp_path / "home" / "disk" / "best.pt"
    write({"go.sh": f"rm {file}\n", str(file): "true"})
    copy = run_privately(["/bin/sh", "go.sh"], tmp_path)
    assert copy.exposed == ([] if way == "overlay" else [file])


@pytest.mark.parametrize("way", ["copy"], indirect=True)
def test_without_a_terminal_an_exposed_path_is_refused(way, capsys) -> None:
    write({"a.py": "open('large', 'w')", "large": ""})
    os.truncate("large", 2 * MAX_COPIED_BYTES)
    with pytest.raises(SystemExit, match="2"):
        main(["plan", sys.executable, "a.py"])
    assert (
        "changing large. If the command only reads there, add --allow-writes"
        in capsys.readouterr().err
    )
    assert os.path.getsize("large")
