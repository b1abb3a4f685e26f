"""A frozen base is compared wherever a script keeps it, and moves only to one that needs it."""

from __future__ import annotations

import errno
import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from tests.helpers.optimizers import noise
from tests.integration.groups.ways import Run
from tests.script.join_jobs import X, Y
from tests.script.save_jobs import begin, end
from thinwire.base import piecewise
from thinwire.base.store import FolderStore

pytestmark = [pytest.mark.exhaustive, pytest.mark.network]


def base_of(seed):
    base = nn.Sequential(nn.Linear(32, 2048, bias=False), nn.Linear(2048, 32, bias=False))
    for p in base.requires_grad_(False).parameters():
        p.copy_(0.03 * noise(seed, *p.shape))
    return base


def offload(base, folder):
    from accelerate import dispatch_model

    dispatch_model(base, {"0": "disk", "1": "cpu"}, main_device="cpu", offload_dir=folder)


def fill_the_disk():
    create = FolderStore.create_of
    stored = []

    def create_of(store, name, pieces):
        if name.startswith("frozen/"):
            stored.append(name)
            if len(stored) > 1:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return create(store, name, pieces)

    FolderStore.create_of = create_of


def adapts(me, kept, differs, mode="join"):
    """Returns the adapter, and how often the base was read whole."""
    begin(me, mode)
    base = base_of(me.rank * differs)
    dtype = torch.bfloat16 if me.rank and kept == "in another dtype" else torch.float32
    base.to(dtype)
    if me.rank and kept == "offloaded":
        offload(base, me.folder / "offloaded")
    if kept == "beside a full disk":
        fill_the_disk()
    torch.manual_seed(0)
    adapter = nn.Linear(32, 5)
    whole = None if kept == "outside" else nn.ModuleList([base, adapter])
    trained = nn.parallel.DistributedDataParallel(adapter) if dist.is_initialized() else adapter
    optimizer = torch.optim.AdamW(adapter.parameters(), 0.01)
    with mock.patch.object(piecewise, "checksum", wraps=piecewise.checksum) as checksum:
        for rows in DataLoader(range(640), 8, shuffle=True):
            optimizer.zero_grad()
            nn.functional.cross_entropy(
                trained(base(X[rows].to(dtype)).float()), Y[rows]
            ).backward()
            optimizer.step()
        if kept == "cast":
            whole[0].double()
        end()
    reads = sum(call.args[0].shape == (32, 2048) for call in checksum.call_args_list)
    return adapter.weight.tolist(), reads


def stored_bytes(folder) -> int:
    return sum(file.stat().st_size for file in (folder / "run").rglob("*") if file.is_file())


@pytest.mark.parametrize("kept", ["cast", "outside", "offloaded", "in another dtype"])
def test_a_base_that_all_have_is_read_once_and_never_stored(tmp_path, kept) -> None:
    if kept == "offloaded":
        pytest.importorskip("accelerate")
    first, second = (run := Run("bucket", 2, tmp_path)).values(adapts, kept=kept, differs=False)
    assert first == second
    assert first[1] == (kept != "outside")
    assert stored_bytes(tmp_path) < 30_000
    assert "[different-weights]" not in "".join(run.logs)


@pytest.mark.parametrize("mode", ["join", "ddp"])
def test_another_base_outside_the_model_is_named(tmp_path, mode) -> None:
    (run := Run("bucket", 2, tmp_path)).values(adapts, kept="outside", differs=True, mode=mode)
    assert "outside the trained model, first Sequential.0.weight (2048x32)" in run.logs[0]


@pytest.mark.parametrize(
    ("kept", "words"),
    [
        ("offloaded", "'0.0.weight' has other values"),
        ("in another dtype", "'0.0.weight' has other values"),
        ("beside a full disk", "the store is full"),
    ],
)
def test_another_base_that_cannot_be_replaced_is_refused(tmp_path, kept, words) -> None:
    if kept == "offloaded":
        pytest.importorskip("accelerate")
    _, second = Run("bucket", 2, tmp_path).start(adapts, enough=1, kept=kept, differs=True)
    assert words in second.trace
    assert "Load the same weights on all machines" in second.trace
    assert stored_bytes(tmp_path) < 30_000
