"""The default for buffers: running statistics follow the weights, and other buffers are named."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn

import thinwire as tw
from tests.local_steps.runtime.runtime_cases import Run, backward, close, same_bits, sgd
from thinwire.algorithm.exchange.statistics import agree_beside, mean_of_layers, no_exchange
from thinwire.algorithm.serialization.body import Reader
from thinwire.algorithm.serialization.statistics import pack_layers, unpack_layers
from thinwire.local_steps.runtime.finish import take_written
from thinwire.snapshots.export import agreed_model, agreed_now, newest
from thinwire.snapshots.folder import folder_of
from thinwire.transport.ranks.base import CommStep

SPARSE = tw.TopK(density=0.3) >> tw.Sign()
EXCHANGES = [
    tw.Gather(), tw.Server(root=1), tw.Sharded(), tw.Ring("gather", tw.Feedback()), tw.AllReduce(),
]  # fmt: skip
FRAME = 26 + 1 + 4 * (9 + 5)
"""A header, a bit for each layer, and the two layers of `normed`."""


def normed() -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(
            nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 6), nn.Unflatten(1, (2, 3)),
            nn.InstanceNorm1d(2, track_running_stats=True), nn.Flatten(), nn.Linear(6, 3),
        )  # fmt: skip


def held(model: nn.Module) -> Tensor:
    return torch.cat([b.flatten().double() for b in model.buffers()])


def shown(run: Run, rank: int) -> Tensor:
    with run.shells[rank].agreed_model():
        return held(run.nets[rank])


def before_and_step(run: Run) -> list[Tensor]:
    """Takes a step; returns each rank's buffers as its forward pass has left them."""
    run.gradients()
    between = [held(model) for model in run.nets]
    run.cluster.step()
    run.done += 1
    return between


def all_equal(run: Run) -> Tensor:
    for model in run.nets:
        same_bits(held(model), held(run.nets[0]))
    return held(run.nets[0])


@pytest.mark.exhaustive
@pytest.mark.parametrize("exchange", EXCHANGES, ids=repr)
@pytest.mark.parametrize("N", [2, 5])
def test_a_round_gives_all_ranks_the_mean_and_leaves_the_weights_as_they_were(exchange, N) -> None:
    given = {"exchange": exchange, "H": 2}
    run, local = Run(N, sgd, normed, **given), Run(N, sgd, normed, buffers="local", **given)
    between = before_and_step(run.steps(3))
    close(all_equal(run).float(), torch.stack(between).mean(0))
    same_bits(run.shells[0].anchor, local.steps(4).shells[0].anchor)
    assert int(run.nets[0][1].num_batches_tracked) == 4


@pytest.mark.parametrize(
    "given", [{}, {"late": 2}, {"fragments": 2}, {"late": 4, "fragments": 2}], ids=repr
)
def test_between_rounds_all_ranks_show_the_statistics_of_the_last_round(given) -> None:
    run = Run(2, sgd, normed, H=4, **given).steps(7)
    between = before_and_step(run)
    own = held(run.steps(1).nets[0])
    same_bits(shown(run, 0), shown(run, 1))
    close(shown(run, 0).float(), torch.stack(between).mean(0))
    same_bits(held(run.nets[0]), own)
    assert not torch.equal(own, shown(run, 0))
    run.cluster.sync()
    all_equal(run)


def test_a_late_round_cannot_make_a_variance_negative() -> None:
    run = Run(2, sgd, normed, H=2, late=1).steps(1)
    run.nets[0][1].running_var.fill_(100.0)
    run.steps(1).nets[0][1].running_var.fill_(0.01)
    assert (run.steps(1).nets[0][1].running_var > 0).all()


