"""The check of a loss finds whether it couples its samples, and leaves no trace."""

import copy
import random
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.nn.functional as F
from torch import nn  # noqa: F401

from tests.script.generated import COUPLED, LOSSES
from tests.script.test_split_losses import EACH, PER_SAMPLE, SEPARATE, made
from thinwire.script.join_mode.split.loss_check import check
from thinwire.script.join_mode.split.loss_check.checks import RECORDED_PASSES, LossChecks


class Fused(torch.autograd.Function):
    """A kernel that computes a loss and its gradient at once, out of autograd's sight."""

    @staticmethod
    def forward(ctx, out, function):
        with torch.enable_grad():
            own = out.detach().requires_grad_()
            loss = function(own)
            (ctx.gradient,) = torch.autograd.grad(loss, own)
        return loss.detach()

    @staticmethod
    def backward(ctx, gradient):
        return gradient * ctx.gradient, None


def in_place(out, y):
    terms = torch.zeros(2)
    terms[0] = F.cross_entropy(out.relu_(), y)
    terms[1] += out.mean()
    terms[0] *= 2
    return terms.sum()


def assigned(out, x):
    """Like a detector: the outputs choose their targets, whose number then is a constant."""
    targets = x[:, :4].abs()
    targets *= out.detach().sigmoid()
    is_chosen = targets.mul_(2) > targets.mean(1, keepdim=True) * 2
    count = int(is_chosen.sum())
    return (out[is_chosen].view(count, 1) * targets[is_chosen].view(count, 1)).sum() / targets.sum()


def without_diagonal(out):
    scores = out @ out.T
    scores.diagonal().fill_(-9)
    return scores.logsumexp(1).mean()


def baseline(model, x):
    with torch.no_grad():
        return (model(-x) - model(-x)).mean().clamp(min=0)


def compiled(function):
    return torch.compile(function, backend="eager", fullgraph=True)


CONFIDENT = "(out.softmax(1).amax(1) > 0.3)"
INDEPENDENT = SEPARATE | {
    "two divisors": LOSSES["two divisors"],
    "an optional term": LOSSES["an optional term"],
    "a term for each sample": PER_SAMPLE,
    "dropout": "F.cross_entropy(F.dropout(out, 0.5), y)",
    "sampled": "(out + torch.randn_like(out) * out.exp()).square().mean()",
    "probabilities": "F.binary_cross_entropy(out.sigmoid(), x[:, :4].sigmoid())",
    "confident samples": f"({EACH} * {CONFIDENT}).sum() / {CONFIDENT}.sum()",
    "selected by confidence": f"F.cross_entropy(out[{CONFIDENT}], y[{CONFIDENT}]) + out.mean()",
    "in place": "in_place(out, y)",
    "assigned targets": "assigned(out, x)",
    "time first": "model(torch.stack([x, -x, 2 * x])).mean(0).square().mean()",
    "flat tokens": "model(x.repeat_interleave(3, 0)).view(-1, 12).logsumexp(1).mean()",
    "nodes": "model(torch.cat([x, x[:1]])).square().mean()",
    "after BatchNorm": "F.cross_entropy(model[2](nn.BatchNorm1d(24)(model[0](x))), y)",
    "a distance of weights": "out.mean() + (model[0].weight - torch.ones(24, 16)).norm()",
    "only weights": "model[0].weight.norm()",
    "a gradient penalty": "torch.autograd.grad(model(x.requires_grad_()).sum(), x, "
    "create_graph=True)[0].norm(dim=1).mean()",
    "fused": "Fused.apply(out, lambda out: F.cross_entropy(out, y))",
    "compiled": "compiled(lambda out, y: F.cross_entropy(out, y))(out, y)",
    "an augmentation": "model((x - x.mean(1, True)).flip(1) + torch.randn_like(x)).mean()",
    "as many steps as samples": "(model(x[:, None].expand(-1, len(x), -1).transpose(0, 1)) "
    "* y[None, :, None]).mean()",
    "shuffled samples": "F.cross_entropy(model(x.flip(0)), y.flip(0))",
    "selected samples": "model(x[mask]).mean()",
    "a table of inputs": "model(torch.randn(4, 16)[y]).mean()",
    "a table of targets": "F.mse_loss(out[:, :1], torch.randn(4, len(y))[y].mean(1, True))",
    "a large table": "model(torch.ones(1, 16).expand(1 << 40, 16)[y]).mean()",
    "a weight for each label": "(out.square().mean(1) * torch.arange(4.0)[y]).mean()",
    "a warm-up": "F.cross_entropy(out, y) + 0.0 * out.square().mean()",
}
TOGETHER = {name: LOSSES[name] for name in COUPLED} | {
    "a product": "F.cross_entropy(out @ model(-x).T, rows(y))",
    "distances": "torch.cdist(out, model(-x)).mean()",
    "fixed keys": "F.cross_entropy(F.cosine_similarity(out[:, None], x[:, :4], dim=-1), rows(y))",
    "covariance": "(out.T @ out).square().mean()",
    "root": "F.mse_loss(out, x[:, :4]).sqrt()",
    "dice": "(out.sigmoid() * x[:, :4].abs()).sum() / out.sigmoid().sum()",
    "survival": "(out[:, 0].logcumsumexp(0) - out[:, 0]).mean()",
    "adjacent pairs": "F.logsigmoid(out[::2] - out[1::2]).mean()",
    "two views": "without_diagonal(model(torch.cat([x, -x])))",
    "a detached mean": "(out - out.mean().detach()).sigmoid().mean()",
    "a detached divisor": "out.square().mean() / out.std().detach()",
    "a clamped baseline": "(0.1 * (out - baseline(model, x))).sigmoid().mean()",
    "the hardest samples": f"{EACH}.topk(len(y) // 2)[0].mean()",
    "a mask by the median": f"({EACH} * ({EACH} > {EACH}.median())).mean()",
    "a faint term": "F.cross_entropy(out, y) + 0.01 * out.mean(0).square().sum()",
    "fused": "Fused.apply(out, lambda out: F.cross_entropy(out @ out.T, rows(y)))",
    "compiled": "compiled(lambda out: (out @ out.T).logsumexp(1).mean())(out)",
    "class weights": "F.cross_entropy(out, y, weight=1 / (1 + y.bincount(minlength=4)))",
    "standardized targets": "F.mse_loss(out, x[:, :4] / x.std())",
    "a root of a count": "(out * x[:, :4].abs()).sum() / x[:, 0].exp().sum().sqrt()",
    "mirrored pairs": "(out * out.flip(0)).mean()",
    "mixed labels": "F.cross_entropy(out, y) + F.cross_entropy(out, y.roll(1))",
    "a warm-up": "F.cross_entropy(out, y) + 0.0 * (out @ out.T).logsumexp(1).mean()",
    "a warm-up in a tensor": "out.mean() + torch.tensor(0.0) * out.mean(0).square().sum()",
}


