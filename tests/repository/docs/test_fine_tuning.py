"""The commands of the LoRA tutorial run in two network namespaces, with a tiny base model."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.repository.docs.test_two_machines import ADDRESSES, LIMIT, ended, joined, machines  # noqa: F401

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs" / "getting-started" / "fine-tune-with-lora.md").read_text(encoding="utf-8")
RENTED, HOME = "attic", "cellar"
SLOW_WHILE_HELD = """
import os, time
from torch.optim.optimizer import register_optimizer_step_pre_hook

def wait_while_held(*_):
    time.sleep(0.1)
    for _ in range(30):
        time.sleep(0.1 * os.path.exists("../held"))

register_optimizer_step_pre_hook(wait_while_held)
"""
"""Else the tiny model would have finished before the preemption."""


@pytest.mark.in_ci("default")
@pytest.mark.slow
@pytest.mark.network
@pytest.mark.parametrize(
    ("option", "shares", "returns"),
    [
        ("", "take synchronous steps", "take synchronous steps"),
        ("--sync updates", "the machines train", "continues the run"),
    ],
    ids=["default", "updates"],
)
def test_the_guide_leads_through_a_preemption(machines, option, shares, returns) -> None:  # noqa: F811
    peft = pytest.importorskip("peft")
    jobs = pytest.importorskip("tests.trainers.finetuning_jobs")
    page = PAGE.replace("rented.example", ADDRESSES[RENTED])
    plan, listen, invite, join, status = re.findall(
        r"^(?:\S+=... )?(thinwire .*)", page, re.MULTILINE
    )
    listen = listen.replace("thinwire run", f"thinwire run {option}")
    folder = machines.folder
    disks = {name: folder / f"disk-{name}-{len(option)}" for name in ADDRESSES}
    script = (ROOT / "examples" / "finetune.py").read_text(encoding="utf-8")
    for disk in disks.values():
        # A folder of the model's name takes the place of the download.
        jobs.base().save_pretrained(disk / "HuggingFaceTB/SmolLM2-135M")
        jobs.tokenizer().save_pretrained(disk / "HuggingFaceTB/SmolLM2-135M")
        (disk / "finetune.py").write_text(SLOW_WHILE_HELD + script)

    def start(name: str, command: str, **more: str):
        disk = str(disks[name])
        return machines.start(name, f"cd {disk} && exec {command}", XDG_CACHE_HOME=disk, **more)

    planned = ended(start(HOME, plan)).text
    assert re.search(r"^splits +(.*)", PAGE, re.MULTILINE)[1] in planned
    assert not (disks[HOME] / "out").exists()

    (folder / "held").touch()
    rented = start(RENTED, listen)
    assert any("the machines split the 2 micro-batches" in line for line in rented.stdout)
    invited = {"THINWIRE_JOIN": ended(start(RENTED, invite)).text}
    home = start(HOME, join, **invited)
    assert any(shares in line for line in rented.stdout)
    (folder / "held").unlink()
    assert any("machine 1 has joined" in line for line in rented.stdout)
    (folder / "held").touch()
    assert re.search(r"0 training .* 1 training", ended(start(HOME, status, **invited)).text)
    rented.terminate()
    assert rented.wait(LIMIT) != 0
    # A machine that returns at once may replace its last heartbeat before anybody has read it.
    assert any("by SIGTERM. The same command brings it back" in line for line in home.stdout)
    for saved in disks[RENTED].glob("out/checkpoint-*"):
        if not any(each.stat().st_size for each in saved.glob("trainer_state.json")):
            shutil.rmtree(saved)  # The signal has come amid a save.
    returned = start(RENTED, listen)
    assert any(returns in line for line in returned.stdout)
    (folder / "held").unlink()

    results = [ended(home), ended(returned)]
    assert [result.code for result in results] == [0, 0], results[0].text + results[1].text
    assert any("all 2 machines have saved the same model" in each.text for each in results), results
    files = [disk / "out/adapter/adapter_model.safetensors" for disk in disks.values()]
    assert files[0].read_bytes() == files[1].read_bytes()
    model = peft.PeftModel.from_pretrained(jobs.base(), files[0].parent)
    assert any(p.any() for name, p in model.named_parameters() if "lora_B" in name)


@pytest.mark.exhaustive
@pytest.mark.network
def test_the_cell_for_two_gpus_prints_its_table_on_a_cpu(tmp_path: Path) -> None:
    pytest.importorskip("peft")
    jobs = pytest.importorskip("tests.trainers.finetuning_jobs")
    jobs.base().save_pretrained(tmp_path)
    jobs.tokenizer().save_pretrained(tmp_path)
    page = (ROOT / "docs" / "getting-started" / "install.md").read_text(encoding="utf-8")
    (script,) = re.findall(r"^!python thinwire/(\S+)$", page, re.MULTILINE)
    command = [sys.executable, ROOT / script, f"--model={tmp_path}", "--samples=32"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "`thinwire doctor` passes" in done.stdout
    assert "synchronous steps" in done.stdout
    alone, together = map(float, re.findall(r"x \| ([\d.]+) \|$", done.stdout, re.MULTILINE))
    assert together == pytest.approx(alone, rel=0.005)