@pytest.mark.parametrize("late", [0, 1])
def test_sites_end_with_the_mean_of_their_first_ranks_and_send_it_once(late: int) -> None:
    nets = [normed() for _ in range(4)]
    seats = [tw.Seat(n // 2, 2, n % 2, 2) for n in range(4)]
    workers = [
        tw.LocalSGD(m, sgd(m.parameters()), group=seat, H=2, late=late)
        for m, seat in zip(nets, seats, strict=True)
    ]
    cluster = tw.LockStep(workers)
    for number, model in enumerate(nets):
        model[1].running_mean.fill_(number + 1.0)
    for _ in range(3):
        cluster.step()
    for worker, model in zip(workers, nets, strict=True):
        assert worker.worker.shared.agreed_copies()[id(model[1].running_mean)].tolist() == [2.0] * 4
    cluster.sync()
    assert len({tuple(held(model).tolist()) for model in nets}) == 1
    assert [w.stats.sent["BUFFERS"] > 0 for w in workers] == [True, False] * 2


@pytest.mark.parametrize("exchange", [tw.Gossip(), tw.Asynchronous()], ids=repr)
def test_workers_without_one_model_keep_their_own_statistics_of_their_last_round(exchange) -> None:
    run = Run(3, sgd, normed, H=2, exchange=exchange).steps(1)
    between = before_and_step(run)
    same_bits([shown(run.steps(rank == 0), rank) for rank in range(3)], between)
    assert run.shells[1].stats.sent["BUFFERS"] == 0


# The price.


def waits_of_a_round(run: Run) -> list[int]:
    """Returns in how many steps of one round each rank waits for a frame."""
    waits = [0] * len(run.shells)

    def counted(rank: int):
        coroutine, answer = run.shells[rank].steps(), None
        while True:
            try:
                ask = coroutine.send(answer)
            except StopIteration:
                return
            waits[rank] += not isinstance(ask, CommStep) or bool(ask.recvs)
            answer = yield ask

    run.gradients()
    run.cluster.run([counted(rank) for rank in range(len(waits))])
    return waits


@pytest.mark.exhaustive
@pytest.mark.parametrize("exchange", EXCHANGES[:4], ids=repr)
@pytest.mark.parametrize(("N", "more"), [(2, 0), (4, 0), (5, 1)])
def test_up_to_four_ranks_wait_no_more_often_and_more_ranks_once(exchange, N, more) -> None:
    given = {"exchange": exchange, "compressor": SPARSE}
    run, local = Run(N, sgd, normed, **given), Run(N, sgd, normed, buffers="local", **given)
    added = zip(waits_of_a_round(run), waits_of_a_round(local), strict=True)
    assert max(a - b for a, b in added) == more
    for own, other in zip(run.reports, local.reports, strict=True):
        assert more or own[0].sent - other[0].sent == (N - 1) * FRAME


def masked() -> nn.Module:
    model = nn.Sequential(nn.Linear(6, 3), nn.BatchNorm1d(3, track_running_stats=False))
    model.register_buffer("mask", torch.full((64, 64), -torch.inf).triu(1))
    model.register_buffer("running_mean", torch.ones(3))
    return model


def test_constant_buffers_change_nothing_in_frames_settings_and_state() -> None:
    frames: list[list[bytes]] = [[], []]
    runs = []
    for seen, given in zip(frames, ({}, {"buffers": "local"}), strict=True):
        torch.manual_seed(0)
        runs.append(run := Run(2, sgd, masked, **given))
        run.shells[0].stats.witness = lambda frame, _, seen=seen: seen.append(bytes(frame))
        run.steps(3)
    auto, local = (run.shells[0] for run in runs)
    assert frames[0] == frames[1] != []
    assert auto.worker.agreed_settings == local.worker.agreed_settings
    assert auto.state_dict().keys() == local.state_dict().keys()


def test_constant_buffers_are_read_in_few_rounds(monkeypatch) -> None:
    read: list[Tensor] = []
    monkeypatch.setattr("thinwire.base.piecewise.checksum", lambda t: read.append(t) or 0)
    run = Run(2, sgd, masked)
    read.clear()
    run.steps(20)
    assert sum(t is run.nets[0].mask for t in read) == len([1, 2, 4, 8, 16])


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
def test_statistics_that_stand_still_are_neither_sent_nor_rounded(dtype) -> None:
    run = Run(2, sgd, lambda: normed().to(dtype)).steps(1)
    before, sent = all_equal(run), run.shells[0].stats.sent["BUFFERS"]
    for model in run.nets:
        model.eval()
    same_bits(all_equal(run.steps(2)), before)
    assert run.shells[0].stats.sent["BUFFERS"] - sent == 2 * 26


def test_a_layer_that_one_rank_has_not_used_gets_the_values_of_the_other() -> None:
    run = Run(2, sgd, normed)
    run.nets[1].eval()
    between = before_and_step(run)
    same_bits(all_equal(run), between[0])


def test_ranks_with_and_without_shared_statistics_are_refused() -> None:
    nets = [normed(), normed()]
    workers = [
        tw.LocalSGD(m, sgd(m.parameters()), group=tw.Seat(rank, 2), buffers=buffers)
        for rank, (m, buffers) in enumerate(zip(nets, ("auto", "local"), strict=True))
    ]
    with pytest.raises(tw.ConfigError, match=r"0 entries against 14.*the same buffers="):
        tw.LockStep(workers)


# Values and buffers that misbehave.


def test_statistics_that_are_not_finite_neither_raise_nor_spread_nor_stay(caplog) -> None:
    run = Run(2, sgd, normed)
    for _ in range(2):
        run.nets[1][1].running_var[0] = torch.inf
        between = before_and_step(run)
        same_bits(all_equal(run)[:9], between[0][:9])
    assert caplog.text.count("'1.running_mean' hold a NaN or an infinity") == 1


@pytest.mark.in_ci("3-skip")
@pytest.mark.parametrize("policy", ["skip", "drop"])
@pytest.mark.parametrize("N", [3, 5])
def test_statistics_are_left_out_with_the_update_that_they_belong_to(policy, N, caplog) -> None:
    caplog.set_level(logging.ERROR, "thinwire")
    run = Run(N, sgd, normed, watch=tw.Watch(policy)).steps(1)
    before = all_equal(run)
    run.gradients()
    between = [held(model) for model in run.nets]
    run.nets[0][0].weight.grad[0] = torch.nan
    run.cluster.step()
    close(all_equal(run).float(), before if policy == "skip" else torch.stack(between[1:]).mean(0))
    assert not torch.equal(all_equal(run.steps(1)), before)


def test_with_a_bound_one_rank_cannot_choose_the_statistics() -> None:
    run = Run(3, sgd, normed, exchange=tw.Gather(bound=1.0))
    run.nets[2][1].running_mean.fill_(1e30)
    assert all_equal(run.steps(1)).abs().max() < 10


def test_statistics_follow_a_model_that_is_cast_later() -> None:
    run = Run(2, sgd, normed, H=2).steps(2)
    before = all_equal(run)
    for model in run.nets:
        model.double()
    same_bits(shown(run.steps(1), 1), before)
    assert not torch.equal(all_equal(run.steps(1)), before)


def through_data(model: nn.Module) -> None:
    model.table.data[7] += 1


CHANGES: dict[str, Callable[[nn.Module], object]] = {
    "in place": lambda model: model.table.add_(1),
    "one entry, through data": through_data,
    "assigned": lambda model: setattr(model, "table", model.table + 1),
    "resized": lambda model: setattr(model, "table", torch.cat([model.table, model.table[:1]])),
    "new": lambda model: model.register_buffer("table2", torch.ones(1)),
}


def with_table(dtype: torch.dtype = torch.float32, persistent: bool = True) -> nn.Module:
    model = normed()
    model.register_buffer("table", torch.zeros(5000, dtype=dtype), persistent=persistent)
    return model


@pytest.mark.in_ci("in place-dtype0")
@pytest.mark.parametrize("dtype", [torch.float32, torch.int64])
@pytest.mark.parametrize("change", CHANGES)
def test_another_buffer_that_changes_is_named_once_and_left_alone(change: str, dtype) -> None:
    run = Run(2, sgd, lambda: with_table(dtype))
    with pytest.warns(UserWarning, match="training changes the buffers 'table2?'\\.") as warned:  # noqa: PT031
        for _ in range(5):
            CHANGES[change](run.nets[1])
            own = run.nets[1].table.clone()
            same_bits(run.steps(1).nets[1].table, own)
    assert len(warned) == 1


def test_spectral_norm_is_named_unless_buffers_are_chosen() -> None:
    def made() -> nn.Module:
        torch.manual_seed(0)
        return nn.utils.parametrizations.spectral_norm(nn.Linear(6, 3))

    with pytest.warns(UserWarning, match="_u'.*_v'.*'average' or 'broadcast'"):
        Run(2, sgd, made).steps(3)
    Run(2, sgd, made, buffers="local").steps(3)


def test_a_cache_and_a_buffer_that_gets_equal_values_are_not_named() -> None:
    run = Run(2, sgd, lambda: with_table(persistent=False))
    CHANGES["resized"](run.nets[0])
    run.steps(2)
    run = Run(2, sgd, with_table)
    run.nets[0].table = run.nets[0].table.clone()
    run.steps(2)


def test_bytes_that_are_no_statistics_are_refused() -> None:
    body = pack_layers({1: torch.ones(2)}, [3, 2])
    assert unpack_layers(Reader(body, "here"), [3, 2])[1].tolist() == [1.0, 1.0]
    infinite = pack_layers({1: torch.full((2,), torch.inf)}, [3, 2])
    for broken in (body[:-1], body + b"0", b"\0", b"\x04" + body[1:], infinite):
        with pytest.raises(tw.FrameError):
            unpack_layers(Reader(broken, "here"), [3, 2])


def test_an_owner_that_cannot_read_a_frame_ends_the_round_on_all_ranks() -> None:
    run = Run(5)

    def agreeing(rank: int):
        own, ctx = {0: torch.ones(3 if rank == 4 else 2)}, run.shells[rank].worker.ctx()
        with pytest.raises(tw.FrameError, match="dropped on all ranks: statistics from rank 4"):
            yield from agree_beside(no_exchange(), own, [2], mean_of_layers, ctx)

    run.cluster.run([agreeing(rank) for rank in range(5)])


# Loading, saving and ending.


def resumed(run: Run, **given) -> Run:
    again = Run(len(run.nets), sgd, normed, **given)
    for old, new, old_net, net in zip(run.shells, again.shells, run.nets, again.nets, strict=True):
        new.load_state_dict(copy.deepcopy(old.state_dict()))
        net.load_state_dict(old_net.state_dict())
    again.done = run.done
    return again


@pytest.mark.parametrize("late", [0, 2])
def test_a_resumed_run_shows_and_reaches_the_same_statistics(late: int) -> None:
    run = Run(2, sgd, normed, H=3, late=late).steps(4)
    again = resumed(run, H=3, late=late)
    for _ in range(4):
        same_bits([shown(again, 1), held(again.nets[1])], [shown(run, 1), held(run.nets[1])])
        run.steps(1), again.steps(1)


@pytest.mark.parametrize("late", [0, 2])
def test_a_state_with_local_buffers_resumes_and_its_statistics_become_one(late: int) -> None:
    old = Run(2, sgd, normed, H=3, late=late, buffers="local").steps(4)
    run = resumed(old, H=3, late=late)
    same_bits(shown(run, 1), held(old.nets[1]))
    for model in run.nets:
        model.eval()
    run.cluster.sync()
    close(all_equal(run).float(), (held(old.nets[0]) + held(old.nets[1])) / 2)
    resumed(run, H=3, late=late, buffers="local").steps(3)


def test_statistics_that_are_loaded_with_weights_belong_to_them() -> None:
    trained, run = Run(1, sgd, normed).steps(5).nets[0], Run(1, sgd, normed, H=4)
    run.nets[0].load_state_dict(trained.state_dict())
    run.nets[0].eval()
    same_bits(shown(run.steps(2), 0), held(trained))


@pytest.mark.parametrize("loading", [(0,), (0, 1, 2)])
def test_training_ends_with_the_statistics_of_the_weights_that_were_loaded(loading) -> None:
    best, run = Run(1, sgd, normed).steps(5).nets[0], Run(3, sgd, normed, H=2).steps(3)
    for rank in loading:
        run.nets[rank].load_state_dict(best.state_dict())
    workers = enumerate(shell.worker for shell in run.shells)
    run.cluster.run([take_written(w, rank in loading, w.members.place) for rank, w in workers])
    same_bits(all_equal(run), held(best))


def test_training_ends_with_equal_statistics_after_forward_passes_without_a_step() -> None:
    run = Run(2, sgd, normed).steps(1)
    for rank, model in enumerate(run.nets):
        backward(model, rank, 9)
    run.cluster.run([take_written(s.worker, False, s.worker.members.place) for s in run.shells])
    all_equal(run)


def test_an_export_between_rounds_has_the_statistics_of_the_last_round(tmp_path) -> None:
    run = Run(2, sgd, normed, H=3)
    keepers = [tw.Snapshots(tmp_path, every=1000, signals=()) for _ in run.nets]
    each = zip(keepers, run.nets, run.shells, strict=True)
    run.cluster.run([keeper.resume_talk(model, shell) for keeper, model, shell in each])
    at_round = copy.deepcopy(dict(run.steps(3).nets[0].state_dict()))
    run.steps(2).cluster.run([keeper.take_talk() for keeper in keepers])
    for keeper in keepers:
        keeper.close()
    now, _ = run.cluster.run([agreed_now(m, s) for m, s in zip(run.nets, run.shells, strict=True)])
    same_bits(dict(now), at_round)
    same_bits(dict(agreed_model(folder_of(tmp_path), newest(folder_of(tmp_path), None))), at_round)
