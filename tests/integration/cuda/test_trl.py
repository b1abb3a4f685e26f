"""The whole job, as a user types it: TRL's command line with FSDP2, two machines and one port."""

from __future__ import annotations

import filecmp
import json
import re
from pathlib import Path

import pytest

from tests.helpers.ports import free_port
from tests.integration.cuda.host import Command, Host
from tests.integration.cuda.runs import places_in

pytestmark = pytest.mark.exhaustive
MODEL = "distilbert/distilgpt2"
SFT = {
    "dtype": "float32", "bf16": True, "fsdp": True, "fsdp_config": {"version": 2},
    "max_steps": 8, "save_steps": 2, "save_total_limit": 2, "logging_steps": 1,
    "per_device_train_batch_size": 2, "max_length": 32, "activation_checkpointing": False,
    "learning_rate": 3e-4, "report_to": "none", "disable_tqdm": True,
}  # fmt: skip


def write_job(folder: Path) -> None:
    hub = pytest.importorskip("huggingface_hub")
    model = hub.snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    (data := folder / "data").mkdir()
    lines = (f"Ledger {n}: the keeper of gate {n % 7} owes nothing." for n in range(256))
    (data / "train.jsonl").write_text("\n".join(json.dumps({"text": line}) for line in lines))
    # JSON is YAML, too.
    job = SFT | {"model_name_or_path": model, "dataset_name": str(data)}
    (folder / "sft.yaml").write_text(json.dumps(job))


def losses(command: Command) -> list[float]:
    return [float(loss) for loss in re.findall(r"\{'loss': '?([\d.]+)", command.output)]


def test_two_machines_fine_tune_one_model_although_one_is_killed(host: Host) -> None:
    cards, address = host.cards(2, 2, shared=True), f"127.0.0.1:{free_port()}"
    write_job(host.folder)
    host.finish(host.start(["thinwire", "key", "run.key"], cards[0]))

    def start(machine: int, *more: str) -> Command:
        prefix = ["thinwire", "run", "--join" if machine else "--listen", address, "--H", 2]
        prefix += ["--key", "run.key", "--machine", f"{machine}/2"]
        trl = ["trl", "sft", "--config", "sft.yaml", "--output_dir", f"out-{machine}", *more]
        # On a machine of its own, torchrun's usual port would be free.
        torchrun = ["--nproc_per_node", 2, "--master_port", free_port()]
        own = {"HF_HUB_OFFLINE": "1", "HF_DATASETS_CACHE": str(host.folder / f"cache-{machine}")}
        own["USE_HUB_KERNELS"] = "0"  # Else transformers would download compiled kernels.
        # TRL's launcher makes the TrainingArguments, too, and so holds a context on card 0.
        own["MOCK_CUDA_EXCLUSIVE"] = "0"
        return host.start([*prefix, *trl, *torchrun], cards[machine], **own)

    first, killed = start(0), start(1)
    # The step after the checkpoint shows that all ranks have written it.
    host.wait_until(lambda: len(losses(killed)) > SFT["save_steps"], first, killed)
    killed.kill()
    assert not (host.folder / "out-1/model.safetensors").exists()
    returned = start(1, "--resume_from_checkpoint", "out-1/checkpoint-2")
    host.finish(first, returned)

    assert filecmp.cmp(*(host.folder / f"out-{m}/model.safetensors" for m in (0, 1)), shallow=False)
    # It has come back in time to train, and to send updates.
    assert "it takes no step" not in returned.output
    assert re.search(r"training ended after [1-3] rounds?: sent [\d.]+ MB", returned.output)
    for command in (first, returned):
        assert losses(command)[-1] < losses(first)[0] / 2
        assert places_in(command.output) == {"GPU"}
        assert "Traceback" not in command.output
