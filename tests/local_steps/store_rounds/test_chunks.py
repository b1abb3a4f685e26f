"""Checkpoints in chunks, updates in pieces, and the folder of a machine's caches."""

import os
import shutil
from types import SimpleNamespace

import pytest
import torch

import thinwire as tw
from thinwire.base.store import FolderStore
from thinwire.coordination.store.driver import Driver
from thinwire.local_steps.store_rounds import chunks, large
from thinwire.local_steps.store_rounds.cache_folder import (
    MAX_AGE,
    caches_folder,
    caches_of,
    open_cache,
)
from thinwire.local_steps.store_rounds.chunks import ANCHOR, CheckpointIndex, ModelCopy
from thinwire.local_steps.store_rounds.reader import newest_model

SIZES = (300, 7, 9, 100)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch, tmp_path):
    monkeypatch.setattr(chunks, "MIN_ENTRIES", 128)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "home"))


def copy_of(anchor, round=3, dtype="float32") -> ModelCopy:
    return ModelCopy(1, round, 5, b"head", {ANCHOR: anchor}, SIZES, [dtype] * len(SIZES))


def weights():
    return torch.randn(sum(SIZES), generator=torch.Generator().manual_seed(0))


def test_a_changed_tensor_changes_only_its_own_chunks() -> None:
    (other := weights())[-1] += 1
    pairs = zip(copy_of(weights()).index.chunks, copy_of(other).index.chunks, strict=True)
    assert [(a.low, a.high) for a, b in pairs if a != b] == [(316, 416)]


@pytest.mark.parametrize(("is_rounded", "size"), [(True, 2), (False, 4)])
def test_chunks_are_narrow_only_if_that_loses_no_bit(is_rounded, size) -> None:
    anchor = weights().bfloat16().float() if is_rounded else weights()
    copy, into = copy_of(anchor, dtype="bfloat16"), {ANCHOR: torch.zeros(sum(SIZES))}
    for chunk in copy.index.chunks:
        chunk.write(bytes(chunk.encode(copy.vectors)), into)
    assert copy.index.nbytes == size * sum(SIZES)
    assert torch.equal(into[ANCHOR], anchor)


def test_an_index_that_is_damaged_or_of_another_run_or_round_is_not_read() -> None:
    data = copy_of(weights()).index.to_bytes()
    assert CheckpointIndex.read(data, 1, 3).chunks == copy_of(weights()).index.chunks
    assert CheckpointIndex.read(data, 2, 3) is CheckpointIndex.read(data, 1, 4) is None
    for at in range(0, len(data), 7):
        assert CheckpointIndex.read(data[:at], 1, 3) is None
        flipped = data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]
        assert CheckpointIndex.read(flipped, 1, 3) is None


def test_a_large_update_travels_in_pieces_and_is_damaged_without_one(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(large, "UPDATE_PIECE", 100)
    driver, data, shown = Driver(FolderStore(tmp_path), 0.0), bytes(range(250)), []
    assert driver.drive(large.create_update("rounds/3/1", data, lambda *both: shown.append(both)))
    assert shown == [(0, 250), (100, 250), (200, 250)]
    assert driver.drive(large.get_updates(["rounds/3/1", "rounds/3/2"])) == [data, None]
    next(tmp_path.glob("rounds/3/1.*-1")).unlink()
    assert driver.drive(large.get_updates(["rounds/3/1"])) == [b""]


def test_a_large_sparse_buffer_is_stored_and_exported(tmp_path) -> None:
    model = torch.nn.Linear(4, 4)
    model.register_buffer("graph", torch.eye(100).to_sparse())
    group = tw.Bucket(tmp_path / "run", rank=0, N=1)
    inner = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = tw.LocalSGD(model, inner, group=group, **tw.qsparse_local_sgd(H=1))
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    optimizer.leave()
    exported = newest_model(FolderStore(tmp_path / "run"))[1]
    assert torch.equal(exported["graph"].to_dense(), torch.eye(100))


def test_a_cache_keeps_one_checkpoint_and_the_rounds_since() -> None:
    cache = open_cache(1, 0, model_bytes=2000, now=0.0)
    cache.save(copy_of(weights(), round=3))
    for round in (3, 4, 5):
        cache.add_round(round, {0: b"update"})
    cache.save(copy_of(weights() + 1, round=5))
    assert (cache.checkpoint().round, cache.first_missing_round(5)) == (5, 6)
    assert [len(cache.names(folder)) for folder in ("state", "pieces", "rounds")] == [1, 1, 1]
    cache.clear()
    assert not any(caches_folder().iterdir())


def test_the_cache_of_another_run_is_removed_after_a_week() -> None:
    open_cache(1, 0, 2000, now=0.0).add_round(0, {0: b"update"})
    written = os.path.getmtime(caches_folder())
    open_cache(2, 0, 2000, now=written + MAX_AGE - 60)
    assert len(caches_of(1)) == 1
    open_cache(2, 0, 2000, now=written + MAX_AGE + 60)
    assert (len(caches_of(1)), len(caches_of(2))) == (0, 1)


def test_a_disk_without_room_gets_no_cache_and_one_warning(monkeypatch, caplog) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=10**9))
    assert open_cache(1, 0, model_bytes=10**9, now=0.0) is None
    assert "it has 1.00 GB free, and the cache may take 3.00 GB" in caplog.text
