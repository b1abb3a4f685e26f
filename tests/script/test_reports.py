"""What the log says of a run is measured from the right thing."""

from __future__ import annotations

import threading
from itertools import accumulate
from types import SimpleNamespace

import psutil
import pytest
import torch
from torch import nn

from thinwire.base.store import FolderStore
from thinwire.base.traffic import LinkMeter
from thinwire.coordination.store.calls import Create, Get
from thinwire.coordination.store.driver import Driver
from thinwire.coordination.store.link_probe import probe_link
from thinwire.local_steps.store_rounds import cache_folder
from thinwire.script import precision
from thinwire.script.checks import comparison
from thinwire.script.checks.weights import count_sketch
from thinwire.script.join_mode.process import board
from thinwire.script.join_mode.progress.forward_watch import ForwardWatch


def test_a_probe_leaves_out_the_time_of_a_reconnect() -> None:
    link = SimpleNamespace(now=0.0, connections=1)
    probe = probe_link("p", [20_000, 80_000], bytes, lambda: link.connections)

    def answer(call):
        if isinstance(call, Create):
            link.now += len(call.data) / 1e6
            if len(call.data) > 65_536 and link.connections == 1:
                link.connections += 1
                link.now += 0.4
        return [b""] if isinstance(call, Get) else link.now

    def run():
        call = next(probe)
        for _ in range(100):
            call = probe.send(answer(call))

    with pytest.raises(StopIteration) as ended:
        run()
    assert ended.value.value[1] == pytest.approx(1e-6)


def test_a_text_that_is_posted_again_never_disappears(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(FolderStore, "remove", pytest.fail)
    driver = Driver(FolderStore(tmp_path), 0.0)
    for _ in range(2):
        driver.drive(board.replace_object("saved/1", b"text"))
    assert driver.store.get("saved/1") == b"text"


def test_trainings_keep_their_bytes_until_their_summaries() -> None:
    totals = iter([(10, 1), (30, 3), (30, 3), (30, 3)])
    link = LinkMeter(totals.__next__)
    first, second = link.for_training(), link.for_training()
    assert [each.claim() for each in (first, second, second, first)][2:] == [(20, 2), (10, 1)]


def test_a_forward_pass_is_progress_unless_it_stands_still() -> None:
    signs = []
    watch = ForwardWatch(threading.get_ident(), lambda: 1, lambda: signs.append(1))

    class Stuck(nn.Module):
        def forward(self):
            for _ in range(3):
                watch.look()

    watch.look()
    assert not signs
    Stuck()()
    Stuck()()
    assert len(signs) == 2


def test_different_saves_say_how_far_apart_they_are() -> None:
    weights, noise = torch.randn(2, 5000, generator=torch.Generator().manual_seed(0))
    saves = [
        {"a.pt": comparison.Saved(-1, 8, n + 1, count_sketch([weights + 0.001 * n * noise]))}
        for n in (0, 1)
    ]
    text = comparison.difference("machine", (0, 1), *saves)
    assert 0.06 < float(text.partition("by about ")[2].split()[0]) < 0.15


def test_a_fused_cross_entropy_is_no_regression() -> None:
    class LigerFusedLinearCrossEntropyFunction(torch.autograd.Function):
        forward = staticmethod(lambda _, x: x.sum())

    x = torch.ones(2, requires_grad=True)
    assert precision.ends_in_cross_entropy(LigerFusedLinearCrossEntropyFunction.apply(x) / 2)
    assert not precision.ends_in_cross_entropy(x.square().mean())


@pytest.mark.parametrize(
    ("kind", "chosen", "kept"),
    [("ext4", False, True), ("nfs4", False, False), ("fuse", True, True)],
)
def test_a_network_volume_gets_a_large_cache_only_by_choice(
    tmp_path, monkeypatch, kind, chosen, kept
) -> None:
    mounts = [SimpleNamespace(mountpoint="/", fstype=kind)]
    monkeypatch.setattr(psutil, "disk_partitions", lambda **_: mounts)
    monkeypatch.setattr(cache_folder, "ASSUMED_QUOTA", 1000)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path) if chosen else "")
    assert (cache_folder.open_cache(1, 0, 1000, 0.0) is not None) == kept


@pytest.mark.parametrize("is_new", [False, True])
def test_a_sweeps_next_training_is_no_rising_loss(caplog, is_new) -> None:
    watch = precision.LossWatch()
    for step, total in enumerate(accumulate([0.5] * 200 + [2.0] * 400), start=1):
        watch.step_ends(total, step)
        if is_new and step == 200:
            watch.training_begins()
    assert ("[rising-loss]" in caplog.text) != is_new
