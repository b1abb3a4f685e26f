"""Machines without numbers, each with its launcher; tests/simulator has the rarer faults."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.test_run_join import kill_group, line_with, machines  # noqa: F401
from tests.ports import free_port
from thinwire_cli.invite import invitation_in

pytestmark = pytest.mark.network
SCRIPT = """
import os, sys, time, torch
from thinwire.script.joined import protocol

protocol.OFFLINE_AFTER = 2.0
batch, pause = int(sys.argv[1]), float(sys.argv[2])
torch.manual_seed(0)
model, x = torch.nn.Linear(8, 1), torch.randn(300 * batch, 8)
wrapped = model
if "LOCAL_RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
optimizer, sizes = torch.optim.AdamW(model.parameters(), 0.02), []
order = torch.Generator().manual_seed(1)
for rows in torch.utils.data.DataLoader(x, batch, shuffle=True, generator=order):
    optimizer.zero_grad()
    (wrapped(rows)[:, 0] - rows[:, 0]).square().mean().backward()
    optimizer.step()
    sizes.append(len(rows))
    print(f"stepped on {len(rows)}", flush=True)
    time.sleep(pause * (batch // 2 not in sizes or len(rows) < batch))
print(f"saved {model.state_dict()['weight'][0, 0]}.")
"""
PYTHON = (sys.executable, "train.py")
TWO_RANKS = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2")


@pytest.fixture(autouse=True)
def _script(machines, monkeypatch) -> None:  # noqa: F811
    Path("train.py").write_text(SCRIPT)
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("cache").resolve()))


def thinwire(*words: str) -> str:
    return subprocess.check_output([sys.executable, "-m", "thinwire_cli", *words], text=True)


def test_alone_it_computes_the_plain_script_s_bits(machines) -> None:  # noqa: F811
    alone = machines.start("--join run", *PYTHON, "8", "0")
    plain = subprocess.check_output([*PYTHON, "8", "0"], text=True)
    out, log = alone.communicate(timeout=200)
    assert (alone.returncode, out) == (0, plain), log
    assert not re.search(r"\[[a-z-]+\]$", log, re.MULTILINE), log


def test_steps_of_one_sample_are_refused_with_the_commands(machines) -> None:  # noqa: F811
    refused = machines.start("--join run", *PYTHON, "1", "0")
    out, log = refused.communicate(timeout=200)
    assert (refused.returncode, out) == (1, "")
    assert re.search(r"thinwire run .*--machine 0/2.*thinwire run .*--machine 1/2", log, re.DOTALL)


@pytest.mark.parametrize(
    "command", [PYTHON, pytest.param((*TWO_RANKS, "train.py"), marks=pytest.mark.exhaustive)]
)
def test_a_late_machine_finishes_without_the_listener(machines, monkeypatch, command) -> None:  # noqa: F811
    pytest.importorskip("grpc")
    options = f"--listen 127.0.0.1:{free_port()} --join run --speed 1"
    first = machines.start(options, *command, "8", "0.2")
    line_with("stepped on 8", first.stdout)
    monkeypatch.setenv("THINWIRE_JOIN", invitation_in(Path("run")).text)
    second = machines.start("--speed 1", *command, "8", "0.2")
    line_with("stepped on 4", second.stdout)
    kill_group(first.pid)
    out, log = second.communicate(timeout=200)
    assert second.returncode == 0, log
    assert "continues alone" in log
    assert re.findall(r"stepped on (\d)", out)[-1] == "8"
    assert float(re.search(r"saved (\d\.\d+)", out)[1]) == pytest.approx(1, abs=0.05)


def test_a_machine_alone_is_stopped_and_leaves_its_model(machines, monkeypatch) -> None:  # noqa: F811
    pytest.importorskip("grpc")
    first = machines.start(f"--listen 127.0.0.1:{(port := free_port())}", *PYTHON, "8", "0.2")
    line_with("stepped on 8", first.stdout)
    monkeypatch.setenv("THINWIRE_JOIN", thinwire("invite"))
    assert "the run is stopped" in thinwire("stop")
    assert first.wait(200) == 0
    thinwire("export", f"thinwire-run-{port}", "out")
    (file,) = Path("out").glob("*.safetensors")
    assert pytest.importorskip("safetensors.torch").load_file(file)["weight"].shape == (1, 8)
