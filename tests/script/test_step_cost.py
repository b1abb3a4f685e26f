"""A step between two rounds costs thinwire the same few calls, however large the model is."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils.data import DataLoader

import thinwire
from tests.integration.groups.ways import Run
from tests.script.join_jobs import X
from tests.script.save_jobs import begin, end

pytestmark = pytest.mark.network
SOURCE = str(Path(thinwire.__file__).parent)
COUNTED_STEP = 35


class Counts(TorchFunctionMode):
    """Counts the calls of thinwire's functions, and the operations that these start."""

    def __init__(self):
        super().__init__()
        self.calls = Counter()
        self.operations = Counter()

    def __torch_function__(self, operation, _, args=(), kwargs=None):
        # A tensor's attributes and its address are read without any kernel.
        is_attribute = operation.__name__ in ("__get__", "data_ptr")
        if sys._getframe(1).f_code.co_filename.startswith(SOURCE) and not is_attribute:
            self.operations[operation.__name__] += 1
        return operation(*args, **kwargs or {})

    def profile(self, frame, event, _):
        if event == "call" and (file := frame.f_code.co_filename).startswith(SOURCE):
            self.calls[f"{file.removeprefix(SOURCE)}:{frame.f_code.co_firstlineno}"] += 1


def counted_step(me, mode, layers):
    begin(me, mode)
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(32, 32), nn.Tanh()) for _ in range(layers)))
    model = nn.parallel.DistributedDataParallel(model) if dist.is_initialized() else model
    optimizer = torch.optim.AdamW(model.parameters())
    counts = Counts()
    for number, rows in enumerate(DataLoader(range(me.rank, 800 + me.rank), 8, shuffle=True)):
        if number == COUNTED_STEP:
            counts.__enter__()
            sys.setprofile(counts.profile)
        elif number == COUNTED_STEP + 1:
            sys.setprofile(None)
            counts.__exit__(None, None, None)
        model.train()(X[rows]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    end()
    return counts.calls, counts.operations


@pytest.mark.in_ci("join")
@pytest.mark.parametrize("mode", ["join", "ddp"])
def test_64_layers_cost_no_more_calls_than_2(tmp_path_factory, mode) -> None:
    (calls, operations), (deep_calls, deep_operations) = (
        Run("bucket", 2, tmp_path_factory.mktemp("run")).values(counted_step, mode=mode, layers=n)[
            0
        ]
        for n in (2, 64)
    )
    more = dict(deep_calls - calls)
    assert not more
    assert deep_operations == operations
    assert 0 < calls.total() < 600
    assert 0 < operations.total() < 50


def test_a_process_that_does_not_train_imports_no_kernels(tmp_path) -> None:
    """The one that compiles them imports torch from there, so that would also be a cycle."""
    join = {"where": str(tmp_path), "machine": 0, "machines": 2, "seed": 1, "own_data": False}
    options = json.dumps({"preset": None, "arguments": {}, "settings": {}, "join": join})
    env = os.environ | {"THINWIRE_RUN": options, "PYTHONPATH": f"{SOURCE}/script/startup"}
    program = "import sys, torch; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], env=env, text=True).split()
    assert "thinwire.script.join_mode.data.sweeps" in modules
    assert "thinwire.kernels" not in modules
