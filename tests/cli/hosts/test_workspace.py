"""A host's command, variables and paths are those of this machine, and lead into its copy."""

import os
import sys
from pathlib import Path

import pytest

from tests.cli.hosts.projects import git, write
from thinwire.cli import main
from thinwire.cli.hosts.ssh import HostOptions, parse_hosts
from thinwire.cli.hosts.workspace import Workspace
from thinwire.errors import ConfigError

pytestmark = pytest.mark.usefixtures("project")


def sent_values(workspace: Workspace, names) -> dict:
    return {name: value for name, value in workspace.environment.values.items() if name in names}


def test_a_command_keeps_its_words_and_names_the_inputs_that_are_not_sent() -> None:
    write({"a.py": "", ".gitignore": "data\nout\n", "data/x": "", "out/x": "", "../b.csv": ""})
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
    workspace = Workspace([sys.executable, os.path.abspath("a.py"), *words])
    assert workspace.command == [Path(sys.executable).name, "./a.py", *words]
    assert workspace.survey("pc2", []).paths == ["data", "out/x", "../b.csv"]


def test_data_beside_the_project_keeps_its_place_and_outputs_move_into_the_copy(tmp_path) -> None:
    write({"a.py": "", "../data/x": "", f"{tmp_path}/set/y": "", f"{tmp_path}/own/z": ""})
    words = ["../data", f"{tmp_path}/set", f"{tmp_path}/own", f"--output-dir={tmp_path}/disk/out"]
    workspace = Workspace(["python", "a.py", *words], [Path("../data"), tmp_path / "set"])
    survey = workspace.survey("pc2", [])
    outside = f"_outside{tmp_path.as_posix()}"
    assert survey.working_folder == "project"
    assert survey.contents.files.keys() == {"project/a.py", "data/x", f"{outside}/set/y"}
    moved = ["../data", f"../{outside}/set", words[2], f"--output-dir=../{outside}/disk/out"]
    assert workspace.command[2:] == moved
    assert survey.paths == [words[2]]
    assert workspace.layout.path_of(f"{outside}/set/y") == tmp_path / "set" / "y"


def test_the_variables_are_those_that_sources_shell_scripts_and_libraries_read(monkeypatch) -> None:
    source = "os.environ['RATE'], os.getenv('HOME'), os.getenv('UNSET'), setting('OUT_DIR')"
    write({"a.py": source, "go.sh": "python a.py ${EPOCHS:-3} $CUDA_VISIBLE_DEVICES"})
    write({"a.yaml": "size: ${oc.env:SIZE}"})
    sent = dict.fromkeys(["RATE", "OUT_DIR", "EPOCHS", "SIZE", "WANDB_MODE", "IN_WORDS"], "1")
    kept = {"UNREAD": "1", "CUDA_VISIBLE_DEVICES": "1", "HF_HOME": "/mnt/cache", "HOME": "/home/a"}
    for name, value in (sent | kept).items():
        monkeypatch.setenv(name, value)
    workspace = Workspace(["sh", "-c", "sh go.sh $IN_WORDS"])
    assert sent_values(workspace, [*sent, *kept, "UNSET"]) == sent | {"UNSET": None}


def test_a_secret_needs_env_and_a_name_that_merely_resembles_one_does_not(monkeypatch) -> None:
    settings = {"NUM_PASSES": "2", "EVAL_DURING_TRAINING": "1"}
    secrets = {"PGPASSWORD": "x", "MONGO_URI": "x", "HF_TOKEN": "x", "DB": "pg://me:x@db/a"}
    write({"a.py": ", ".join(f"os.getenv('{name}')" for name in settings | secrets)})
    for name, value in (settings | secrets).items():
        monkeypatch.setenv(name, value)
    assert sent_values(Workspace(["python", "a.py"]), settings | secrets) == settings
    assert sent_values(Workspace(["python", "a.py"], [], ["DB"]), secrets) == {"DB": secrets["DB"]}


