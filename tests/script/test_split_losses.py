"""The weighted mean of the parts' gradients is the whole batch's."""

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest
import torch
import torch.nn.functional as F
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from torch import nn

from tests.script.generated import COUPLED, LOSSES, Script, script_of
from thinwire.script.join_mode.split.divisors import LossDivisors
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.shares import REGULAR_PASSES
from thinwire.script.join_mode.split.terms import LossGraph, mark_loss_scale

EACH = "F.cross_entropy(out, y, reduction='none')"
UNLIKE = (*COUPLED, "two divisors", "an optional term")
SEPARATE = {name: each for name, each in LOSSES.items() if name not in UNLIKE} | {
    "a full softmax": "F.cross_entropy(out @ model[2](model[0](torch.eye(16)[:13])).T, y)",
    "prototypes": "F.cross_entropy(F.normalize(model[0](x)) @ F.normalize(model[2].weight).T, y)",
    "a counted mask": f"({EACH} * mask).sum() / max(1, mask.sum().item())",
    "divided first": f"({EACH} * mask / mask.sum()).sum()",
    "two means": f"({EACH} * mask).mean() / mask.float().mean()",
    "squares": "F.mse_loss(out, x[:, :4])",
    "by columns": "out.square().mean(0).sum()",
    "by rows": "out.square().mean(-1).sum()",
    "divergence": "F.kl_div(out.log_softmax(1), x[:, :4].softmax(1), reduction='batchmean')",
    "detection": f"(torch.stack([{EACH}.sum(), out.abs().sum()]) / (1 + y).sum() * len(y)).sum()",
    "pairs": "F.cosine_similarity(out, model(-x)).mean()",
    "two views": "model(torch.cat([x, -x])).view(2, -1, 4).prod(0).mean()",
}


def made(seed, samples):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(16, 24), nn.Tanh(), nn.Linear(24, 4))
    return model, (
        torch.randn(samples, 16),
        torch.randint(4, (samples,)),
        torch.rand(samples) < 0.4,
    )


def loss_of(text, model, x, y, mask):
    names = {"F": F, "torch": torch, "BATCH": 8, "rows": lambda y: torch.arange(len(y))}
    return eval(text, names | {"model": model, "out": model(x), "x": x, "y": y, "mask": mask})


def weighed(divisors, text, model, batch, rows):
    """Returns a part's divisor, and its gradient."""
    model.zero_grad()
    loss = loss_of(text, model, *(each[rows] for each in batch)) / 3
    weighing = divisors.weigh(LossGraph(loss), len(rows), len(batch[0]), is_first=True)
    loss.backward()
    return float(weighing.divisor), torch.cat(
        [p.grad.flatten() for p in model.parameters() if p.grad is not None]
    )


@pytest.mark.parametrize("name", SEPARATE)
@settings(max_examples=6, derandomize=True, deadline=None)
@given(seed=st.integers(0, 99), samples=st.integers(4, 32), share=st.floats(0, 1))
def test_the_weighted_parts_have_the_gradient_of_the_whole(name, seed, samples, share) -> None:
    model, batch = made(seed, samples)
    rows = torch.arange(samples)
    parts = rows.tensor_split([2 + round(share * (samples - 4))])
    assume(batch[2].any())
    # A count in Python that equals the first batch's by chance looks like a constant.
    assume(name != "a counted mask" or all(batch[2][part].any() for part in parts))
    found = []
    for part in parts:
        divisors = LossDivisors()
        _, whole = weighed(divisors, SEPARATE[name], model, batch, rows)
        found.append(weighed(divisors, SEPARATE[name], model, batch, part))
        assert not divisors.why_inexact
    mean = sum(divisor * gradient for divisor, gradient in found) / sum(d for d, _ in found)
    torch.testing.assert_close(mean, whole, atol=1e-5, rtol=1e-4)


def test_means_with_different_divisors_are_called_inexact() -> None:
    model, batch = made(0, 32)
    divisors = LossDivisors()
    for rows in (torch.arange(32), torch.arange(16)):
        weighed(divisors, LOSSES["two divisors"], model, batch, rows)
    assert "different divisors" in divisors.why_inexact


def on_two_machines(work):
    """Returns what a function of a machine's number and its `OtherParts` gives, and the notes."""
    notes = [[], []]
    both = Barrier(2, timeout=20)

    def run(machine):
        def swap(_, numbers):
            number = len(notes[machine])
            notes[machine].append(numbers)
            both.wait()
            return [each[number] for each in notes]

        others = OtherParts()
        others.follow(("group",), swap)
        return work(machine, others)

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(run, range(2))), len(notes[0])


