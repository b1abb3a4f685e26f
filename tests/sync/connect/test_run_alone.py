"""Alone, a loop with `connect` is the plain loop, and its mistakes are named."""

from collections import namedtuple

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.sync.common.batches import checksum_of_data, samples_in, select
from thinwire.sync.common.objects import Objects
from thinwire.sync.common.options import check_command
from thinwire.sync.connect.rng import own_rng


def training(seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))
    return model, torch.optim.Adam(model.parameters())


def test_it_computes_the_plain_bits_with_shuffling_and_dropout() -> None:
    def trained(is_plain):
        model, optimizer = training()
        loader = torch.utils.data.DataLoader(torch.randn(22, 4), 4, shuffle=True)
        run = None if is_plain else tw.connect(model, optimizer)
        epochs = range(2) if is_plain else run.epochs(2)
        for x in (x for _ in epochs for x in (loader if is_plain else run.batches(loader))):
            model(x).square().mean().backward()
            is_plain or run.all_reduce()
            optimizer.step()
            optimizer.zero_grad()
        return nn.utils.parameters_to_vector(model.parameters())

    assert trained(True).equal(trained(False))


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("passes(); optimizer.step()", "would see only this machine's gradients"),
        ("passes()", "step 0 has ended without run.all_reduce"),
        ("run.all_reduce()", "must follow a complete loop"),
        ("[run.all_reduce() for _ in run.split(range(2))]", "must follow a complete loop"),
        ("passes(); run.all_reduce()", "at step 1, .* has reduced before"),
        ("passes(); run.all_reduce(); run.all_reduce()", "at step 0, .* has reduced before"),
        ("passes(); passes()", "split already"),
        ("list(run.split([]))", "no micro-batch"),
        ("passes(); run.all_reduce(weight=-1)", "the weight -1"),
        ("passes(); run.all_reduce(0.5)", "metrics by name"),
        ("passes(); run.all_reduce({'a': [1, 2]})", "'a' as a single number"),
        ("passes(); run.map(abs, [1])", "before run.split"),
        ("run.map(lambda _: run, [1])", "cannot send this Run"),
        ("list(run.steps(0))", "cannot be nested"),
    ],
)
def test_a_call_in_the_wrong_order_is_named(body, message) -> None:
    model, optimizer = training()

    def passes():
        for x in run.split(torch.randn(2, 3, 4)):
            model(x).sum().backward()

    def loop():
        for _ in run.steps(2):
            exec(body, {"run": run, "passes": passes, "optimizer": optimizer})

    with pytest.raises(tw.ConfigError, match=message), tw.connect(model, optimizer) as run:
        loop()
    optimizer.step()  # No hook is left.


def test_a_break_ends_its_step_and_a_second_call_closes_the_first_run() -> None:
    model, optimizer = training()
    for breaks_early in (False, True):
        run = tw.connect(model, optimizer)
        for x in run.batches(torch.randn(5, 3, 4)):
            if breaks_early and run.step == 2:
                break
            model(x).mean().backward()
            run.all_reduce()
            optimizer.step()
            if run.step == 1 and not breaks_early:
                break
        assert (run.step, run.map(abs, [-1]), run.step) == (2, [1], 2)


def test_wrong_arguments_are_named() -> None:
    model, optimizer = training()
    for objects, options, message in [
        ((model,), {}, "needs a model and its optimizer"),
        ((model[0], optimizer), {}, "every module that trains"),
        ((model, optimizer, 7077), {}, "argument 3 .* options by name"),
        ((model, optimizer), {"machines": 2}, "needs listen"),
        ((model, optimizer), {"listen": 1, "invitation": "x"}, "on one machine"),
        ((model, optimizer), {"invitation": "x"}, "invitation is damaged"),
    ]:
        with pytest.raises(tw.ConfigError, match=message):
            tw.connect(*objects, **options)
    with pytest.raises(tw.ConfigError, match="with --listen"):
        check_command({"join": {"where": "/a/folder"}})


def test_a_state_has_all_that_changes_and_no_frozen_tensor() -> None:
    def objects(seed):
        model, optimizer = training(seed)
        model[0].requires_grad_(False)
        ema = torch.optim.swa_utils.AveragedModel(model).requires_grad_(False)
        return model, optimizer, ema, torch.Generator().manual_seed(seed)

    sender, receiver = objects(0), objects(1)
    sender[0](torch.randn(5, 4)).sum().backward()
    sender[1].step()
    Objects(receiver).load(Objects(sender).entries())
    torch.testing.assert_close(sender[0][1:].state_dict(), receiver[0][1:].state_dict())
    torch.testing.assert_close(sender[1].state_dict()["state"], receiver[1].state_dict()["state"])
    torch.testing.assert_close(sender[2].state_dict(), receiver[2].state_dict())
    assert receiver[3].get_state().equal(sender[3].get_state())
    why = Objects(sender).mismatch(Objects(receiver).signature(), "here", "there")
    assert why.startswith("the frozen parameter '0.weight' of argument 1 has other values there")


def test_a_batch_is_cut_in_any_structure() -> None:
    pair = namedtuple("Pair", "x names")
    batch = {"pair": pair(torch.arange(4), list("abcd")), "task": "sum"}
    part = select(batch, [1, 3])
    assert (samples_in(batch), part["task"]) == (4, "sum")
    assert (part["pair"].x.tolist(), part["pair"].names) == ([1, 3], ["b", "d"])
    assert checksum_of_data(part) != checksum_of_data(select(batch, [1, 2]))
    with pytest.raises(tw.ConfigError, match=r"lengths \[2, 4\]"):
        samples_in([torch.zeros(4), torch.zeros(2, 4)])


def test_a_share_draws_its_own_numbers_and_leaves_the_shared_ones() -> None:
    before = torch.get_rng_state()
    draws = set()
    for machine in range(2):
        with own_rng(torch.device("cpu"), machine):
            draws.add(torch.rand(1 + machine)[0].item())
    assert len(draws) == 2
    assert torch.get_rng_state().equal(before)
