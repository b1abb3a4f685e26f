"""Joining, states and the end of training go piece by piece, and share no memory with rounds."""

from __future__ import annotations

import copy
import zlib

import pytest
import torch

import thinwire as tw
from tests.local_steps.runtime.runtime_cases import Run, net, put, same_bits, sgd, vector
from thinwire.algorithm.exchange import chain
from thinwire.base import host, piecewise
from thinwire.local_steps.runtime.finish import take_written

IN_PLACE = {"compressor": tw.TopK(k=5), "exchange": tw.Gather(), "H": 2}


@pytest.fixture(params=[7, 1 << 20], ids=["pieces", "whole"])
def _pieces(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(piecewise, "ENTRIES", request.param)
    monkeypatch.setattr(chain, "PIECE", 4 * request.param)
    monkeypatch.setattr(chain, "TINY", 0)


def finish(run: Run, written: list[bool]) -> None:
    run.cluster.run(
        [
            take_written(s.worker, w, s.worker.members.place)
            for s, w in zip(run.shells, written, strict=True)
        ]
    )


@pytest.mark.usefixtures("_pieces")
@pytest.mark.parametrize("shape", [(), (0, 3), (7,), (8,), (5, 3), (2, 3, 9)])
def test_pieces_are_the_tensor(shape: tuple[int, ...]) -> None:
    tensor = torch.randn(shape[::-1]).permute(tuple(reversed(range(len(shape)))))
    assert all(piece.numel() <= piecewise.ENTRIES for piece in piecewise.pieces(tensor))
    assert piecewise.checksum(tensor) == zlib.crc32(tensor.numpy().tobytes())
    assert piecewise.is_finite(tensor)
    assert piecewise.equal(tensor, tensor.bfloat16())
    if tensor.numel():
        other = tensor.bfloat16()
        other[(-1,) * len(shape)] = torch.inf
        assert not piecewise.is_finite(other)
        assert not piecewise.equal(tensor, other)


@pytest.mark.usefixtures("_pieces")
@pytest.mark.parametrize("N", [2, 3, 5])
def test_workers_start_from_rank_0_and_each_sends_the_model_once(N: int) -> None:
    seeds = iter(range(N))
    run = Run(N, sgd, lambda: net(next(seeds)), **IN_PLACE)
    same_bits([vector(m) for m in run.nets], [vector(net(0))] * N)
    same_bits([s.anchor for s in run.shells], [vector(net(0))] * N)
    sent = [s.stats.sent["VECTOR"] for s in run.shells]
    assert sent == [run.shells[1].stats.received["VECTOR"]] * (N - 1) + [0]


@pytest.mark.quick("*-2")
@pytest.mark.usefixtures("_pieces")
@pytest.mark.parametrize("N", [2, 3, 5])
@pytest.mark.parametrize("all_wrote", [True, False])
def test_training_ends_with_the_weights_that_programs_wrote(N: int, all_wrote: bool) -> None:
    run, own = Run(N, **IN_PLACE).steps(3), [vector(net(seed)) for seed in range(1, N + 1)]
    for weights, model in zip(own, run.nets, strict=True):
        put(weights, model)
    finish(run, [all_wrote or rank == 0 for rank in range(N)])
    expected = sum(own) / host.float_(N) if all_wrote else own[0]
    same_bits([vector(m) for m in run.nets], [expected] * N)
    same_bits([s.anchor for s in run.shells], [expected] * N)


def test_written_weights_that_are_not_finite_change_nothing() -> None:
    run = Run(3, **IN_PLACE).steps(3)
    before = [s.anchor for s in run.shells]
    run.nets[1][2].bias.data[0] = torch.nan
    with pytest.raises(tw.NonFiniteError, match=r"rank 1, tensor '2\.bias'"):
        finish(run, [True] * 3)
    same_bits([s.anchor for s in run.shells], before)


@pytest.mark.parametrize("more", [{}, {"fragments": 2, "residual": "bfloat16"}], ids=repr)
def test_rounds_change_nothing_that_a_program_was_given_or_has_loaded(more: dict) -> None:
    run = Run(2, **IN_PLACE, **more).steps(3)
    given = [(s.anchor, s.agreed, s.residual, s.state_dict()) for s in run.shells]
    before = copy.deepcopy(given)
    run.steps(4)
    for shell, (*_, state) in zip(run.shells, given, strict=True):
        shell.load_state_dict(state)
    run.steps(4)
    same_bits(given, before)


def test_a_loaded_state_takes_the_memory_of_the_old_one() -> None:
    p = torch.nn.Parameter(torch.zeros(1 << 18))
    optimizer = tw.LocalSGD([p], sgd([p]), **IN_PLACE)

    def places() -> set[int]:
        return {optimizer.worker.anchor.data_ptr(), optimizer.worker.residual.data_ptr()}

    before = places()
    optimizer.load_state_dict(optimizer.state_dict())
    assert places() == before
