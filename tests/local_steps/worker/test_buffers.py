"""Buffers: local, averaged or rank 0's at every round; whole-number buffers stay local."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.local_steps.runtime.runtime_cases import Run, close, replicas_agree, same_bits, sgd
from thinwire.local_steps.runtime.consistency import compare_replicas

NAMES = ("running_mean", "running_var")


def normed() -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))


def stats_of(model: nn.Module) -> list[torch.Tensor]:
    return [getattr(model[1], name).clone() for name in NAMES]


def run_with(buffers: str, N: int = 3, H: int = 1, **arguments) -> Run:
    return Run(N, sgd, normed, H=H, buffers=buffers, **arguments)


def half_step(run: Run) -> list[list[torch.Tensor]]:
    """Forward and backward on every rank, then the step; returns the buffers in between."""
    run.gradients()
    between = [stats_of(m) for m in run.nets]
    run.cluster.step()
    run.done += 1
    return between


def test_local_buffers_are_left_to_each_rank() -> None:
    run = run_with("local")
    for _ in range(2):
        between = half_step(run)
        for m, own in zip(run.nets, between, strict=True):
            same_bits(stats_of(m), own)
    with pytest.raises(AssertionError):
        same_bits(stats_of(run.nets[0]), stats_of(run.nets[1]))
    replicas_agree(run.nets)


@pytest.mark.parametrize("exchange", [tw.Gather(), tw.Sharded(), tw.Server(root=2)], ids=repr)
def test_averaged_buffers_are_the_mean_on_every_rank(exchange) -> None:
    run = run_with("average", compressor=tw.TopK(density=0.1) >> tw.Sign(), exchange=exchange)
    for _ in range(3):
        between = half_step(run)
        for number in range(len(NAMES)):
            mean = torch.stack([own[number].double() for own in between]).mean(0)
            close(stats_of(run.nets[0])[number], mean)
        for m in run.nets:
            same_bits(stats_of(m), stats_of(run.nets[0]))
    replicas_agree(run.nets)


def test_averaged_buffers_go_with_the_engines_all_reduce() -> None:
    run = run_with("average", exchange=tw.AllReduce())
    half_step(run)
    for m in run.nets:
        same_bits(stats_of(m), stats_of(run.nets[0]))


def test_broadcast_buffers_are_rank_0s_to_the_last_bit() -> None:
    run = run_with("broadcast", exchange=tw.Server(root=1))
    for _ in range(3):
        between = half_step(run)
        for m in run.nets:
            same_bits(stats_of(m), between[0])


@pytest.mark.parametrize("buffers", ["average", "broadcast"])
def test_buffers_are_shared_at_rounds_only(buffers: str) -> None:
    run = run_with(buffers, H=2)
    between = half_step(run)
    for m, own in zip(run.nets, between, strict=True):
        same_bits(stats_of(m), own)
    half_step(run)
    for m in run.nets:
        same_bits(stats_of(m), stats_of(run.nets[0]))


@pytest.mark.parametrize("buffers", ["local", "average", "broadcast"])
def test_whole_number_buffers_stay_whole_and_local(buffers: str) -> None:
    run = run_with(buffers)
    run.nets[1][1].num_batches_tracked.fill_(100)
    half_step(run)
    tracked = [m[1].num_batches_tracked for m in run.nets]
    assert [int(t) for t in tracked] == [1, 101, 1]
    assert all(t.dtype == torch.int64 for t in tracked)


@pytest.mark.parametrize("buffers", ["average", "broadcast"])
def test_a_model_without_buffers_shares_none(buffers: str) -> None:
    run = Run(2, sgd, buffers=buffers).steps(2)
    plain = Run(2, sgd).steps(2)
    replicas_agree([run.nets[0], plain.nets[0]])
    assert run.shells[1].stats.sent["SAID"] == plain.shells[1].stats.sent["SAID"]


@pytest.mark.parametrize("exchange", [tw.Server(), tw.Gather()], ids=repr)
def test_a_nan_in_an_averaged_buffer_is_named_and_nothing_is_applied(exchange) -> None:
    run = run_with("average", compressor=tw.TopK(k=2), exchange=exchange).steps(2)
    before = copy.deepcopy([(s.anchor, s.worker.state.exchange_state, s.round) for s in run.shells])
    run.gradients()
    run.nets[1][1].running_var[2] = float("nan")
    between = [stats_of(m) for m in run.nets]
    with pytest.raises(tw.NonFiniteError, match=r"rank 1, tensor '1\.running_var'"):
        run.cluster.step()
    same_bits([(s.anchor, s.worker.state.exchange_state, s.round) for s in run.shells], before)
    same_bits([stats_of(m) for m in run.nets], between)


@pytest.mark.parametrize("buffers", ["average", "broadcast"])
def test_buffers_of_half_precision_keep_their_dtype(buffers: str) -> None:
    run = Run(2, sgd, lambda: normed().bfloat16(), buffers=buffers).steps(2)
    for m in run.nets:
        assert m[1].running_mean.dtype == torch.bfloat16
        same_bits(stats_of(m), stats_of(run.nets[0]))


@pytest.mark.parametrize("buffers", ["average", "broadcast"])
@pytest.mark.parametrize("rank", [0, 1])
def test_a_nan_in_a_buffer_neither_spreads_nor_stays_where_rounds_go_on(buffers, rank) -> None:
    run = run_with(buffers, N=2, watch=tw.Watch(nonfinite="skip")).steps(1)
    agreed = stats_of(run.nets[0])[0]
    run.gradients()
    run.nets[rank][1].running_mean[1] = float("nan")
    run.cluster.step()
    for m in run.nets:
        same_bits(stats_of(m), stats_of(run.nets[0]))
        assert m[1].running_mean.isfinite().all()
    if buffers == "broadcast" and rank == 0:
        assert run.nets[1][1].running_mean[1] == agreed[1]


def test_a_nan_in_rank_0s_buffers_is_one_error_on_every_rank() -> None:
    run = run_with("broadcast").steps(1)
    run.gradients()
    run.nets[0][1].running_mean[1] = float("nan")
    with pytest.raises(tw.NonFiniteError, match=r"rank 0, tensor '1\.running_mean'"):
        run.cluster.step()


@pytest.mark.parametrize("buffers", ["average", "broadcast"])
def test_a_mask_of_infinities_is_no_statistic(buffers: str) -> None:
    def masked() -> nn.Module:
        model = normed()
        model[1].register_buffer("mask", torch.full((3, 3), -torch.inf).triu(1))
        return model

    run = Run(2, sgd, masked, buffers=buffers).steps(2)
    assert run.nets[1][1].mask.isinf().any()
    same_bits(stats_of(run.nets[0]), stats_of(run.nets[1]))


@pytest.mark.parametrize("buffers", ["average", "broadcast"])
def test_replicas_are_compared_by_what_was_agreed_on_also_in_mid_round(buffers: str) -> None:
    run = run_with(buffers, N=2, H=2).steps(3)
    run.cluster.run([compare_replicas(shell.worker) for shell in run.shells])


def test_a_resumed_run_puts_a_nan_back_to_the_same_bits() -> None:
    def broken(run: Run) -> list[torch.Tensor]:
        run.gradients()
        run.nets[1][1].running_mean[1] = float("nan")
        run.cluster.step()
        return stats_of(run.nets[0])

    def made() -> Run:
        return run_with("average", N=2, H=2, watch=tw.Watch(nonfinite="skip"))

    run, resumed = made().steps(3), made()
    for old, new, old_net, new_net in zip(
        run.shells, resumed.shells, run.nets, resumed.nets, strict=True
    ):
        new_net.load_state_dict(old_net.state_dict())
        new.load_state_dict(old.state_dict())
    resumed.done = run.done
    same_bits(broken(resumed), broken(run))


@pytest.mark.parametrize("buffers", ["average", "broadcast"])
def test_workers_that_never_meet_share_no_buffers(buffers: str) -> None:
    model = normed()
    with pytest.raises(tw.ConfigError, match="no step at which all workers could exchange buffers"):
        tw.LocalSGD(
            model, sgd(model.parameters()), exchange=tw.Asynchronous(), buffers=buffers,
            compressor=tw.TopK(k=2),
        )  # fmt: skip
