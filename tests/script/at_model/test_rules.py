"""Each rule gives the value and the gradient of the whole tensor, on generated shapes."""

import copy
import pickle
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from tests.script.at_model.pair import Link, Machine, gradient_of
from thinwire.base.private_apis.deferred import plain
from thinwire.script.join_mode.split.at_model import notes, rules
from thinwire.script.join_mode.split.at_model.check import check_call
from thinwire.script.join_mode.split.at_model.rows import Arguments


@pytest.fixture(autouse=True)
def _all_outputs_are_large(monkeypatch):
    monkeypatch.setattr(notes, "SMALL_ELEMENTS", 24)
    with torch.compiler.set_stance("default"):
        yield


def volume(x):
    return x[:, None, None].expand(-1, 1, 2, -1, -1).contiguous()


def weights(x):
    return torch.arange(x.size(-1)).double() + 1


# `x` is the output, with the shape (samples, tokens, classes), and `y` has a label for each token.
ACTIVATIONS = (
    "softplus", "leaky_relu", "elu", "selu", "celu", "relu6", "mish", "hardsigmoid", "hardshrink",
    "softshrink", "relu", "gelu", "silu", "hardswish", "softsign", "tanhshrink",
)  # fmt: skip
STAY = {
    "tokens": lambda x, y: F.cross_entropy(x.view(-1, x.size(-1)), y.view(-1)),
    "shifted": lambda x, y: F.cross_entropy(x[..., :-1, :].flatten(0, 1), y[:, 1:].flatten()),
    "transposed": lambda x, y: F.cross_entropy(x.transpose(1, 2), y, ignore_index=1),
    "class weights": lambda x, y: F.cross_entropy(
        x.permute(0, 2, 1), y, weights(x), ignore_index=0
    ),
    "unreduced": lambda x, y: F.cross_entropy(x.flatten(0, 1), y.flatten(), reduction="none"),
    "summed": lambda x, y: F.nll_loss(x[:, 0], y[:, 0], weights(x), reduction="sum"),
    "smoothed": lambda x, y: F.cross_entropy(x.flatten(0, 1), y.flatten(), label_smoothing=0.1),
    "soft labels": lambda x, y: F.cross_entropy(x[:, -1], F.one_hot(y[:, 0], x.size(2)).double()),
    "by hand": lambda x, y: (x.log_softmax(-1).gather(2, y[..., None]).squeeze(-1) * y).sum(),
    "kl": lambda x, y: F.kl_div(x.log_softmax(2), weights(x).expand_as(x), reduction="batchmean"),
    "mse": lambda x, y: F.mse_loss(x, y[..., None].expand_as(x).double()),
    "two outputs": lambda x, y: F.mse_loss(x, x.tanh(), reduction="sum"),
    "l1": lambda x, y: F.l1_loss(x[..., 0], y.double()),
    "huber": lambda x, y: F.huber_loss(x[..., 0], y.double(), reduction="none"),
    "smooth l1": lambda x, y: F.smooth_l1_loss(x[..., 1], y.double(), beta=0.5),
    "bce": lambda x, y: F.binary_cross_entropy(x.sigmoid()[..., 0], y.gt(1).double(), y + 1.0),
    "logits": lambda x, y: F.binary_cross_entropy_with_logits(x[..., 0], y.gt(1).double()),
    "activations": lambda x, y: sum(getattr(F, name)(x) for name in ACTIVATIONS).mean(),
    "dice": lambda x, y: (x.sigmoid() * y[..., None]).sum() / x.sigmoid().square().mean(),
    "broadcast": lambda x, y: x * weights(x) + y[:1, :, None] - y[0, :, None],
    "masks": lambda x, y: torch.where(x > 0, x, 2 * x).masked_fill(y[..., None] == 1, 3).abs(),
    "softmax": lambda x, y: x.softmax(1).clamp(max=0.9).log() + x.logsumexp(-1, True),
    "extremes": lambda x, y: x.max(2)[0] + x.min(-1).values + x.amax(2) - x.amin(2),
    "indices": lambda x, y: (
        x.mean(2) * (x.argmax(2) + x.argmin(2) + (x > 0).any(2) + (x > 0).all(2))
    ),
    "topk": lambda x, y: x.topk(2)[0].cumsum(1).flip(1, 2),
    "pieces": lambda x, y: torch.cat([*x.chunk(2, 2)[::-1], x.split([1, x.size(2) - 1], 2)[0]], 2),
    "normalized": lambda x, y: F.normalize(x, dim=2),
    "scattered": lambda x, y: x.scatter(2, y[..., None], 0.5).unsqueeze(1).squeeze(),
    "casts": lambda x, y: x.float().clone().double() + torch.ones_like(x) + x.detach(),
    "images": lambda x, y: F.avg_pool2d(F.interpolate(x[:, None], scale_factor=2), 3),
    "bilinear": lambda x, y: F.interpolate(x[:, None], (7, 9), mode="bilinear"),
    "added": lambda x, y: x.scatter_add(2, y[..., None], x[..., :1]),
    "in place": lambda x, y: x.div_(2).add_(y[..., None]).masked_fill_(y[..., None] == 1, 0),
    "volumes": lambda x, y: F.interpolate(volume(x), scale_factor=2, mode="trilinear"),
}


