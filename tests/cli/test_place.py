"""All commands read a place alike, and a mistyped address is no folder."""

import os

import pytest

from thinwire.cli import main
from thinwire.cli.place import place_of
from thinwire.errors import ConfigError

MISTYPED = [
    "10.0.0.1", "10.0.0.1/7077", "10.0.0.1.7077", "10.0.0.1;7077", "10.0.0.1 7077", "localhost",
    "::1:7077", "[::1]", "root@10.0.0.1:7077", "root@box", "gpu:", ":7077", "box:7o77", "box:70000",
    "GPU1.Example.COM", "first.example", "tcp://box:7077", "http://box:7077", "thinwire://box",
    "me:hunter2@box:7077",
]  # fmt: skip


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("text", MISTYPED)
def test_a_mistyped_address_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="HOST:PORT") as refused:
        place_of(text)
    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize("text", ["run", "run.v2", "runs/10:30", "./10.0.0.1", "lr-0.001", "a.b"])
def test_other_names_are_folders(text: str) -> None:
    assert place_of(text) == os.path.abspath(text)


def test_a_folder_that_exists_is_one_whatever_its_name() -> None:
    os.mkdir("first.example")
    assert place_of("first.example") == os.path.abspath("first.example")


@pytest.mark.parametrize("text", ["box:7077", "thinwire://box:7077/", "box:7077/"])
def test_an_address_has_one_form(text: str) -> None:
    assert place_of(text) == "thinwire://box:7077"


@pytest.mark.parametrize(
    "words", ["status", "stop", "report", "bucket-status", "doctor", "export {} model"]
)
def test_each_command_asks_this_parser(words: str, capsys) -> None:
    with pytest.raises(SystemExit, match="2"):
        main((words if "{" in words else words + " {}").format("10.0.0.1").split())
    assert "'10.0.0.1' is not a valid address" in capsys.readouterr().err
    assert os.listdir() == []