def step(checks, text, model, x, y, mask):
    """Runs a forward and a backward pass, and returns the check's finding."""
    checks.batch_arrives((x, y, mask), len(x))
    names = {"BATCH": 8, "rows": lambda y: torch.arange(len(y)), "model": model}
    loss = 2.0**10 * eval(text, globals() | names | {"out": model(x), "x": x, "y": y, "mask": mask})
    checks.pause()
    checks.pass_begins(loss, (text,))
    loss.float().backward()
    return checks.pass_ends() if checks.passes_left else None


@pytest.fixture
def checks():
    pytest.importorskip("torch._dynamo")  # A script has compiled its loss before its first batch.
    checks = LossChecks()
    yield checks
    checks.stop()


@pytest.mark.parametrize("samples", [4, 8, 12, 24])
@pytest.mark.parametrize("name", INDEPENDENT)
def test_a_loss_of_single_samples_passes(checks, name, samples):
    model, batch = made(1, samples)
    assert step(checks, INDEPENDENT[name], model, *batch) is None
    assert checks.kinds == {(INDEPENDENT[name],): True}


@pytest.mark.parametrize("samples", [4, 8, 12, 24])
@pytest.mark.parametrize("name", TOGETHER)
def test_a_loss_that_couples_its_samples_is_found(checks, name, samples):
    model, batch = made(1, samples)
    reason, is_certain = step(checks, TOGETHER[name], model, *batch)
    assert is_certain
    assert f"of {__file__} compares the samples" in reason


@pytest.mark.parametrize("samples", [4, 16, 24])
@pytest.mark.parametrize(
    "inputs",
    ["0.999 * x + 0.001 * x[rows(y).roll(1)]", "x - x.mean(0)", "x.clone().lerp_(x.flip(0), 0.3)"],
)
def test_samples_that_are_mixed_before_the_model_are_found(checks, inputs, samples):
    model, batch = made(1, samples)
    reason, is_certain = step(checks, f"F.cross_entropy(model({inputs}), y)", model, *batch)
    assert is_certain
    assert reason.endswith("gives a model samples that depend on each other")


@pytest.mark.parametrize(("name", "couples"), [("confident samples", False), ("a product", True)])
def test_autocast_changes_no_finding(checks, name, couples):
    model, batch = made(1, 24)
    with torch.autocast("cpu"):
        assert bool(step(checks, (INDEPENDENT | TOGETHER)[name], model, *batch)) == couples


@pytest.mark.parametrize("name", [*INDEPENDENT, *(f"not {name}" for name in TOGETHER)])
def test_projections_of_large_gradients_change_no_finding(checks, monkeypatch, name):
    monkeypatch.setattr(check, "MAX_KEPT_ELEMENTS", 0)
    monkeypatch.setattr(check, "PROJECTIONS", 2)
    model, batch = made(1, 12)
    text = INDEPENDENT.get(name) or TOGETHER[name.removeprefix("not ")]
    assert bool(step(checks, text, model, *batch)) == (name not in INDEPENDENT)


