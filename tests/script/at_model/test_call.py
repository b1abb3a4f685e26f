"""Split calls give each machine whole outputs, and their mean gradient is one machine's."""

import copy
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from tests.script.at_model.pair import Link, Machine, gradient_of
from thinwire.base.private_apis.deferred import plain
from thinwire.script.join_mode.split.at_model.check import check_call
from thinwire.script.join_mode.split.at_model.rows import Arguments

ROWS = {0: (0, 2, 3, 5, 6, 8), 1: (1, 4, 7)}
X = torch.randn(9, 5, generator=torch.Generator().manual_seed(0))
Y = torch.tensor([0, -100, 1, 2, -100, 0, 1, 2, -100])


@pytest.fixture(autouse=True)
def _default_stance():
    """Restores the compiler's stance, which the threads of two machines share."""
    with torch.compiler.set_stance("default"):
        yield


class WithLoss(nn.Linear):
    def forward(self, x, y):
        logits = super().forward(x)
        loss = F.cross_entropy(logits, y)
        if (is_rare := x[:, 0] > 9).any():
            loss = loss + logits[is_rare].square().mean()
        return logits, loss


def new_models():
    torch.manual_seed(0)
    return nn.ModuleList([nn.Linear(5, 5), WithLoss(5, 3), nn.Linear(5, 1, bias=False)])


def contrastive(call, models):
    scores = call(models[0], X) @ call(models[0], -X.flip(1)).T
    return F.cross_entropy(scores * models[2].weight.sum(), torch.arange(9))


def loss_inside(call, models):
    return call(models[1], X, Y)[1]


def a_rare_term(call, models):
    return call(models[1], X.index_fill(0, torch.tensor(4), 10), Y)[1]


def two_models(call, models):
    logits, loss = call(models[1], call(models[0], X), Y)
    return loss + logits.softmax(0).square().sum()


def in_place(call, models):
    hidden = call(models[0], X)
    hidden /= 3
    hidden[:, 0] = 0
    return hidden.view(-1).cumsum(0).square().mean() + len(hidden.tolist())


def new_machine(number, link, layouts):
    return Machine(number, ROWS, link, new_models(), layouts)


def whole_step(job):
    models = new_models()
    loss = job(lambda module, *args: module(*args), models)
    loss.backward()
    return loss.item(), gradient_of(models)


def two_machines(link):
    linear, with_loss, _ = copy.deepcopy(new_models())
    layouts = {
        nn.Linear: check_call(linear, linear, Arguments((X,), {})),
        WithLoss: check_call(with_loss, with_loss, Arguments((X, Y), {})),
    }
    return [new_machine(number, link, layouts) for number in ROWS]


@pytest.mark.parametrize("job", [contrastive, loss_inside, a_rare_term, two_models, in_place])
def test_unequal_parts_add_up_and_outputs_share_their_notes(job):
    link = Link(is_up=True)
    machines = two_machines(link)
    with ThreadPoolExecutor(2) as pool:
        losses = list(pool.map(lambda machine: machine.step(job), machines))
    loss, gradient = whole_step(job)
    assert losses == pytest.approx([loss, loss])
    mean = sum(machine.fraction * gradient_of(machine.models) for machine in machines)
    torch.testing.assert_close(mean, gradient)
    assert link.sent == (4 if job is two_models else 2)


@pytest.mark.parametrize("job", [contrastive, loss_inside, a_rare_term, two_models, in_place])
def test_a_survivor_computes_the_rows_of_a_dead_machine(job):
    survivor = two_machines(Link(is_up=False))[0]
    loss, gradient = whole_step(job)
    assert survivor.step(job) == pytest.approx(loss)
    for call in survivor.calls:
        call.add_gradients({0: 1 - 1 / survivor.fraction, 1: 1}, [*survivor.models.parameters()])
    torch.testing.assert_close(gradient_of(survivor.models), gradient)


def test_missing_rows_are_computed_in_the_precision_of_their_call():
    survivor = two_machines(Link(is_up=False))[0]
    with torch.autocast("cpu"):
        found = survivor.call(survivor.models[0], X)
        expected = survivor.models[0](X)
    assert found.dtype == torch.bfloat16
    assert torch.equal(found + 0, expected)


class WithHook(nn.Linear):
    def forward(self, x):
        out = super().forward(x)
        out.register_hook(lambda gradient: gradient)
        return out


