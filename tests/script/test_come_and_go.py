"""Machines without numbers, each with its launcher; the simulator has the rarer faults."""

import os
import re
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch

from tests.cli.test_run_join import kill_group, line_with, machines  # noqa: F401
from tests.helpers import forked
from tests.helpers.ports import free_port
from thinwire.cli.invite import invitation_in

pytestmark = pytest.mark.network
SCRIPT = """
import os, sys, time, torch
from thinwire.local_steps.join_protocol.rounds import protocol

protocol.OFFLINE_AFTER = 2.0
batch, pause = int(sys.argv[1]), float(sys.argv[2])
torch.manual_seed(0)
model, x = torch.nn.Linear(8, 1), torch.randn(300 * batch, 8)
forward = model.forward
model.forward = lambda x: globals().update(computed=len(x)) or forward(x)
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
    sizes.append(computed)
    print(f"stepped on {computed}", flush=True)
    time.sleep(pause * (batch // 2 not in sizes or computed < batch))
print(f"saved {model.state_dict()['weight'][0, 0]}.")
"""
PYTHON = (sys.executable, "train.py")
TWO_RANKS = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2")


@pytest.fixture(autouse=True)
def _script(machines, monkeypatch) -> None:  # noqa: F811
    Path("train.py").write_text(SCRIPT)
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("cache").resolve()))


def thinwire(*words: str) -> str:
    return subprocess.check_output([sys.executable, "-m", "thinwire.cli", *words], text=True)


def test_alone_it_computes_the_plain_script_s_bits(machines) -> None:  # noqa: F811
    alone = machines.start("--join run", *PYTHON, "8", "0")
    plain = subprocess.check_output([*PYTHON, "8", "0"], text=True)
    out, log = alone.communicate(timeout=200)
    assert (alone.returncode, out) == (0, plain), log
    assert not re.search(r"\[[a-z-]+\]$", log, re.MULTILINE), log


def invited(machines, monkeypatch, options, command):  # noqa: F811
    """Starts a listener, and a machine that has only its invitation."""
    pytest.importorskip("grpc")
    monkeypatch.delenv("THINWIRE_JOIN", raising=False)
    first = machines.start(f"--listen 127.0.0.1:{free_port()} --join run {options}", *command)
    line_with("this is machine", first.stderr)
    monkeypatch.setenv("THINWIRE_JOIN", invitation_in(Path("run")).text)
    return first, partial(machines.start, "", *command)


def ended(*started):
    outputs, logs = zip(*(each.communicate(timeout=200) for each in started), strict=True)
    assert [each.returncode for each in started] == [0] * len(started), logs
    assert len({each.splitlines()[-1] for each in outputs}) == 1, "all have saved one model"
    return outputs, logs


@pytest.mark.exhaustive
def test_steps_of_one_sample_need_only_the_number_of_machines(machines, monkeypatch) -> None:  # noqa: F811
    first, start = invited(machines, monkeypatch, "--machines 2", (*PYTHON, "1", "0"))
    line_with("waiting for all 2 machines", first.stderr)
    outputs, logs = ended(first, start())
    assert [each.count("stepped on 1") for each in outputs] == [150, 150]
    assert "this is machine 1 of 2" in logs[1]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("options", "steps", "size"), [("", 297, 4), ("--batch keep", 150, 8)])
def test_the_first_machine_chooses_for_all(machines, monkeypatch, options, steps, size) -> None:  # noqa: F811
    # Machines that split their 300 batches keep three of them whole, to time a step.
    first, start = invited(machines, monkeypatch, f"--machines 2 {options}", (*PYTHON, "8", "0"))
    outputs, _ = ended(first, start())
    assert [each.count(f"stepped on {size}") for each in outputs] == [steps, steps]


WITHOUT_LOADER = """
import os, time, torch

torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.AdamW(model.parameters(), 0.02)
for step in range(200):
    rows = torch.randn(8, 8)
    optimizer.zero_grad()
    (model(rows)[:, 0] - rows[:, 0]).square().mean().backward()
    optimizer.step()
    print(f"stepped on {rows.sum()}", flush=True)
    time.sleep(0.01 if os.path.exists("run/lists/2") else 0.3)
print(f"saved {model.state_dict()['weight'][0, 0]}.")
"""


