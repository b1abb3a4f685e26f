"""The hosts of a job get the checkpoints of earlier jobs, and no other ignored file."""

import os
from pathlib import Path

import torch

from thinwire.cli.job.outputs import earlier_outputs, new_job_file


def test_only_what_a_job_has_written_with_a_checkpoint_is_sent(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path(".gitignore").write_text("a/\ndata/\n")
    for folder in ("a", "data"):
        Path(folder).mkdir()
    assert earlier_outputs() == []
    started_at = int(new_job_file().name)
    for name in ("a/state", "data/features.pt"):
        torch.save({}, name)
    for name in ("a/epoch", "a/old", "a/id.pem", "data/downloaded.csv"):
        Path(name).write_text("1")
    os.utime("a/old", (started_at - 100,) * 2)
    os.utime("data/features.pt", (started_at + 100,) * 2)
    assert sorted(earlier_outputs()) == [Path("a/epoch"), Path("a/state")]
