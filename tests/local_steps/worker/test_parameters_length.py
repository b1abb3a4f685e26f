"""More parameters than a round can move are refused where the optimizer is made, with a way out."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw
from thinwire.algorithm import fragments
from thinwire.algorithm.fragments import MAX_ROUND_ELEMENTS, check_length
from thinwire.kernels import conventions


def test_a_model_of_more_entries_than_a_round_can_move_is_told_how_to_go_on() -> None:
    check_length([MAX_ROUND_ELEMENTS], 1)
    sizes = [MAX_ROUND_ELEMENTS // 4] * 6
    with pytest.raises(
        tw.ConfigError,
        match=f"move {MAX_ROUND_ELEMENTS * 6 // 4} parameters at a time.* give fragments=4",
    ):
        check_length(sizes, 1)
    check_length(sizes, 4)
    with pytest.raises(tw.ConfigError, match="shard the model inside a site"):
        check_length([MAX_ROUND_ELEMENTS + 1, 5], 2)


@pytest.mark.parametrize("name", ["qsparse_local_sgd", "diloco", "qprsgd_ring"])
def test_a_longer_model_is_trained_part_by_part(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conventions, "ENTRIES", 1000)
    monkeypatch.setattr(fragments, "MAX_ROUND_ELEMENTS", 1000)
    settings, every = {**tw.PRESETS[name](), "H": 4, "watch": tw.Watch(compare=1)}, []
    with pytest.raises(tw.ConfigError, match="give fragments=4"):
        worker(0, [600, 700, 300], settings)
    for rank in range(2):
        every.append(worker(rank, [600, 700, 300], {**settings, "fragments": 2}))
    cluster = tw.LockStep([optimizer for _, optimizer in every])
    start = every[0][1].anchor.clone()
    for step in range(8):
        for rank, (params, _) in enumerate(every):
            draws = torch.Generator().manual_seed(10 * step + rank)
            for p in params:
                p.grad = torch.randn(p.shape, generator=draws)
        cluster.step()
    first, second = (optimizer.anchor for _, optimizer in every)
    assert torch.equal(first, second)
    assert (first != start).view(-1, 100).any(1).all()


def worker(rank: int, sizes: list[int], settings: dict) -> tuple[list, tw.LocalSGD]:
    torch.manual_seed(0)
    params = [torch.nn.Parameter(torch.randn(n)) for n in sizes]
    inner = torch.optim.SGD(params, lr=0.1)
    return params, tw.LocalSGD(params, inner, group=tw.Seat(rank, 2), **settings)