@pytest.mark.exhaustive
def test_a_script_without_a_loader_takes_whole_steps_on_each_machine(machines, monkeypatch) -> None:  # noqa: F811
    Path("train.py").write_text(WITHOUT_LOADER)
    first, start = invited(machines, monkeypatch, "", PYTHON)
    outputs, logs = ended(first, start())
    for log in logs:
        assert log.count("each machine takes whole steps on batches of its own. To end sooner") == 1
    assert len({*outputs[0].splitlines()} & {*outputs[1].splitlines()}) <= 2
    assert float(re.search(r"saved (\d\.\d+)", outputs[0])[1]) == pytest.approx(1, abs=0.05)


@pytest.mark.in_ci("1-gradients")
@pytest.mark.parametrize("sync", ["gradients", "updates"])
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_late_machine_finishes_alone(machines, monkeypatch, ranks, sync) -> None:  # noqa: F811
    pytest.importorskip("grpc")
    options = f"--listen 127.0.0.1:{free_port()} --join run --speed 1 --sync {sync}"
    command = *forked.script(ranks=ranks), "train.py"
    first = machines.start(options, *command, "8", "0.2")
    line_with("stepped on 8", first.stdout)
    monkeypatch.setenv("THINWIRE_JOIN", invitation_in(Path("run")).text)
    second = machines.start("--speed 1", *command, "8", "0.2")
    line_with("stepped on 4", second.stdout)
    kill_group(first.pid)
    out, log = second.communicate(timeout=200)
    assert second.returncode == 0, log
    assert ("continues alone" if sync == "updates" else "this machine serves the run") in log
    assert re.findall(r"stepped on (\d)", out)[-1] == "8"
    assert float(re.search(r"saved (\d\.\d+)", out)[1]) == pytest.approx(1, abs=0.05)


@pytest.mark.in_ci("")
@pytest.mark.parametrize("options", ["", "--sync updates"])
def test_a_machine_alone_is_stopped_and_leaves_its_model(machines, monkeypatch, options) -> None:  # noqa: F811
    pytest.importorskip("grpc")
    command = forked.python(), "train.py", "8", "0.2"
    first = machines.start(f"--listen 127.0.0.1:{(port := free_port())} {options}", *command)
    line_with("stepped on 8", first.stdout)
    monkeypatch.setenv("THINWIRE_JOIN", thinwire("invite"))
    assert "the run is stopped" in thinwire("stop")
    assert first.wait(200) == 0
    thinwire("export", f"thinwire-run-{port}", "out")
    (file,) = Path("out").glob("*.safetensors")
    assert pytest.importorskip("safetensors.torch").load_file(file)["weight"].shape == (1, 8)


@pytest.mark.parametrize(
    "sync", ["gradients", pytest.param("updates", marks=pytest.mark.exhaustive)]
)
def test_a_changed_script_begins_with_its_own_weights(machines, monkeypatch, sync) -> None:  # noqa: F811
    command = forked.python(), "train.py", "8", "0.02"
    first, start = invited(machines, monkeypatch, f"--sync {sync}", command)
    invitation = invitation_in(Path("run"))
    options = f"--listen {invitation.address.target} --join run --sync {sync}"
    for each in (first, second := start()):
        line_with("stepped on 4", each.stdout)
    for each in (second, first):
        os.killpg(each.pid, signal.SIGINT)
        each.wait(60)
    Path("train.py").write_text(SCRIPT.replace("0.02)", "0.0)").replace("300 *", "20 *"))
    torch.manual_seed(0)
    own = torch.nn.Linear(8, 1).weight[0, 0].item()
    outputs, logs = ended(machines.start(options, *command))
    assert outputs[0].splitlines()[-1] == f"saved {own}."
    assert "The old run is kept in" in logs[0]
    assert invitation_in(Path("run")) == invitation
