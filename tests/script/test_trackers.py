"""On a machine of `--hosts`, a script reports to no server, and uploads nothing.

A machine that has joined late leaves its uploads to an earlier one.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from thinwire.cli.hosts.variables import without_trackers
from thinwire.coordination.machine.channel import ClusterView, Peer
from thinwire.script.join_mode.process.board import MachineBoard
from thinwire.script.libraries import trackers

WANDB = "def init(project=None, mode=None):\n    return mode\n"
MLFLOW = """
import os
def get_tracking_uri():
    return os.environ["MLFLOW_TRACKING_URI"]
def set_tracking_uri(uri):
    return uri
class MlflowClient:
    def __init__(self, tracking_uri=None):
        self.uri = tracking_uri
"""
SCRIPT = """
import json, huggingface_hub as hub, mlflow, wandb
hub.upload_file(path_or_fileobj=b"", path_in_repo="a", repo_id="me/a")
hub.HfApi().upload_folder(folder_path=".", repo_id="me/a", run_as_future=True).result()
uris = [mlflow.set_tracking_uri("server"), mlflow.MlflowClient(tracking_uri="server").uri]
print(json.dumps([wandb.init(mode="online"), *uris, hub.create_repo("me/a").repo_id]))
"""


@pytest.mark.slow
def test_a_scripts_own_choice_of_a_server_is_ignored(tmp_path: Path) -> None:
    pytest.importorskip("huggingface_hub")
    for name, text in (("wandb", WANDB), ("mlflow", MLFLOW), ("train", SCRIPT)):
        (tmp_path / f"{name}.py").write_text(text)
    # In offline mode, any call of the hub would fail.
    variables = without_trackers(os.environ | {"HF_HUB_OFFLINE": "1"}, tmp_path)
    words = [sys.executable, "-m", "thinwire.cli", "run", sys.executable, "train.py"]
    output = subprocess.check_output(words, cwd=tmp_path, env=variables)
    local = (tmp_path / "mlruns").as_uri()
    assert json.loads(output) == ["disabled", local, local, "me/a"]


def test_an_upload_is_skipped_only_while_it_is_vetoed(monkeypatch) -> None:
    class HfApi:
        endpoint = ""

        def create_commit(self) -> str:
            return "uploaded"

    hf_api = SimpleNamespace(HfApi=HfApi, api=HfApi(), CommitInfo=lambda *_: "skipped")
    trackers.skip_hub_uploads(hf_api, is_conditional=True)
    monkeypatch.setattr(trackers, "UPLOAD_VETOES", [iter([False, True]).__next__])
    assert [hf_api.create_commit(), hf_api.create_commit()] == ["uploaded", "skipped"]


@pytest.mark.parametrize(
    ("machine", "state", "is_active", "is_late", "uploads"),
    [
        (2, "training", True, False, True),
        (2, "finished", False, False, True),
        (2, "failed", True, False, False),
        (2, "training", False, False, False),
        (2, "training", True, True, False),
        (0, "training", True, True, True),
    ],
)
def test_a_late_machine_leaves_its_uploads_only_to_a_machine_that_makes_them(
    monkeypatch, machine, state, is_active, is_late, uploads
) -> None:
    identity = SimpleNamespace(machine=1, machines=3, incarnation=1, is_elastic=True)
    view = ClusterView({machine: Peer(state, first_step=0)})
    board = MachineBoard(identity, SimpleNamespace(view=lambda: view))
    monkeypatch.setattr(board, "read", lambda _: {machine: "8"} if is_late else {})
    assert board.better_uploaders([machine] * is_active) == [machine] * uploads