@pytest.mark.parametrize("name", ["two divisors", "mask", "selected", "sum", "a sum and a mean"])
@pytest.mark.parametrize("seed", range(4))
def test_accumulated_parts_with_any_divisors_have_the_whole_gradient_and_loss(name, seed) -> None:
    models = [made(seed, 0)[0] for _ in range(3)]
    batches = [made(seed + n, samples)[1] for n, samples in enumerate([12, 12, 8], 1)]
    batches[1][2][:4] = False
    batches[1][2][5] = batches[2][2][0] = True

    def step(model, divisors, share):
        model.zero_grad()
        weight = value = 0
        for number, batch in enumerate(batches):
            rows = share(len(batch[0]))
            loss = loss_of(LOSSES[name], model, *(each[rows] for each in batch)) / 3
            weighing = divisors.weigh(LossGraph(loss), len(rows), len(batch[0]), not number)
            weight += weighing.divisor
            value += weighing.estimate(loss)
            loss.backward()
        return weight, torch.cat(
            [*(p.grad.flatten() for p in model.parameters()), torch.tensor([value])]
        )

    def work(machine, others):
        divisors = LossDivisors(others)
        group = others.group
        others.group = ()
        step(models[machine], divisors, torch.arange)
        others.group = group
        return step(models[machine], divisors, lambda n: torch.arange(n).tensor_split([4])[machine])

    found, _ = on_two_machines(work)
    mean = sum(weight * gradient for weight, gradient in found) / sum(w for w, _ in found)
    _, whole = step(models[2], LossDivisors(), torch.arange)
    torch.testing.assert_close(mean[:-1], whole[:-1])
    has_one_term = name in ("mask", "selected", "sum")
    assert mean[-1].isclose(whole[-1]) if has_one_term else mean[-1].isfinite()


@pytest.mark.parametrize(
    ("name", "notes"), [("mask", 0), ("a sum and a mean", REGULAR_PASSES), ("two divisors", 40)]
)
def test_machines_ask_for_divisors_only_where_one_weight_may_not_suffice(name, notes) -> None:
    made_for = [made(0, 16) for _ in range(2)]

    def work(machine, others):
        divisors = LossDivisors(others)
        for _ in range(40):
            weighed(divisors, LOSSES[name], *made_for[machine], torch.arange(16).chunk(2)[machine])

    assert on_two_machines(work)[1] == notes


OPTIONAL = {
    "selected": "F.cross_entropy(out[mask, 2:], y[mask] % 2)",
    "masked": f"({EACH} * mask).sum() / mask.sum()",
    "over all samples": f"({EACH} * mask).mean()",
    "summed": "out[mask].square().sum()",
}


@pytest.mark.parametrize("name", OPTIONAL)
@pytest.mark.parametrize("order", [1, -1])
def test_a_term_that_one_part_lacks_counts_as_in_the_whole_batch(name, order) -> None:
    terms = [LOSSES["mean"], f"({OPTIONAL[name]} if mask.any() else 0)"]
    text = " + ".join(terms[::order])
    made_for = [made(0, 12) for _ in range(2)]

    def work(machine, others):
        model, (x, y, _) = made_for[machine]
        rows = torch.arange(12)
        divisors = LossDivisors(others)
        both = rows, rows.tensor_split([5])[machine]
        found = [weighed(divisors, text, model, (x, y, rows < 3), each) for each in both]
        assert not divisors.shares.is_ambiguous
        return found

    ((_, whole), first), (_, second) = on_two_machines(work)[0]
    mean = (first[0] * first[1] + second[0] * second[1]) / (first[0] + second[0])
    torch.testing.assert_close(mean, whole)


def test_the_generated_scripts_have_every_choice() -> None:
    scripts = [script_of(seed) for seed in range(51)]
    assert {each.loss for each in scripts} == set(LOSSES)
    kinds = {*Script._fields} - {"checkpoint"}  # Scripts with phases have a test of their own.
    assert all(len({getattr(each, kind) for each in scripts}) > 1 for kind in kinds)
    for script in scripts:
        compile(script.source, "train.py", "exec")


def test_a_loss_has_its_place_with_and_without_a_scaler_and_a_cast() -> None:
    found = []
    for dtype in (torch.float32, torch.float16):
        term = torch.ones(3, dtype=dtype, requires_grad=True).mean().float()
        scaled = loss = term / 2
        if dtype == torch.float16:
            mark_loss_scale(scaled := loss * 1024)
        graph = LossGraph(scaled)
        places = graph.places({each.grad_fn for each in (scaled, loss, term)})
        found.append((graph.kind, places[loss.grad_fn], places[term.grad_fn]))
    assert found == [(("Div", "Mean"), 0, 1)] * 2