def test_missing_rows_are_computed_with_gradients_enabled_and_keep_no_graph():
    module = WithHook(5, 3)
    layouts = {WithHook: check_call(module, module, Arguments((X,), {}))}
    found = new_machine(0, Link(is_up=False), layouts).call(module, X)
    with torch.no_grad():
        values = found + 0
        assert not values.provider.read().requires_grad
    torch.testing.assert_close(plain(values), module(X))


@pytest.mark.parametrize("first", [torch.float32, torch.bfloat16])
def test_machines_of_other_precisions_get_the_same_outputs(first):
    module = new_models()[0]
    layouts = {nn.Linear: check_call(module, module, Arguments((X,), {}))}
    link = Link(is_up=True)

    def outputs_of(machine, dtype):
        rows = []
        machine.models[0].register_forward_hook(lambda *call: rows.append(len(call[2])))
        with torch.autocast("cpu", dtype, enabled=dtype != torch.float32):
            outputs = plain(machine.call(machine.models[0], X)).float()
        assert rows == [len(ROWS[machine.number])]
        return outputs

    # Not in the threads, which would draw their weights from one generator.
    machines = [new_machine(number, link, layouts) for number in ROWS]
    with ThreadPoolExecutor(2) as pool:
        one, other = pool.map(outputs_of, machines, (first, torch.float16))
    torch.testing.assert_close(one, module(X), atol=0.03, rtol=0)
    assert one.equal(other)


def test_machines_of_other_precisions_exchange_their_sums():
    link = Link(is_up=True)
    machines = two_machines(link)

    def loss_of(machine):
        with torch.autocast("cpu", enabled=machine.number == 1):
            loss = F.cross_entropy(machine.call(machine.models[0], X), Y)
        machine.backward(loss)
        return loss.item()

    with ThreadPoolExecutor(2) as pool:
        one, other = pool.map(loss_of, machines)
    assert one == other
    assert [(each.repeats, each.notes.traffic.waits) for each in machines] == [(0, 0)] * 2


def test_the_parts_of_a_compiled_mean_are_weighted_by_its_divisor():
    survivor = two_machines(Link(is_up=False))[0]
    module = survivor.models[1]
    expected = module(X, Y)[1].item()
    torch.compiler.reset()
    module.compile(backend="aot_eager")
    assert survivor.call(module, X, Y)[1].item() == pytest.approx(expected)


class WithLateTerm(nn.Linear):
    is_late = False

    def forward(self, x):
        out = super().forward(x)
        loss = out.square().sum()
        return loss + (out @ out.T).logsumexp(1).sum() if self.is_late else loss


def test_a_late_term_is_noticed_in_a_compiled_loss():
    module = WithLateTerm(5, 3)
    layouts = {WithLateTerm: check_call(module, module, Arguments((X,), {}))}
    machine = new_machine(0, Link(is_up=False), layouts)
    torch.compiler.reset()
    module.compile(backend="aot_eager")
    for module.is_late in False, True:
        assert machine.call(module, X).item() == pytest.approx(module.forward(X).item())


class Narrows(nn.Linear):
    def forward(self, x):
        return super().forward(x)[:, : 3 + int((x[:, 0] > 9).any())]


def test_parts_of_unequal_width_give_the_whole_calls_output() -> None:
    torch.manual_seed(0)
    model = Narrows(5, 5)
    layouts = {Narrows: check_call(model, model, Arguments((X,), {}))}
    x = X.index_fill(0, torch.tensor(4), 10)
    link = Link(is_up=True)
    with ThreadPoolExecutor(2) as pool:
        calls = [
            pool.submit(new_machine(n, link, layouts).call, copy.deepcopy(model), x) for n in ROWS
        ]
    for call in calls:
        torch.testing.assert_close(call.result(), model(x))


def test_a_kept_loss_holds_no_tensor_of_its_batch() -> None:
    model = nn.Linear(5, 5)
    layouts = {nn.Linear: check_call(model, model, Arguments((X,), {}))}
    machine = new_machine(0, Link(is_up=False), layouts)
    batch = X.clone()
    reference = weakref.ref(batch)
    loss = machine.call(model, batch).square().mean()
    machine.backward(loss)
    machine.exchange_ends()
    del batch
    gc.collect()
    assert (loss.grad_fn is not None, reference()) == (True, None)
