"""Rounds attached to an optimizer that the program steps: the bits of `LocalSGD`, nothing new."""

from __future__ import annotations

import gc
import warnings

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.trainers.rank_state import own_state, resume_rounds

METHOD = {**tw.qsparse_local_sgd(H=3, compressor=tw.TopK(density=0.3)), "seed": 3}


def net() -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 3))


def gradients(model: nn.Module, step: int) -> None:
    draws = torch.Generator().manual_seed(step)
    for p in model.parameters():
        p.grad = torch.randn(p.shape, generator=draws)


def vector(model: nn.Module) -> torch.Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.in_ci("{}-AdamW")
@pytest.mark.parametrize("make", [torch.optim.AdamW, torch.optim.SGD])
@pytest.mark.parametrize("overlap", [{}, {"late": 1, "fragments": 2}], ids=str)
def test_a_loop_that_steps_its_own_optimizer_ends_in_the_bits_of_local_sgd(make, overlap) -> None:
    plain, held = net(), net()
    expected = tw.LocalSGD(plain, make(plain.parameters(), lr=0.05), **METHOD, **overlap)
    inner = make(held.parameters(), lr=0.05)
    rounds = tw.attach(held, inner, **METHOD, **overlap)
    schedules = [torch.optim.lr_scheduler.StepLR(o, 4) for o in (expected, inner)]
    for step in range(11):
        gradients(plain, step)
        expected.step()
        gradients(held, step)
        inner.step()
        for schedule in schedules:
            schedule.step()
    expected.sync()
    rounds.sync()
    assert torch.equal(vector(plain), vector(held))
    assert rounds.round == expected.round > 3
    assert rounds.stats.as_dict() == expected.stats.as_dict()


def test_rounds_go_on_where_nobody_holds_what_attach_returned() -> None:
    model = net()
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    seen: list[int] = []
    tw.attach(model, inner, on_round=lambda report: seen.append(report.round), **METHOD)
    gc.collect()
    for step in range(6):
        gradients(model, step)
        inner.step()
    assert seen == [0, 1]


def test_a_step_whose_gradients_overflow_counts_and_changes_nothing() -> None:
    # A scaler would leave the step out, on this rank alone.
    model, plain = net(), net()
    inner, alike = (torch.optim.SGD(m.parameters(), lr=0.1, momentum=0.9) for m in (model, plain))
    rounds = tw.attach(model, inner, **{**METHOD, "H": 3, "compressor": tw.Identity()})
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0, growth_interval=1000)
    before = vector(model)
    for step, factor in enumerate([float("inf"), 1.0, 1.0]):
        inner.zero_grad()
        scaler.scale(model(torch.ones(2, 5)).sum() * factor).backward()
        if step == 2:
            # Whoever clips unscales first.
            scaler.unscale_(inner)
        scaler.step(inner)
        scaler.update()
        if step == 0:
            assert torch.equal(vector(model), before)
            assert scaler.get_scale() == 4.0
        else:
            alike.zero_grad()
            plain(torch.ones(2, 5)).sum().backward()
            alike.step()
    assert rounds.round == 1
    torch.testing.assert_close(vector(model), vector(plain))


def test_the_wrong_step_is_refused_and_detached_steps_are_plain_ones() -> None:
    model = net()
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    rounds = tw.attach(model, inner, **{**METHOD, "H": 1})
    with pytest.raises(tw.ConfigError, match=r"Call step\(\) on your own"):
        rounds.step()
    rounds.detach()
    gradients(model, 0)
    inner.step()
    assert rounds.round == 0
    assert not inner._step_supports_amp_scaling


def test_a_checkpoint_without_a_ranks_own_state_is_said(tmp_path, caplog) -> None:
    file = tmp_path / "thinwire-0.pt"
    model = net()
    rounds = tw.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), **METHOD)
    assert not resume_rounds(rounds, str(file))
    (told,) = caplog.messages
    assert f"{file} is missing: the rounds restart from the checkpoint's model" in told
    torch.save({"round": 3}, file)
    assert own_state(str(file)) == {"round": 3}


class Container(torch.optim.Optimizer):
    """Several optimizers as one, with a state of flat names, as torchtitan's."""

    def __init__(self, each: list[torch.optim.Optimizer]) -> None:
        self.each = each
        super().__init__([p for o in each for group in o.param_groups for p in group["params"]], {})

    def step(self, closure=None) -> None:
        for optimizer in self.each:
            optimizer.step()

    def state_dict(self) -> dict:
        return {f"part{n}": optimizer.state_dict() for n, optimizer in enumerate(self.each)}

    def load_state_dict(self, state_dict: dict) -> None:
        for n, optimizer in enumerate(self.each):
            optimizer.load_state_dict(state_dict[f"part{n}"])


def contained() -> tuple[nn.Module, Container, tw.LocalSGD]:
    model = net()
    each = [torch.optim.AdamW(layer.parameters(), lr=0.05) for layer in (model[0], model[2])]
    inner = Container(each)
    return model, inner, tw.attach(model, inner, **METHOD)


def test_a_container_of_optimizers_goes_on_from_a_distributed_checkpoint(tmp_path) -> None:
    from torch.distributed.checkpoint import load, save

    plain = net()
    expected = tw.LocalSGD(plain, torch.optim.AdamW(plain.parameters(), lr=0.05), **METHOD)
    for step in range(8):
        gradients(plain, step)
        expected.step()

    def train(model: nn.Module, inner: Container, steps: range) -> None:
        for step in steps:
            gradients(model, step)
            inner.step()

    model, inner, rounds = contained()
    train(model, inner, range(4))
    saved = {"model": model.state_dict(), "rounds": tw.PerRank(rounds)}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that one process writes alone
        save(saved, checkpoint_id=tmp_path / "saved")
        again, other, later = contained()
        state = {"model": again.state_dict(), "rounds": tw.PerRank(later)}
        load(state, checkpoint_id=tmp_path / "saved")
    again.load_state_dict(state["model"])
    train(again, other, range(4, 8))
    assert torch.equal(vector(again), vector(plain))
    assert later.round == expected.round == 2


def test_a_checkpoint_without_this_rank_says_so() -> None:
    with pytest.raises(tw.ConfigError, match=r"holds rank1, but nothing of rank0\. Start"):
        tw.PerRank(contained()[2]).load_state_dict({"rank1": b""})
