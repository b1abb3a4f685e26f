"""A folder of snapshots holds frozen weights once, and quantized ones by their checksums."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

import thinwire as tw
from tests.local_steps.worker.writes.test_frozen import Adapted
from thinwire.snapshots import frozen
from thinwire.snapshots.export import export

load_file = pytest.importorskip("safetensors.torch").load_file


@pytest.fixture(autouse=True)
def _apart(monkeypatch) -> None:
    monkeypatch.setattr(frozen, "APART", 100)


def train(folder: Path | list[Path], steps: int, models: list[Adapted], merges=()) -> list:
    N = len(models)
    workers = [
        tw.LocalSGD(m, torch.optim.SGD(m.adapter.parameters(), 0.1), group=tw.Seat(r, N), H=2)
        for r, m in enumerate(models)
    ]
    folders = folder if isinstance(folder, list) else [folder] * N
    cluster, kept = tw.LockStep(workers), [tw.Snapshots(each, every=1) for each in folders]
    try:
        resumed = cluster.run(
            [s.resume_talk(m, w) for s, m, w in zip(kept, models, workers, strict=True)]
        )
        while kept[0].step < steps:
            for rank, model in enumerate(models):
                model.zero_grad()
                model(torch.full((1, 40), rank + 0.5)).tanh().sum().backward()
            cluster.step()
            for model in models if kept[0].step + 1 in merges else ():
                model.merge()
            cluster.run([each.after_step_talk() for each in kept])
            for each in kept:
                each._writing.wait()
    finally:
        for each in kept:
            each.close()
    return resumed


def frozen_files(folder: Path) -> list[Path]:
    return sorted(folder.glob("frozen-*"))


def same(one: torch.nn.Module, other: dict) -> bool:
    state = one.state_dict()
    return state.keys() == other.keys() and all(torch.equal(state[k], other[k]) for k in state)


@pytest.mark.parametrize("N", [2, 3])
def test_frozen_weights_are_stored_once_and_come_back(tmp_path: Path, N: int) -> None:
    first = [Adapted(), Adapted()]
    train(tmp_path, 8, first)
    assert len(frozen_files(tmp_path)) == 1
    base = first[0].base.weight.detach().numpy().tobytes()
    assert [f for f in tmp_path.iterdir() if base in f.read_bytes()] == frozen_files(tmp_path)
    again = [Adapted() for _ in range(N)]
    for model in again:
        model.base.weight.data.zero_()
    train(tmp_path, 8, again)
    assert all(same(model, first[0].state_dict()) for model in again)
    export(tmp_path, tmp_path / "out", step=8)
    assert same(first[0], load_file(tmp_path / "out" / "model.safetensors"))


def test_merged_weights_are_stored_anew_and_old_ones_are_removed(tmp_path: Path) -> None:
    first, again = [Adapted(), Adapted()], [Adapted(), Adapted()]
    train(tmp_path, 16, first, merges=(2, 4, 6))
    assert len(frozen_files(tmp_path)) == 1
    train(tmp_path, 16, again)
    assert same(again[1], first[1].state_dict())
    assert not torch.equal(again[1].base.weight, Adapted().base.weight)


def test_a_missing_file_of_frozen_weights_is_named(tmp_path: Path) -> None:
    train(tmp_path, 2, [Adapted(), Adapted()])
    for file in frozen_files(tmp_path):
        file.unlink()
    others = [Adapted(), Adapted()]
    for model in others:
        model.base.weight.data.zero_()
    with pytest.raises(tw.SnapshotError, match=r"frozen-\w{16}-\*\.tws, which is missing"):
        train(tmp_path, 4, others)
    # A program that has loaded the same weights needs no file.
    assert train(tmp_path, 4, [Adapted(), Adapted()])[0].step == 2


def test_frozen_weights_reach_a_new_machine(tmp_path: Path) -> None:
    first, again = [Adapted(), Adapted()], [Adapted(), Adapted()]
    train([tmp_path / "lost", tmp_path / "kept"], 4, first)
    for model in again:
        model.base.weight.data.zero_()
    train([tmp_path / "new", tmp_path / "kept"], 4, again)
    assert same(again[0], first[0].state_dict())
    assert len(frozen_files(tmp_path / "new")) == 1


def test_a_quantized_base_is_compared_and_not_stored(tmp_path: Path) -> None:
    first, again = [Adapted(1), Adapted(1)], [Adapted(1), Adapted(1)]
    train(tmp_path, 4, first)
    assert train(tmp_path, 4, again)[0].step == 4
    assert same(again[0], first[0].state_dict())
    with pytest.raises(tw.ConfigError, match="quantized weight 'codes' differs"):
        train(tmp_path, 4, [Adapted(2), Adapted(2)])
    with pytest.raises(tw.ConfigError, match="'codes' is quantized"):
        export(tmp_path, tmp_path / "out")
