"""The command of a plan changes none of the user's files, or the plan asks first."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.hosts.projects import write
from thinwire.base.platforms.landlock import can_confine
from thinwire.base.platforms.overlay import can_cover
from thinwire.cli import main
from thinwire.cli.plan import private_copy, trial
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
    monkeypatch.setenv("HOME", str(tmp_path / "user"))
    if not can_confine():
        pytest.skip("this system has no Landlock")
    if request.param == "copy":
        monkeypatch.setattr(private_copy, "can_cover", lambda *_: False)
    elif not can_cover(Path.cwd(), tmp_path / "scratch"):
        pytest.skip("this system allows no overlay")
    return request.param


def state(folder: Path) -> dict:
    return {p: p.is_file() and (p.stat().st_size, p.stat().st_mtime_ns) for p in folder.rglob("*")}


def run_privately(command: list[str], tmp_path: Path) -> int:
    """Returns the command's exit code, and asserts that it has changed none of the user's files."""
    before = state(tmp_path / "home")
    copy = PrivateCopy(command, tmp_path / "scratch", is_confined=True)
    code = subprocess.call(
        copy.wrapping(copy.command), cwd=copy.folder, env=os.environ | copy.variables
    )
    assert state(tmp_path / "home") == before
    return code


def test_no_path_that_a_command_names_or_links_to_is_changed(way, tmp_path, monkeypatch) -> None:
    names = ["out/best.pt", "../data/x", "../disk/x", "../named/x", "../variable/x", "src/lab/x"]
    write(dict.fromkeys(names, "true") | {"a.py": SCRIPT, "src/lab/__init__.py": ""})
    os.symlink(os.path.abspath("../disk"), "linked")
    monkeypatch.setenv("OUT", os.path.abspath("../variable"))
    monkeypatch.setenv("PYTHONPATH", os.path.abspath("src"))
    folders = [os.path.abspath(name) for name in ("../named", "../new/run", "inside")]
    assert run_privately([sys.executable, "a.py", *folders], tmp_path) == 0


def test_a_large_file_is_not_copied(way, tmp_path) -> None:
    write({"a.py": "open('data/large', 'w')", "data/large": "", "data/small": ""})
    os.truncate("data/large", 2 * MAX_COPIED_BYTES)
    assert run_privately([sys.executable, "a.py"], tmp_path) == (0 if way == "overlay" else 1)
    assert not any(p.lstat().st_size > 1 << 20 for p in (tmp_path / "scratch").rglob("large"))


def test_a_path_in_the_source_is_covered_or_cannot_be_changed(way, tmp_path) -> None:
    file = tmp_path / "home" / "disk" / "best.pt"
    write({"go.sh": f"rm {file}\n", str(file): "true"})
    assert run_privately(["/bin/sh", "go.sh"], tmp_path) == (0 if way == "overlay" else 1)


@pytest.mark.parametrize(
    "change", ["open(f, 'a')", "os.truncate(f, 0)", "os.remove(f)", "os.rename(f, f + '2')"]
)
def test_a_path_that_the_script_computes_cannot_be_changed(way, tmp_path, change) -> None:
    file = tmp_path / "home" / "disk" / "best.pt"
    script = f"import os; f = bytes.fromhex({os.fsencode(file).hex()!r}).decode(); {change}"
    write({"a.py": script, str(file): "true"})
    assert run_privately([sys.executable, "a.py"], tmp_path) == 1


def test_temporary_and_cache_folders_can_be_written(way, tmp_path) -> None:
    script = "import os, tempfile; tempfile.mkdtemp(); open(os.environ['HOME'] + '/.cache/a', 'w')"
    write({"a.py": script})
    assert run_privately([sys.executable, "a.py"], tmp_path) == 0
    assert (tmp_path / "user" / ".cache" / "a").exists()


@pytest.mark.slow
@pytest.mark.parametrize("way", ["copy"], indirect=True)
def test_the_plan_names_a_path_that_the_command_could_not_write(way, tmp_path, capsys) -> None:
    write({"a.py": "import os; open(os.environ['HOME'] + '/best' + '.pt', 'w')"})
    with pytest.raises(SystemExit, match="2"):
        main(["plan", sys.executable, "a.py"])
    assert f"has tried to change {tmp_path}/user/best.pt" in capsys.readouterr().err


def test_a_system_that_cannot_confine_a_command_needs_an_answer(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(trial, "can_confine", lambda: False)
    with pytest.raises(SystemExit, match="2"):
        main(["plan", sys.executable, "-c", "pass"])
    assert "If it changes nothing else, add --allow-writes" in capsys.readouterr().err
