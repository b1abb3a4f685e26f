"""Workers without a process group read all of their data, each in an order of its own."""

from __future__ import annotations

import pickle
from collections.abc import Iterator
from itertools import count, islice

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

import thinwire as tw
from thinwire.local_steps.runtime.group import Share
from thinwire.trainers.order import reorder, reseed

ROWS = 101
PAIRS = {
    "ranks": (Share("rank 0", 0, 3), Share("rank 1", 1, 3)),
    "names": (Share("berlin"), Share("paris")),
}


class Stream(IterableDataset):
    def __init__(self, rows: int | None = ROWS) -> None:
        self.rows = rows

    def __iter__(self) -> Iterator[int]:
        return islice(count(), self.rows)


LOADERS = {
    "sequential": lambda: DataLoader(range(ROWS), 4),
    "shuffled": lambda: DataLoader(range(ROWS), 4, True, generator=torch.Generator()),
    "without batches": lambda: DataLoader(range(ROWS), None),
    "streamed": lambda: DataLoader(Stream(), 4),
}


def read(loader: DataLoader, share: Share, batches: int | None = None) -> list[list[int]]:
    reorder(loader, share)
    return [torch.as_tensor(batch).reshape(-1).tolist() for batch in islice(loader, batches)]


@pytest.mark.parametrize("pair", PAIRS)
@pytest.mark.parametrize("kind", LOADERS)
def test_each_worker_reads_all_rows_once_in_its_own_order(kind: str, pair: str) -> None:
    one, other = (read(LOADERS[kind](), share) for share in PAIRS[pair])
    for batches in (one, other):
        assert sorted(row for batch in batches for row in batch) == list(range(ROWS))
        assert len(batches) == len(list(LOADERS[kind]()))
    assert sum(a == b for a, b in zip(one, other, strict=True)) <= len(one) // 20
    assert one == read(LOADERS[kind](), PAIRS[pair][0])


@pytest.mark.parametrize("kind", LOADERS)
def test_ranks_begin_with_disjoint_shares(kind: str) -> None:
    first = [read(LOADERS[kind](), Share("", rank, 3), 8) for rank in range(3)]
    rows = [row for batches in first for batch in batches for row in batch]
    assert len(rows) == len(set(rows))


def test_an_endless_stream_is_divided() -> None:
    assert read(DataLoader(Stream(None), 2), Share("", 1, 3), 2) == [[1, 4], [7, 10]]


def test_batches_that_a_sampler_has_grouped_stay_together() -> None:
    groups = [[row, row + 50] for row in range(50)]
    batches = read(DataLoader(range(ROWS), batch_sampler=groups), Share("berlin"))
    assert batches != groups == sorted(batches)


def test_a_second_order_replaces_the_first() -> None:
    loader, share = LOADERS["sequential"](), Share("berlin")
    assert read(loader, share) == read(loader, share)


def test_a_stream_can_be_sent_to_a_loaders_processes() -> None:
    loader = LOADERS["streamed"]()
    reorder(loader, Share("berlin"), lambda: True)
    assert list(pickle.loads(pickle.dumps(loader.dataset))) == list(loader.dataset)


def test_a_process_group_keeps_its_order_and_a_list_is_refused() -> None:
    assert list(tw.own_order(DataLoader(range(5), None), None)) == list(range(5))
    with pytest.raises(tw.ConfigError, match="DataLoader, not a list"):
        tw.own_order([1, 2], None)


def test_a_workers_seed_follows_from_the_programs_and_its_name() -> None:
    drawn = []
    with torch.random.fork_rng():
        for seed, name in ((0, "a"), (0, "a"), (0, "b"), (1, "a")):
            torch.manual_seed(seed)
            reseed(Share(name))
            drawn.append(torch.rand(()).item())
    assert drawn[0] == drawn[1]
    assert len(set(drawn)) == 3
