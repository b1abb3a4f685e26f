"""Whatever a script does with a split output, it gets one machine's loss and gradient."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from tests.script.at_model.pair import Link, Machine, gradient_of
from thinwire.errors import ConfigError
from thinwire.script.join_mode.split.at_model.check import NotAdditive, check_call
from thinwire.script.join_mode.split.at_model.rows import Arguments

ROWS = {0: (0, 2, 3, 5, 6, 8), 1: (1, 4, 7)}
X = torch.randn(9, 5, generator=torch.Generator().manual_seed(0))
Y = torch.arange(9) % 3


class LastState(nn.GRU):
    def forward(self, x):
        return super().forward(x[None])[1][-1]


class Wide(nn.Linear):
    pass


class Medium(nn.Linear):
    pass


@dataclass(frozen=True)
class Output:
    logits: torch.Tensor
    extras: SimpleNamespace


class WithObjects(nn.Linear):
    def forward(self, x):
        logits = super().forward(x)
        return Output(logits, SimpleNamespace(penalty=logits.square().mean(), name="head"))


class Models(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Linear(5, 5)
        self.head = nn.Linear(5, 5)
        self.recurrent = LastState(5, 5, num_layers=2)
        self.wide = Wide(5, 4000)
        self.medium = Medium(5, 1000)
        self.with_objects = WithObjects(5, 3)
        self.scale = nn.Parameter(torch.tensor(0.7))


def normalized_in_place(call, models):
    out = call(models.body, X)
    weights = out.detach().exp()
    weights /= weights.sum()
    return out.square().mean() * weights.tolist()[4][0]


def mixup(call, models):
    out = call(models.body, X)
    return 0.3 * F.cross_entropy(out, Y) + 0.7 * F.cross_entropy(out, Y.flip(0))


def near_operands(call, models):
    out = call(models.body, X).square()
    return 100 * (out * torch.tensor(1.0)).sum() - 100 * (out * torch.tensor(1.01)).sum()


def reversed_gradient(call, models):
    hidden = call(models.body, X)
    hidden.register_hook(torch.neg)
    return F.cross_entropy(call(models.head, hidden), Y)


def detached_in_place(call, models):
    hidden = call(models.body, X)
    hidden.detach_()
    return F.cross_entropy(call(models.head, hidden), Y)


def clamped_data(call, models):
    hidden = call(models.body, X)
    hidden.data.clamp_(-0.1, 0.1)
    return F.cross_entropy(call(models.head, hidden), Y)


def compared(call, models):
    out = call(models.body, X)
    assert not torch.equal(out.argmax(1), Y)
    return out.square().mean()


def squeezed_view(call, models):
    first = call(models.body, X)[:, :1]
    first.squeeze_(1)
    return (first - Y).square().mean()


def transposed_output(call, models):
    out = call(models.body, X)
    kept = out.detach()
    out.t_()
    assert (out.shape, kept.shape) == ((5, 9), (9, 5))
    return (out * Y + kept.T).square().mean()


def metric_in_inference_mode(call, models):
    out = call(models.body, X)
    with torch.inference_mode():
        hits = (out[:, 1:].argmax(-1) == Y).sum().item() + out.detach().median().item()
    out[:, 0] = 0
    return out.square().mean() * hits


def written_with_an_offset(call, models):
    out = call(models.recurrent, X)
    out[:4] *= 2
    return out.square().mean()


def weight_after_a_large_view(call, models):
    logits = call(models.wide, X).view(-1, 2000)
    return F.cross_entropy(logits * models.scale, Y.repeat(2))


def outputs_in_objects(call, models):
    out = call(models.with_objects, X)
    assert out.extras.name == "head"
    return F.cross_entropy(out.logits, Y) + out.extras.penalty


def small_on_one_machine(call, models):
    out = call(models.medium, X)
    assert out.shape == (9, 1000)
    models.kept = out.detach()
    return out.square().mean()


def assigned_data(call, models):
    out = call(models.body, X)
    out.data = out.data.sign()
    return (out - 0.5).square().mean()


JOBS = [
    outputs_in_objects,
    small_on_one_machine,
    assigned_data,
    normalized_in_place,
    mixup,
    near_operands,
    reversed_gradient,
    detached_in_place,
    clamped_data,
    compared,
    squeezed_view,
    transposed_output,
    metric_in_inference_mode,
    written_with_an_offset,
    weight_after_a_large_view,
]


def two_machines(link):
    modules = Models().children()
    layouts = {type(each): check_call(each, each, Arguments((X,), {})) for each in modules}
    return [Machine(number, ROWS, link, Models(), layouts) for number in ROWS]


@pytest.mark.parametrize("job", JOBS)
def test_machines_agree_with_one_and_repeat_nothing(job):
    models = Models()
    loss = job(lambda module, *args: module(*args), models)
    loss.backward()
    machines = two_machines(Link(is_up=True))
    with ThreadPoolExecutor(2) as pool:
        losses = list(pool.map(lambda machine: machine.step(job), machines))
    assert losses[0] == losses[1] == pytest.approx(loss.item(), rel=1e-4)
    mean = sum(machine.fraction * gradient_of(machine.models) for machine in machines)
    torch.testing.assert_close(mean, gradient_of(models), rtol=1e-3, atol=1e-4)
    grads = [p.grad for p in machines[0].models.parameters() if p.grad is not None]
    assert {type(grad) for grad in grads} == {torch.Tensor}
    assert [machine.repeats for machine in machines] == [0, 0]


@pytest.mark.parametrize("ask", [lambda t: t.retain_grad(), lambda t: t.register_hook(print)])
def test_a_gradient_that_has_been_bypassed_is_refused(ask):
    machine = two_machines(Link(is_up=False))[0]
    hidden = machine.call(machine.models.body, X)
    machine.call(machine.models.head, hidden)
    with pytest.raises(ConfigError, match="before passing it on"):
        ask(hidden)


class Slots:
    __slots__ = ("logits",)

    def __init__(self, logits):
        self.logits = logits


class Mirror(dict):
    def __init__(self, logits):
        super().__init__(logits=logits)
        self.logits = logits


@pytest.mark.parametrize(
    "wrap", [Slots, Mirror, torch.distributions.Categorical, lambda logits: logits.detach().numpy()]
)
def test_rows_inside_an_object_that_cannot_be_rebuilt_are_refused(wrap):
    model = nn.Linear(5, 3)
    with pytest.raises(NotAdditive, match=r"keeps a tensor|Python number|NumPy"):
        check_call(model, lambda x: wrap(model(x).exp()), Arguments((X,), {}))


class Cell(nn.LSTMCell):
    def forward(self, x, h, c):
        return super().forward(x, (h, c))


@pytest.mark.parametrize("length", [10, 400])
def test_a_chain_of_calls_is_repeated_once(length):
    cell = Cell(5, 5)
    state = expected = torch.zeros(9, 5), torch.zeros(9, 5)
    layouts = {Cell: check_call(cell, cell, Arguments((X, *state), {}))}
    machine = Machine(0, ROWS, Link(is_up=False), cell, layouts)
    for _ in range(length):
        state = machine.call(cell, X, *state)
        expected = cell(X, *expected)
    torch.testing.assert_close(torch.tensor(state[0].tolist()), expected[0])
    assert len(machine.calls[-1]._batches) <= length + 2
    assert machine.repeats <= 2 * length


def test_a_pass_counts_with_the_weight_of_the_exchange_that_follows_it():
    machines = two_machines(Link(is_up=False))
    for machine, later_fraction in zip(machines, (0.25, 0.75), strict=True):
        loss = machine.call(machine.models.body, X).square().mean()
        machine.fraction = later_fraction
        machine.backward(loss)
    models = Models()
    models.body(X).square().mean().backward()
    mean = sum(machine.fraction * gradient_of(machine.models) for machine in machines)
    torch.testing.assert_close(mean, gradient_of(models))