def test_the_check_keeps_neither_copies_of_large_outputs_nor_their_gradients(checks, monkeypatch):
    monkeypatch.setattr(check, "MAX_KEPT_ELEMENTS", 0)
    monkeypatch.setattr(check, "PROJECTIONS", 2)
    large = []
    alive = []

    class Watched(torch.autograd.Function):
        @staticmethod
        def forward(ctx, out):
            large.append(weakref.ref(out.untyped_storage()))
            ctx.shape = out.shape
            return out.sum(1)

        @staticmethod
        def backward(ctx, gradient):
            # The first two are the script's own output and gradient.
            alive.append(sum(each() is not None for each in large[2:]))
            result = gradient[:, None].expand(ctx.shape).clone()
            large.append(weakref.ref(result.untyped_storage()))
            return result

    model, batch = made(1, 8)
    monkeypatch.setitem(globals(), "Watched", Watched)
    assert step(checks, "Watched.apply(out).mean()", model, *batch) is None
    assert len(alive) > 2
    assert not any(alive)


def test_a_loss_that_cannot_be_repeated_is_in_doubt(checks):
    model, batch = made(1, 8)
    text = "ThreadPoolExecutor(1).submit(F.cross_entropy, out, y).result()"
    assert not step(checks, text, model, *batch).is_certain


def test_a_model_may_be_given_the_count_of_the_batchs_labels(checks):
    x, y, mask = made(1, 8)[1]
    checks.batch_arrives((x, y, mask), len(x))
    arguments = [x + 1, mask.sum()]
    with checks.tape.paused():
        checks.tape.add_arguments(arguments)
    assert len(checks.tape.layer_inputs) == 1


def test_a_mean_of_an_earlier_sweep_is_a_constant(checks):
    model, batch = made(1, 8)
    model.mean = 0
    for seed in range(20):
        earlier = made(seed, 8)[1]
        checks.batch_arrives(earlier, 8)
        model.mean = model.mean + earlier[0].mean(0)
    checks.sweep_begins()
    assert step(checks, "F.cross_entropy(model(x - model.mean), y)", model, *batch) is None


def test_a_thread_that_loads_batches_leaves_the_watch_alone(checks):
    batch = made(1, 8)[1]
    checks.batch_begins(8)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(checks.batch_arrives, batch, 8).result()
        assert not pool.submit(torch.overrides.has_torch_function, [batch[0]]).result()
    assert torch.overrides.has_torch_function([batch[0]])


def test_the_check_leaves_no_trace(checks):
    model, batch = made(1, 8)
    model.generator = torch.Generator().manual_seed(0)
    model.register_buffer("mean", torch.zeros(4))
    text = (
        "F.dropout(out - model.mean.lerp_(out.detach()[0], 0) + model.mean.add_(1).clone())"
        ".add(torch.bernoulli(out.sigmoid().detach(), generator=model.generator)).mean()"
    )
    patched = torch.Tensor.backward, vars(torch.autograd.Function)["apply"]
    plain = LossChecks()
    plain.stop()
    ends = []
    for each, own in ((checks, copy.deepcopy(model)), (plain, model)):
        torch.manual_seed(0)
        random.seed(0)
        step(each, text, own, *batch)
        each.first_step_ends()
        drawn = torch.rand(1), torch.rand(1, generator=own.generator), random.random()
        ends.append([drawn, own.state_dict(), [p.grad for p in own.parameters()]])
    torch.testing.assert_close(*ends, rtol=0, atol=0)
    assert checks.kinds == {(text,): True}
    plain.stop()
    assert not torch.overrides.has_torch_function([batch[0]])
    assert patched == (torch.Tensor.backward, vars(torch.autograd.Function)["apply"])


def test_a_loss_that_appears_later_is_checked_when_it_appears_again(checks):
    model, batch = made(1, 8)
    assert step(checks, LOSSES["mean"], model, *batch) is None
    checks.first_step_ends()
    assert not checks.tape.watch.is_on
    assert step(checks, LOSSES["einsum"], model, *batch) is None
    assert step(checks, LOSSES["einsum"], model, *batch).is_certain


def test_a_loss_that_appears_once_is_awaited_only_for_a_while(checks):
    model, batch = made(1, 8)
    step(checks, LOSSES["mean"], model, *batch)
    checks.first_step_ends()
    step(checks, LOSSES["sum"], model, *batch)
    for _ in range(RECORDED_PASSES):
        assert checks.tape.watch.is_on
        step(checks, LOSSES["mean"], model, *batch)
    assert not checks.tape.watch.is_on


@pytest.mark.parametrize(("kind", "is_missed"), [(("Add", "Mean", "Sum"), True), (("Sum",), False)])
def test_a_further_term_that_is_too_rare_for_a_check_is_reported(checks, kind, is_missed):
    model, batch = made(1, 8)
    step(checks, LOSSES["mean"], model, *batch)
    checks.first_step_ends()
    checks.pass_begins(model(batch[0]).sum(), kind)
    assert checks.awaits_loss
    assert not checks.is_missed(kind)
    for _ in range(1 + RECORDED_PASSES):
        step(checks, LOSSES["mean"], model, *batch)
    assert checks.is_missed(kind) == is_missed