def test_a_path_in_a_variable_is_treated_like_an_argument(monkeypatch, tmp_path) -> None:
    write({"a.py": "os.environ['DATA'], os.environ['CONF']", "a.ini": "", f"{tmp_path}/set/x": ""})
    monkeypatch.setenv("DATA", str(tmp_path / "set"))
    monkeypatch.setenv("CONF", os.path.abspath("a.ini"))
    environment = Workspace(["python", "a.py"]).environment
    assert environment.defaults == {"DATA": str(tmp_path / "set")}
    assert environment.values["CONF"] == "./a.ini"


def test_a_package_of_the_repository_is_sent_and_imported_from_the_copy(monkeypatch) -> None:
    git("init", "..")
    write({"a.py": "import lab", "../src/lab/__init__.py": "", "../other/b.py": ""})
    monkeypatch.setattr(sys, "path", [*sys.path, os.path.abspath("../src")])
    workspace = Workspace(["python", "a.py"])
    assert workspace.environment.import_folders == ["../src"]
    assert workspace.survey("pc2", []).contents.files.keys() == {
        "project/a.py",
        "src/lab/__init__.py",
    }


def test_a_failure_gets_the_options_for_what_the_sources_mention(monkeypatch) -> None:
    source = "import dotenv; open('data/x'); os.environ['API_KEY']"
    write({"a.py": source, ".gitignore": "data\nother\n", "data/x": "", "other/x": "", ".env": ""})
    monkeypatch.setenv("API_KEY", "x")
    advice = Workspace(["python", "a.py"]).with_advice("it fails.")
    assert advice.startswith("it fails. The hosts may need --send .env --send data --env API_KEY")


def test_a_dry_run_lists_all_that_is_sent_and_calls_no_host(capsys, monkeypatch) -> None:
    write({"a.py": "os.environ['RATE']", ".env": "A=1"})
    os.mkdir("out")
    monkeypatch.setenv("RATE", "1")
    with pytest.raises(SystemExit) as end:
        main(["run", "--hosts", "nobody.invalid", "--dry-run", "python", "a.py"])
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert not end.value.code
    assert lines[:4] == ["18 B a.py", "folder out", "18 B in 1 file", "command: python a.py"]
    assert "RATE" in lines[4]
    assert "not without --send: .env" in lines


def test_a_dry_run_refuses_an_unknown_preset(capsys) -> None:
    write({"a.py": ""})
    options = ["--hosts", "nobody.invalid", "--dry-run", "--preset", "isolco"]
    with pytest.raises(SystemExit) as end:
        main(["run", *options, "python", "a.py"])
    printed = capsys.readouterr()
    assert (end.value.code, printed.out) == (2, "")
    assert "choose from qsparse_local_sgd" in printed.err


def test_the_home_folder_and_missing_things_are_refused(monkeypatch) -> None:
    with pytest.raises(ConfigError, match="your whole home folder"):
        Workspace(["python"], [Path("../..")])
    with pytest.raises(ConfigError, match="no such file or folder"):
        Workspace(["python"], [Path("none")])
    with pytest.raises(ConfigError, match="no such variable"):
        HostOptions.parse("pc2", None, ["NOT_SET_ANYWHERE"])
    monkeypatch.setenv("HOME", os.getcwd())
    with pytest.raises(ConfigError, match="Run it in your project's folder"):
        Workspace(["python"])


@pytest.mark.parametrize("text", ["", "a,,b", "-oProxyCommand=x", "a b", "a:22", "a,a", "a;b"])
def test_a_wrong_list_of_hosts_is_refused(text) -> None:
    with pytest.raises(ConfigError, match="--hosts"):
        parse_hosts(text)


def test_the_offline_settings_of_libraries_reach_the_hosts(monkeypatch) -> None:
    names = ("HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE", "HF_DATASETS_OFFLINE")
    for name in names:
        monkeypatch.setenv(name, "1")
    assert Workspace(["python"]).environment.values.items() >= dict.fromkeys(names, "1").items()


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("--hosts pc2 pc3 sh a.sh", "as in --hosts pc2,pc3"),
        ("python a.py --hosts pc2", "Put it first"),
    ],
)
def test_misplaced_hosts_are_recognized(capsys, words, advice) -> None:
    with pytest.raises(SystemExit):
        main(["run", *words.split()])
    assert advice in capsys.readouterr().err
