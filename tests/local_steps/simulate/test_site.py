"""Workers of several ranks in virtual time: the frames of a real run, over one line a site."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw
from thinwire.algorithm.exchange.traffic import Sizes
from thinwire.base.link import Link
from thinwire.local_steps.simulate.run import Method, run_sizes, run_training
from thinwire.local_steps.simulate.virtual_time import Compute, Timeline

EIGHT = tw.QSGD(bits=8, norm="max", scale="none", bucket=1024, coding="fixed")
N, S, ROUNDS = 3, 2, 3
LINK = Link(1e7, 0.01)
PRESETS = {
    "server": tw.vanilla(),
    "gather": tw.qsparse_local_sgd(H=2, compressor=EIGHT, exchange=tw.Gather(tw.Feedback())),
    "ring": tw.qprsgd_ring(H=2) | {"compressor": EIGHT},
    "gossip": tw.qprsgd_gossip(H=1) | {"compressor": EIGHT},
    "all-reduce": tw.vanilla(delegate=True),
}


def sites(preset, shards=S):
    """One worker on each seat, each rank of a site with a replica and the site's gradients."""
    workers, closures = [], []
    for who in range(N * shards):
        torch.manual_seed(0)
        net = torch.nn.Linear(40, 12)
        inner = torch.optim.SGD(net.parameters(), lr=1e-3)
        seat = tw.Seat(who // shards, N, who % shards, shards)
        workers.append(tw.LocalSGD(net, inner, group=seat, **preset))

        def closure(step, net=net, rank=who // shards):
            net(torch.linspace(-1, 1 + rank + step % 3, 40)).square().sum().backward()

        closures.append(closure)
    return workers, closures


@pytest.mark.slow
@pytest.mark.parametrize("name", PRESETS)
def test_sizes_and_training_are_the_frames_of_a_real_run(name: str) -> None:
    preset = PRESETS[name]
    workers, closures = sites(preset)
    cluster = tw.LockStep(workers)
    before = [w.stats.totals() for w in workers]
    for step in range(ROUNDS * preset["H"]):
        for worker, closure in zip(workers, closures, strict=True):
            worker.zero_grad()
            closure(step)
        cluster.step()
    moved = [
        tuple(b - a for a, b in zip(then, w.stats.totals(), strict=True))
        for then, w in zip(before, workers, strict=True)
    ]
    real = [[sum(m[way] for m in moved[n : n + S]) for n in range(0, N * S, S)] for way in (1, 2)]

    sizes = Sizes(preset["compressor"], workers[0].worker.spans)
    method = Method(preset["exchange"], sizes, preset["H"], S)
    sized = run_sizes(method, [LINK] * N, ROUNDS, Compute(0.01))
    assert [sized.sent, sized.received] == real
    # The engine and its compiled copy see one line a site.
    drawn = run_sizes(method, [LINK] * N, ROUNDS, Compute(0.01), timeline=Timeline())
    assert drawn == sized

    others, closures = sites(preset)
    trained = run_training(others, closures, [LINK] * N, ROUNDS, Compute(0.01))
    assert [trained.sent, trained.received] == real
    assert trained.busy == sized.busy
    # One frame in the place of two has fewer headers.
    assert trained.now == pytest.approx(sized.now, rel=0.02)
    for one, other in zip(workers, others, strict=True):
        assert torch.equal(one.anchor, other.anchor)
        assert one.stats.totals() == other.stats.totals()
