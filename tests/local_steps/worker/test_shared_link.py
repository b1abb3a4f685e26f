"""What a worker reports of its link, against counts made by hand."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.algorithm.compress import compressor_of
from thinwire.algorithm.exchange.traffic import Sizes
from thinwire.algorithm.serialization.frame import HEADER, Address, Kind, seal
from thinwire.algorithm.stats import Stats
from thinwire.base.flat import Spans
from thinwire.local_steps.worker.membership import Membership
from thinwire.local_steps.worker.shared_link import link_of
from thinwire.local_steps.worker.site import Site
from thinwire.local_steps.worker.summary import expected_bytes
from thinwire.transport.ranks import Alone, CommStep, Recv, Send

D, H = 20_000, 4


def workers(N: int, exchange: tw.Exchange, rounds: int = 2, equal: bool = True) -> tw.LockStep:
    """Returns N workers that have sent so many uncompressed updates."""
    made = []
    for rank in range(N):
        torch.manual_seed(0 if equal else rank)
        model = nn.Linear(D, 1, bias=False)
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        model.weight.grad = torch.randn(1, D)
        made.append(tw.LocalSGD(model, inner, H=H, exchange=exchange, group=tw.Seat(rank, N)))
    cluster = tw.LockStep(made)
    for _ in range(rounds * H):
        cluster.step()
    return cluster


@pytest.mark.parametrize(
    ("exchange", "models"),
    [
        (tw.Server(tw.NoFeedback()), [3, 1, 1, 1]),
        (tw.Gather(tw.NoFeedback()), [3] * 4),
        (tw.Ring(), [1.5] * 4),
        (tw.AllReduce(), [1.5] * 4),
    ],
    ids=["server", "gather", "ring", "all-reduce"],
)
def test_a_link_counts_copies_and_replies_and_the_uplink_does_not(exchange, models) -> None:
    for worker, a_round in zip(workers(4, exchange).workers, models, strict=True):
        stats = worker.stats
        assert stats.link == pytest.approx(2 * a_round * 4 * D, rel=0.02)
        assert stats.ddp_link == 4 * D * (1 + 2 * H * 1.5)
        assert stats.fewer_than_ddp == stats.ddp_link / stats.link
        assert "times fewer bytes than DDP (1.04 MB each way)" in repr(stats)
        if not isinstance(exchange, tw.Ring):
            assert stats.fewer == pytest.approx(H, rel=0.01)


def test_a_first_model_counts_where_it_is_sent() -> None:
    same, apart = (workers(2, tw.Ring(), equal=equal).workers for equal in (True, False))
    for one, other in zip(same, apart, strict=True):
        assert other.stats.link - one.stats.link == pytest.approx(4 * D, rel=0.02)
        assert other.stats.ddp_link == one.stats.ddp_link


def test_counts_of_a_release_go_on_to_the_same_figure() -> None:
    whole = workers(2, tw.Ring(), rounds=3).workers[0].stats
    saved = workers(2, tw.Ring()).workers[0].stats.state_dict()
    released = {"framed", "sent", "received", "reduced", "lost", "repairs", "rounds", "gradients"}
    assert saved.keys() == {*released, "spared", "program", "stayed", "unknown"}
    saved = {name: saved[name] for name in released}
    again = workers(2, tw.Ring(), rounds=0)
    again.workers[0].stats.load_state_dict(saved)
    for _ in range(H):
        again.step()
    assert again.workers[0].stats.fewer_than_ddp == whole.fewer_than_ddp


@pytest.mark.parametrize("N", [0, 1])
def test_without_a_fixed_number_of_peers_nothing_is_claimed_of_ddp(N: int) -> None:
    stats = Stats()
    assert stats.fewer_than_ddp is None
    stats.framed["SAID"] = stats.sent["SAID"] = 100
    stats.count_round(1000, N, 8)
    assert stats.fewer_than_ddp is None
    assert "DDP" not in repr(stats)
    assert repr(stats).endswith("the papers' uplink figure is 320x")


def test_a_machine_s_link_leaves_out_what_stays_and_adds_the_other_ranks() -> None:
    stats, frame = Stats(), seal(Kind.UPDATE, Address(0, 0, 0), bytes(1000 - HEADER))
    stats.shared = link_of(Membership(Alone(), 0, 4, machines=(0, 0, 1, 1)), 1.0)
    stats.asked(CommStep(tuple(Send(to, frame, 1000) for to in (1, 2, 3))), 0)
    stats.count_program(600)
    assert stats.crossed() == [2000, 0, 300]
    stats.count_link([5000, 100, 600])
    stats.count_round(1000, 4, 8)
    assert (stats.link, stats.ddp_link, stats.sent.total()) == (5600, 4000 * 13, 3000)
    assert "The link of this machine's 2 ranks carried 9.29 times fewer" in repr(stats)


def test_a_start_counts_only_the_frames_that_left_the_machine() -> None:
    start, stats, frame = Stats(), Stats(), seal(Kind.VECTOR, Address(0, 0, 0), bytes(100 - HEADER))
    step = CommStep((Send(2, frame, 100),), (Recv(0, 100),))
    start.asked(step, 1)
    start.answered(step, [frame], 1)
    start.leave_out((0, 1))
    stats.add_start(start)
    assert (stats.crossed(), stats.received.total()) == ([100, 0, 0], 100)


def test_on_one_machine_each_rank_has_a_link_of_its_own() -> None:
    members = Membership(Alone(), 0, 2, machines=(0, 0), site=Site(0, 2))
    assert link_of(members, 2.0) == Stats().shared


DEFAULT = tw.qsparse_local_sgd()["compressor"]


@pytest.mark.parametrize(
    "C",
    [
        DEFAULT.in_round(0),
        DEFAULT.settled,
        tw.sparseloco()["compressor"].settled,
        tw.Identity(),
        compressor_of({"a": tw.TopK(density=0.02) >> tw.Sign(), "*": tw.Identity()}),
    ],
    ids=repr,
)
def test_the_first_log_line_has_the_size_of_real_frames(C: tw.Compressor) -> None:
    spans = Spans(("a", "b"), ((256, 256), (256,)))
    assert expected_bytes(C, spans) == pytest.approx(Sizes(C, spans).whole, rel=0.06)
