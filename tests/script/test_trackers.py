"""On a machine of `--hosts`, a script reports to no server, and uploads nothing."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from thinwire.cli.hosts.variables import without_trackers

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
