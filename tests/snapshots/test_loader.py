"""A resumed run sees exactly the samples, in their order, that one without a stop would have."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    WeightedRandomSampler,
)

import thinwire as tw
from tests.local_steps.runtime.runtime_cases import through_a_file

SIZE, EPOCHS = 22, 3
DATA = range(SIZE)


class Noisy(torch.utils.data.Dataset):
    """Draws in the program's own process, as an augmentation does."""

    def __len__(self) -> int:
        return SIZE

    def __getitem__(self, at: int) -> torch.Tensor:
        return at + torch.rand(()) / 2


class Stream(IterableDataset):
    def __iter__(self):
        yield from torch.rand(SIZE).tolist()


def own() -> torch.Generator:
    return torch.Generator().manual_seed(5)


def spread(N: int = 2, rank: int = 1, batch: int = 3) -> DataLoader:
    return DataLoader(DATA, batch, sampler=DistributedSampler(DATA, N, rank))


LOADERS: dict[str, Callable[[], DataLoader]] = {
    "in order": lambda: DataLoader(DATA, 4),
    "shuffled": lambda: DataLoader(DATA, 4, shuffle=True),
    "shuffled by a generator": lambda: DataLoader(DATA, 4, shuffle=True, generator=own()),
    "distributed": spread,
    "weighted": lambda: DataLoader(DATA, 4, sampler=WeightedRandomSampler([1.0] * SIZE, SIZE)),
    "repeating": lambda: DataLoader(DATA, 4, sampler=RandomSampler(DATA, True, 40)),
    "batches of its own": lambda: DataLoader(
        DATA, batch_sampler=BatchSampler(RandomSampler(DATA), 4, True)
    ),
    "no batches": lambda: DataLoader(DATA, None, shuffle=True),
    "noisy": lambda: DataLoader(Noisy(), 4, shuffle=True),
    "a stream": lambda: DataLoader(Stream(), 4),
}


def batches(data: tw.ResumableLoader, draws: tw.Draws, stops: list) -> list[list[float]]:
    """Trains to the end; between two steps the program draws, as dropout does."""
    seen = []
    while data.epoch < EPOCHS:
        for batch in data:
            seen.append((data.epoch, torch.as_tensor(batch).tolist(), torch.rand(()).item()))
            stops.append(through_a_file({"data": data.state_dict(), "draws": draws.state_dict()}))
    return seen


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", LOADERS)
def test_from_any_step_the_rest_is_the_same(name: str) -> None:
    torch.manual_seed(3)
    stops: list = []
    calm = batches(tw.ResumableLoader(LOADERS[name]()), tw.Draws(), stops)
    assert len(calm) == len(stops) >= EPOCHS * 4
    for done in range(1, len(calm), 1 if len(calm) < 30 else 7):
        torch.manual_seed(99)
        data, draws = tw.ResumableLoader(LOADERS[name]()), tw.Draws()
        data.load_state_dict(stops[done - 1]["data"])
        draws.load_state_dict(stops[done - 1]["draws"])
        assert batches(data, draws, []) == calm[done:], done


@pytest.mark.exhaustive
@pytest.mark.parametrize("stays", [False, True])
def test_what_worker_processes_have_loaded_ahead_is_not_lost(stays: bool) -> None:
    def loader() -> DataLoader:
        return DataLoader(DATA, 4, shuffle=True, num_workers=2, persistent_workers=stays)

    torch.manual_seed(3)
    stops: list = []
    calm = batches(tw.ResumableLoader(loader()), tw.Draws(), stops)
    for done in (1, 6, 8):
        data, draws = tw.ResumableLoader(loader()), tw.Draws()
        data.load_state_dict(stops[done - 1]["data"])
        draws.load_state_dict(stops[done - 1]["draws"])
        assert batches(data, draws, []) == calm[done:], done


def test_each_epoch_has_another_order_without_set_epoch_by_the_program() -> None:
    data = tw.ResumableLoader(spread())
    epochs = [torch.cat(list(data)).tolist() for _ in range(2)]
    assert epochs[0] != epochs[1]
    sampler = DistributedSampler(DATA, 2, 1)
    sampler.set_epoch(1)
    assert epochs[1] == list(sampler)


def test_a_loop_that_breaks_off_goes_on_with_the_next_batch() -> None:
    data = tw.ResumableLoader(DataLoader(DATA, 4))
    for batch in data:
        if 5 in batch:
            break
    assert next(iter(data)).tolist() == [8, 9, 10, 11]
    assert len(data) == 6


@pytest.mark.parametrize(("N", "batch"), [(1, 3), (3, 2), (2, 6), (4, 1)])
def test_other_workers_or_batches_leave_out_no_sample(N: int, batch: int) -> None:
    seen: list[int] = []
    for rank in range(2):
        data = tw.ResumableLoader(spread(2, rank))
        rest = iter(data)
        seen += [n for _ in range(2) for n in next(rest).tolist()]
        state = data.state_dict()
    for rank in range(N):
        data = tw.ResumableLoader(spread(N, rank, batch))
        data.load_state_dict(state)
        seen += [n for b in data for n in b.tolist()]
        assert data.epoch == 1
    assert set(seen) == set(DATA)
    assert len(seen) <= SIZE + N * batch + 3


def test_what_is_no_loader_or_no_state_is_refused() -> None:
    with pytest.raises(tw.ConfigError, match="ResumableLoader: loader is"):
        tw.ResumableLoader([1, 2])
    with pytest.raises(tw.ConfigError, match="not the state of a ResumableLoader"):
        tw.ResumableLoader(DataLoader(DATA)).load_state_dict({"epoch": 3})
