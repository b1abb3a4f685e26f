"""A first machine alone draws the plain script's numbers, and later ones follow its order."""

import random
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.cli.test_run_join import line_with, machines  # noqa: F401
from tests.helpers.ports import free_port
from thinwire.cli.invite import invitation_in
from thinwire.script.join_mode.watch.activity import Activity
from thinwire.script.join_mode.watch.generators import seed_all, states_as_text, states_in
from thinwire.script.join_mode.watch.script_rng import ScriptRNG

SCRIPT = """
import random, sys, torch
from torch import nn
from torch.utils.data import DataLoader, random_split

torch.manual_seed(0), random.seed(0)
for fold in range(2):
    train, test = random_split(torch.randn(60, 4), [48, 12])
    model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(), nn.Linear(8, 4))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    workers = {"num_workers": 1, "multiprocessing_context": "fork"} if fold else {}
    loader = DataLoader(train, int(sys.argv[1 + fold]), shuffle=True, **workers)
    for epoch in range(3):
        model.train()
        for x in loader:
            optimizer.zero_grad()
            (model(x * random.random()) - x).square().mean().backward()
            optimizer.step()
        model.eval()
        print([model(x).sum().item() for x in DataLoader(test, 6, shuffle=True)])
"""


def orders(store, machine=0, alone_for=0, draws=0):
    """Returns what a sampler draws in each epoch, and the script after it."""

    def agree(point, states):
        return states_in(store.setdefault(point, states_as_text(states)))

    seed_all(0)
    found = []
    activity = Activity(ScriptRNG(machine, lambda: len(found) < alone_for, lambda: True, agree))
    for epoch in range(4):
        activity.on_training_batch()
        with activity.rng_of_source(activity.new_seeds(9, epoch)).active():
            order = torch.randperm(9).tolist()
        activity.on_epoch_begin()
        torch.rand(draws)
        activity.on_epoch_end(immediately=True)
        found.append((order, torch.rand(1).item(), random.random()))
    return found


def plain_orders(draws):
    seed_all(0)
    return [
        (torch.randperm(9).tolist(), torch.rand(draws + 1)[-1].item(), random.random())
        for _ in range(4)
    ]


@pytest.mark.parametrize("machine", [0, 1])
def test_steps_that_draw_nothing_keep_the_plain_order(machine) -> None:
    assert orders({}, machine) == plain_orders(0)


def test_a_late_machine_gets_the_order_of_one_that_has_drawn_alone() -> None:
    store = {}
    first = orders(store, alone_for=2, draws=5)
    assert first[:2] == plain_orders(5)[:2]
    assert orders(store, machine=1, draws=2) == first
    assert len({tuple(order) for order, *_ in first}) == 4


@pytest.mark.parametrize("text", [b"", b"no base64!", states_as_text([[1], {}, [3, [], None]])])
def test_damaged_states_are_ignored(text) -> None:
    assert states_in(text) is None


@pytest.mark.network
@pytest.mark.parametrize("sizes", ["8 1", pytest.param("1 8", marks=pytest.mark.exhaustive)])
def test_a_first_machine_prints_the_bits_of_any_plain_script(sizes, machines, monkeypatch) -> None:  # noqa: F811
    pytest.importorskip("grpc")
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("cache").resolve()))
    Path("train.py").write_text(SCRIPT)
    command = sys.executable, "train.py", *sizes.split()
    first = machines.start(f"--listen 127.0.0.1:{free_port()} --join run", *command)
    plain = subprocess.run(command, check=True, capture_output=True, text=True)
    printed, log = first.communicate(timeout=200)
    assert (first.returncode, printed) == (0, plain.stdout), log
    line = "8 rows of each call" if sizes == "8 1" else "cannot be split"
    assert line in " ".join(log.split())


KEEPS_ITERATOR = """
import sys, torch
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)

def train(batches):
    for step, x in enumerate(batches):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        if step == 20:
            raise KeyboardInterrupt

train(iter(torch.utils.data.DataLoader(torch.randn(400, 4), 8, shuffle=True)))
"""


@pytest.mark.network
def test_a_script_exits_though_its_traceback_keeps_a_loader_open(machines, monkeypatch) -> None:  # noqa: F811
    """Python frees that loader when no thread can start any more."""
    pytest.importorskip("grpc")
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("cache").resolve()))
    command = sys.executable, "-c", KEEPS_ITERATOR
    options = f"--listen 127.0.0.1:{free_port()} --join run --sync updates"
    first = machines.start(options, *command)
    line_with("this is machine", first.stderr)
    monkeypatch.setenv("THINWIRE_JOIN", invitation_in(Path("run")).text)
    for each in (machines.start("--sync updates", *command), first):
        assert "KeyboardInterrupt" in each.communicate(timeout=120)[1]
