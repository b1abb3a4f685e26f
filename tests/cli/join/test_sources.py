"""What counts as a changed command."""

from pathlib import Path

import pytest

from thinwire.cli.join.command import checksum_of_experiment

FILES = {
    "train.py": "import torch, model\nfrom pkg import data",
    "model.py": "import train",
    "pkg/__init__.py": "",
    "pkg/data.py": "from . import mix",
    "pkg/mix.py": "not python",
    "plot.py": "",
    "a.json": "{}",
}


@pytest.mark.parametrize(
    ("command", "file", "counts"),
    [
        ("python|train.py", "model.py", True),
        ("python|train.py", "pkg/mix.py", True),
        ("python|train.py", "plot.py", False),
        ("python|-m|pkg.data", "pkg/mix.py", True),
        ("sh|-c|python train.py; true", "model.py", True),
        ("python|train.py|--config=a.json", "a.json", True),
        ("python|train.py|--log-file|a.json", "a.json", False),
    ],
)
def test_a_file_counts_if_the_script_reads_it(tmp_path, monkeypatch, command, file, counts) -> None:
    monkeypatch.chdir(tmp_path)
    Path("pkg").mkdir()
    for name, text in FILES.items():
        Path(name).write_text(text)
    before = checksum_of_experiment(command.split("|"), [], 1)
    Path(file).write_text("changed")
    assert (checksum_of_experiment(command.split("|"), [], 1) != before) == counts
