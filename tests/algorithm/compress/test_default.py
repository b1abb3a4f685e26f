"""What is sent where nobody chose, and that runs saved with an older default go on with it."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw
from thinwire.algorithm.compress.default import SPARSE

OLD, NEW = tw.TopK(density=0.01) >> tw.Sign(), SPARSE


def worker(**method) -> tw.LocalSGD:
    torch.manual_seed(0)
    model = torch.nn.Linear(30, 10)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    return tw.LocalSGD(model, inner, group=tw.Seat(0, 1), **method)


def trained(made: tw.LocalSGD, steps: int) -> tw.LocalSGD:
    cluster = tw.LockStep([made])
    for step in range(steps):
        for p in made.param_groups[0]["params"]:
            p.grad = torch.randn(p.shape, generator=torch.Generator().manual_seed(step))
        cluster.step()
    return made


def test_a_density_that_is_asked_for_is_kept_in_all_rounds() -> None:
    assert tw.qsparse_local_sgd()["compressor"] == NEW
    assert tw.qsparse_async()["compressor"] == NEW
    assert tw.qsparse_local_sgd(density=0.01)["compressor"] == OLD
    assert tw.qsparse_local_sgd(density=0.05)["compressor"] == tw.TopK(density=0.05) >> tw.Sign()
    own = tw.TopK(density=0.02) >> tw.QSGD(bits=4)
    assert tw.qsparse_local_sgd(compressor=own)["compressor"] == own
    with pytest.raises(tw.ConfigError, match="give one of the two"):
        tw.qsparse_local_sgd(density=0.01, compressor=own)


@pytest.mark.slow
def test_sparseloco_thins_out_unless_a_density_is_given_and_resumes_an_older_run() -> None:
    constant = tw.TopK(density=0.03, scope="chunk") >> tw.TwoLevel()
    assert tw.sparseloco(density=0.03)["compressor"] == constant
    assert tw.sparseloco(thinning=0.0)["compressor"] == constant
    assert tw.sparseloco() == tw.sparseloco(density=0.03, thinning=0.75)
    again = worker(**tw.sparseloco(2))
    again.load_state_dict(trained(worker(**tw.sparseloco(2, density=0.03)), 6).state_dict())
    assert trained(again, 2).round == 4


def test_a_run_saved_with_the_old_default_goes_on_with_the_new_one() -> None:
    saved = trained(worker(**tw.qsparse_local_sgd(2, OLD)), 6).state_dict()
    again = worker(**tw.qsparse_local_sgd(2))
    again.load_state_dict(saved)
    assert again.round == 3
    before = again.stats.uplink
    trained(again, 2)
    # It is as old as it was: the fourth round of the run keeps what a fourth round keeps.
    assert again.stats.uplink - before <= 26 + NEW.in_round(3).nbytes(again.worker.spans)


@pytest.mark.parametrize(
    ("saved", "own"),
    [
        (NEW, OLD),
        (tw.TopK(density=0.02) >> tw.Sign(), NEW),
        (OLD, tw.TopK(density=0.01, thinning=0.5) >> tw.TwoLevel()),
        (OLD, tw.TopK(density=0.02) >> tw.Sign()),
    ],
    ids=repr,
)
def test_no_other_compressor_may_change(saved: tw.Compressor, own: tw.Compressor) -> None:
    state = trained(worker(**tw.qsparse_local_sgd(2, saved)), 2).state_dict()
    with pytest.raises(tw.ConfigError, match="this state was saved with compressor"):
        worker(**tw.qsparse_local_sgd(2, own)).load_state_dict(state)


def test_ranks_of_two_defaults_do_not_train_together() -> None:
    workers = [worker(**tw.qsparse_local_sgd(2, C)) for C in (OLD, NEW)]
    for rank, made in enumerate(workers):
        assert made.worker.agreed_settings["compressor"] == (OLD, NEW)[rank].to_json()
    from thinwire.algorithm.exchange.consensus import mismatch

    found = mismatch(*({"settings": made.worker.agreed_settings} for made in workers))
    assert found is not None
    assert found.name == "compressor"