def written(x, y):
    doubled = 2 * x
    view = x[:, 1:]
    view *= 3
    x[:, :, 0] = 1
    return doubled * x + view.sum(1, keepdim=True)


def operand_is_written(x, y):
    offsets = y[..., None].double()
    result = (x + offsets).exp()
    offsets.zero_()
    return result


def loss_is_written(x, y):
    loss = x.square().mean()
    scaled = loss * 4
    loss += 1
    return scaled * loss


def hooked(x, y):
    result = x.tanh().square().sum()
    x.register_hook(lambda gradient: gradient / gradient.norm())
    return result


def with_own_gradient(x, y):
    loss = x.sin().mean()
    (gradient,) = torch.autograd.grad(loss, x, create_graph=True)
    return loss + gradient.square().sum()


GATHER = {
    "along the rows": lambda x, y: x.softmax(0) + x.cumsum(0) + x.flip(0) - x.mean(0),
    "some rows": lambda x, y: x[1:] * x[:-1] + x[0],
    "rows last": lambda x, y: x.transpose(0, 2) + x.permute(2, 1, 0),
    "across samples": lambda x, y: x.reshape(1, -1).softmax(1),
    "a lower rank": lambda x, y: x.sum((1, 2)) * x.mean((1, 2))[:, None],
    "a new first dimension": lambda x, y: x.expand(len(x), -1, -1, -1).softmax(1),
    "more rows": lambda x, y: torch.cat([x, x.exp()]),
    "a mask": lambda x, y: x[y > 0],
    "a product": lambda x, y: x[:, 0] @ x[:, 1].T,
    "NumPy": lambda x, y: x * torch.from_numpy(x.detach().numpy().cumsum(0)),
    "text": lambda x, y: x * float(f"{x.mean():.3f}") * len(repr(x.sum())[:6]),
    "copies": lambda x, y: x * copy.deepcopy(x.detach()) + pickle.loads(pickle.dumps(x.detach())),
    "plain": lambda x, y: plain([x])[0].square(),
    **{f.__name__: f for f in (written, operand_is_written, loss_is_written, hooked)},
    "with_own_gradient": with_own_gradient,
}


class Job:
    """A model and a batch, whose sizes may be equal by chance."""

    def __init__(self, seed, function):
        draw = random.Random(seed)
        samples = draw.randint(4, 7)
        tokens = draw.choice([2, 3, samples])
        classes = draw.choice([4, 5, samples])
        torch.manual_seed(seed)
        self.model = nn.Linear(3, classes).double()
        self.x = torch.randn(samples, tokens, 3).double()
        self.y = torch.randint(classes, (samples, tokens))
        self.y[:, 0] = 2
        first = sorted(draw.sample(range(samples), draw.randint(2, samples - 2)))
        self.rows = {0: (*first,), 1: tuple(n for n in range(samples) if n not in first)}
        self.function = function
        self.layouts = {nn.Linear: check_call(self.model, self.model, Arguments((self.x,), {}))}

    def __call__(self, call, model):
        result = self.function(call(model, self.x), self.y)
        factors = torch.arange(result.numel()).view(result.shape).cos()
        return (result * factors).sum() / 3

    def machine(self, number, link):
        return Machine(number, self.rows, link, copy.deepcopy(self.model), self.layouts)

    def whole_step(self):
        model = copy.deepcopy(self.model)
        loss = self(lambda module, x: module(x), model)
        loss.backward()
        return loss.item(), gradient_of(model)


