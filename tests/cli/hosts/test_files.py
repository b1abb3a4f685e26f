"""What a host gets, and what its copy of the working folder does with it."""

import io
import os
import sys
import tarfile
from pathlib import Path

import pytest

from thinwire.cli.hosts.files import find_workspace
from thinwire.cli.hosts.mirror import Mirror
from thinwire.cli.hosts.ssh import parse_hosts
from thinwire.errors import ConfigError


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(text.encode())


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch) -> None:
    (tmp_path / "repository" / "project").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "repository" / "project")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))


def update(*included: str) -> Mirror:
    """Does what `RemoteHost` and its agent do, and returns the copy."""
    mirror = Mirror("copy", find_workspace(["python"], [*map(Path, included)]).files)
    mirror.set_aside([name for name in mirror.unlisted_paths() if not os.path.lexists(name)])
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w|", dereference=True) as archive:
        for name in mirror.wanted():
            archive.add(name)
    mirror.receive(io.BytesIO(stream.getvalue()))
    return mirror


def test_ignored_files_environments_and_runs_stay_here() -> None:
    ignores = {"../.gitignore": "*.log\n", ".gitignore": "\ufeffdata/\r\n/*.pt\r\n"}
    kept = {"a.py": "", "sub/b.pt": "", "sub/b.log": "", "sub/.gitignore": "!b.log\n"}
    skipped = ["../.git/HEAD", "a.pt", "a.log", "data/x", "env/pyvenv.cfg", "env/a.py", "run/.key"]
    write(ignores | kept | dict.fromkeys([*skipped, "thinwire-logs/a", "__pycache__/a"], ""))
    os.symlink("..", "sub/loop")
    os.symlink("nowhere", "broken")
    assert find_workspace(["python"], []).files.keys() == {*kept, ".gitignore"}
    assert "data/x" in find_workspace(["python"], [Path("data")]).files


def test_a_command_keeps_its_words_and_variables_but_not_its_environment(monkeypatch) -> None:
    source = "os.environ['RATE'], os.getenv('HOME'), os.getenv('BOT_TOKEN'), os.getenv('UNSET')"
    write({"a.py": source, ".gitignore": "data\nout\n", "data/x": "", "out/x": "", "../b.csv": ""})
    for name in ("RATE", "BOT_TOKEN", "UNREAD"):
        monkeypatch.setenv(name, "1")
    words = [
        "--data=data",
        "--save_dir",
        "out",
        "out",
        "--init",
        "out/x",
        "../b.csv",
        "new.pt",
        ".",
    ]
    workspace = find_workspace([sys.executable, os.path.abspath("a.py"), *words], [])
    assert workspace.command == [Path(sys.executable).name, "./a.py", *words]
    assert workspace.variables == {"RATE": "1"}
    assert workspace.paths == ["data", "out/x", "../b.csv"]


def test_a_setting_whose_name_merely_contains_a_secret_word_is_sent(monkeypatch) -> None:
    settings = {"NUM_PASSES": "2", "EVAL_DURING_TRAINING": "1"}
    variables = settings | {"PGPASSWORD": "x", "MONGO_URI": "x", "DB_URIS": "x"}
    write({"a.py": ", ".join(f"os.getenv('{name}')" for name in variables)})
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert find_workspace([sys.executable, "a.py"], []).variables == settings


def test_only_changes_are_sent_and_nothing_is_deleted() -> None:
    write({"a.py": "1", "deep/er/b.py": "2", "deep/er/c.py": "3", "out/kept": ""})
    mirror = update()
    assert mirror.wanted() == []
    write({f"{mirror.folder}/out/checkpoint-9/weights": "4", "a.py": "11"})
    os.remove("deep/er/b.py")
    assert Mirror("copy", find_workspace(["python"], []).files).wanted() == ["a.py"]
    update()
    found = {f.name: f.read_text() for f in mirror.folder.rglob("*") if f.is_file()}
    assert found == {"a.py": "11", "c.py": "3", "kept": ""}
    aside = {f.name: f.read_text() for f in mirror.sibling(".old").rglob("*") if f.is_file()}
    assert aside == {"b.py": "2", "weights": "4"}


def test_nothing_is_written_through_a_link() -> None:
    write({"../theirs/x": "theirs", "x": "ours"})
    folder = update().folder
    (folder / "x").unlink()
    (folder / "x").symlink_to(Path("../theirs/x").resolve())
    (folder / "data").symlink_to(Path("../theirs").resolve())
    update()
    write({"data/x": "ours"})
    with pytest.raises(OSError, match="behind a link"):
        update()
    assert [(f.name, f.read_text()) for f in Path("../theirs").iterdir()] == [("x", "theirs")]


def test_the_home_folder_and_outer_paths_are_refused(monkeypatch) -> None:
    with pytest.raises(ConfigError, match="inside the working folder"):
        find_workspace(["python"], [Path("..")])
    monkeypatch.setenv("HOME", os.getcwd())
    with pytest.raises(ConfigError, match="Run it in your project's folder"):
        find_workspace(["python"], [])


@pytest.mark.parametrize("text", ["", "a,,b", "-oProxyCommand=x", "a b", "a:22", "a,a", "a;b"])
def test_a_wrong_list_of_hosts_is_refused(text) -> None:
    with pytest.raises(ConfigError, match="--hosts"):
        parse_hosts(text)