def run_pair(job):
    link = Link(is_up=True)
    machines = [job.machine(number, link) for number in job.rows]
    with ThreadPoolExecutor(2) as pool:
        losses = list(pool.map(lambda machine: machine.step(job), machines))
    loss, gradient = job.whole_step()
    assert losses == pytest.approx([loss, loss])
    mean = sum(machine.fraction * gradient_of(machine.models) for machine in machines)
    torch.testing.assert_close(mean, gradient, atol=1e-6, rtol=1e-6)
    return machines[0]


@pytest.mark.parametrize("name", STAY)
def test_only_sums_cross_the_link(name):
    for seed in range(4):
        job = Job(seed, STAY[name])
        machine = run_pair(job)
        assert machine.repeats == 0
        assert machine.notes.traffic.size <= 3 * job.x.element_size() * job.y.numel()
        assert machine.notes.traffic.waits <= (name == "dice")


@pytest.mark.parametrize("name", GATHER)
def test_any_other_use_gets_the_whole_tensor(name):
    for seed in range(4):
        run_pair(Job(seed, GATHER[name]))


@pytest.mark.parametrize("name", STAY | GATHER)
def test_a_survivor_repeats_the_operations_of_a_dead_machine(name):
    job = Job(9, (STAY | GATHER)[name])
    survivor = job.machine(0, Link(is_up=False))
    loss, gradient = job.whole_step()
    assert survivor.step(job) == pytest.approx(loss)
    factors = {0: 1 - 1 / survivor.fraction, 1: 1}
    survivor.calls[0].add_gradients(factors, [*survivor.models.parameters()])
    torch.testing.assert_close(gradient_of(survivor.models), gradient, atol=1e-6, rtol=1e-6)


def test_each_listed_operator_is_tested(monkeypatch):
    used = set()

    def rule_for(operator, *arguments):
        if rule := rules.rule_for(operator, *arguments):
            used.add(operator.name.removesuffix("_forward"))
        return rule

    monkeypatch.setattr("thinwire.script.join_mode.split.at_model.outputs.rule_for", rule_for)
    for function in STAY.values():
        run_pair(Job(0, lambda x, y, function=function: function(x, y).sin()))
    tables = rules.POINTWISE, rules.ALONG_DIMENSIONS, rules.OF_IMAGES, rules.LOSSES
    assert set().union(*tables, rules.CLASS_LOSSES) - used == set()


def test_a_weight_after_the_call_gets_a_plain_gradient():
    scale = nn.Parameter(torch.ones(1, dtype=torch.float64))
    job = Job(0, lambda x, y: x * scale)
    job.machine(0, Link(is_up=False)).step(job)
    found = scale.grad
    scale.grad = None
    job.whole_step()
    assert type(found) is torch.Tensor
    torch.testing.assert_close(found, scale.grad)


def test_a_kept_output_is_gathered_before_its_weights_have_moved_far():
    job = Job(0, lambda x, y: x)
    link = Link(is_up=True)

    def train(machine):
        kept = []
        for _ in range(notes.MAX_AGE + 1):
            output = machine.call(machine.models, job.x)
            kept.append(output.detach())
            machine.backward(output.sum())
            machine.exchange_ends()
        return kept[0]

    machines = [job.machine(number, link) for number in job.rows]
    with ThreadPoolExecutor(2) as pool:
        first, _ = pool.map(train, machines)
    link.is_up = False
    torch.testing.assert_close(first + 0, job.model(job.x))
    assert machines[0].repeats == 0
