"""The check of a call accepts models whose rows are independent, and leaves no trace."""

import copy
import random
import weakref
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pack_padded_sequence, pad_packed_sequence
from torch.utils.checkpoint import checkpoint

from thinwire.base.private_apis.module_calls import AroundCall
from thinwire.base.private_apis.torch import eagerly
from thinwire.script.join_mode.split.at_model.check import Kind, NotAdditive, check_call
from thinwire.script.join_mode.split.at_model.checks import CallChecks
from thinwire.script.join_mode.split.at_model.rows import Arguments

ROWS = 12


class Model(nn.Module):
    """Returns a function of itself, its hidden values and the labels."""

    def __init__(self, head):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Dropout(0.3))
        self.counts = nn.Parameter(torch.zeros(4), requires_grad=False)
        self.register_buffer("calls", torch.zeros(()))
        self.head = head

    def forward(self, x, y):
        self.calls += 1
        return self.head(self, self.body(x), y)


def counting(model, h, y):
    model.counts.add_(h.detach().sum(0))
    return h


def storing(model, h, y):
    model.features = h
    return h


def normalizing_its_gradient(model, h, y):
    h.register_hook(lambda gradient: gradient / gradient.norm())
    return h


def kinds_of(model):
    torch.manual_seed(0)
    arguments = Arguments((torch.randn(ROWS, 6),), {"y": torch.arange(ROWS) % 4})
    return check_call(model, model, arguments).kinds


@pytest.mark.parametrize(
    ("head", "kinds"),
    [
        (lambda m, h, y: h, [Kind.ROWS]),
        (lambda m, h, y: h.flatten(), [Kind.ROWS]),
        (lambda m, h, y: F.dropout(h, 0.5) + random.random() * 0, [Kind.ROWS]),
        (lambda m, h, y: (h, 0.25 * F.cross_entropy(h, y)), [Kind.ROWS, Kind.MEAN]),
        (lambda m, h, y: F.cross_entropy(h, y) + 0.0 * h.sum(), [Kind.MEAN]),
        (lambda m, h, y: F.cross_entropy(h, y, ignore_index=1), [Kind.MEAN]),
        (lambda m, h, y: {"loss": h.square().sum(), "none": None}, [Kind.SUM, Kind.SAME]),
        (lambda m, h, y: (h, m.body[0].bias.exp()), [Kind.ROWS, Kind.SAME]),
    ],
)
def test_independent_rows_pass_without_a_trace(head, kinds):
    model = Model(head)
    before = copy.deepcopy(model.state_dict())
    python_state = random.getstate()
    assert kinds_of(model) == kinds
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert all(p.grad is None for p in model.parameters())
    assert all(module.training for module in model.modules())
    assert random.getstate() == python_state
    drawn = torch.rand(1)
    torch.manual_seed(0)
    torch.randn(ROWS, 6)
    assert drawn == torch.rand(1)


@pytest.mark.parametrize(
    ("head", "reason"),
    [
        (lambda m, h, y: h - h.mean(0), "depend on the other samples"),
        (lambda m, h, y: F.dropout(h + 0.1 * h.roll(1, 0), 0.5), "depend on the other samples"),
        (lambda m, h, y: F.cross_entropy(h @ h.T, torch.arange(len(h))), "no mean or sum"),
        (lambda m, h, y: (h, h.mean(0)), "a statistic of its rows"),
        (lambda m, h, y: h.T, "first dimension"),
        (lambda m, h, y: h.view(ROWS, -1)[:, 3], "fails on a part"),
        (lambda m, h, y: h * (torch.arange(len(h)) < 10)[:, None], "depend on the other samples"),
        (normalizing_its_gradient, "gradients of its parts"),
        (
            lambda m, h, y: h.square().mean() + 0.0 * (h.sum(0) ** 2).mean(),
            "gradients of its parts",
        ),
        (lambda m, h, y: h + y.add_(1)[:, None], "writes to its arguments"),
        (counting, "keeps `counts`"),
        (storing, "keeps `features`"),
    ],
)
def test_a_call_that_couples_its_rows_is_refused(head, reason):
    model = Model(head)
    with pytest.raises(NotAdditive, match=reason):
        kinds_of(model)
    assert not model.counts.any()
    assert not hasattr(model, "features")


def casting_inside(head):
    def casting(model, h, y):
        with torch.autocast("cpu", torch.bfloat16):
            # Like a GPU's kernels, this rounds differently for each number of rows.
            scaled = F.linear(h, torch.eye(4) * (1 + len(h) / 7))
        return head(scaled.float() / (1 + len(h) / 7))

    return casting


def test_the_tolerance_is_that_of_the_operations_inside_the_call():
    assert kinds_of(Model(casting_inside(lambda h: h))) == [Kind.ROWS]
    with pytest.raises(NotAdditive, match="depend on the other samples"):
        kinds_of(Model(casting_inside(lambda h: h - h.mean(0))))
    with pytest.raises(NotAdditive, match="depend on the other samples"):
        kinds_of(Model(lambda m, h, y: h + 0.02 * h.mean(0)))


def test_gradients_that_nearly_cancel_may_keep_the_rounding_errors_of_their_parts():
    def cancelling(model, h, y):
        signs = torch.where(y == 0, 3.0, -1.0)
        # The backward pass of each part is off by 0.01%.
        bias = model.body[0].bias
        bias = bias + 1e-4 * (len(h) % 2) * (bias - bias.detach())
        return 1 + (signs[:, None] * bias + 1e-3 * h).mean()

    model = Model(cancelling)
    arguments = Arguments((torch.randn(8, 6), torch.arange(8) % 4), {})
    assert check_call(model, model, arguments).kinds == [Kind.MEAN]


def test_no_pass_stays_in_memory_through_an_object_that_it_returns_or_stores():
    caches = []

    def caching(model, h, y):
        assert all(cache() is None for cache in caches)
        model.cache = SimpleNamespace(keys=h)
        caches.append(weakref.ref(h))
        return h.sin(), model.cache

    assert kinds_of(Model(caching)) == [Kind.ROWS, Kind.ROWS]


@pytest.mark.parametrize(
    ("scalar", "kind"),
    [(lambda y: torch.tensor(4096), Kind.SAME), (lambda y: (y < 0).sum(), Kind.SUM)],
)
def test_an_integer_is_a_constant_or_a_count(scalar, kind):
    assert kinds_of(Model(lambda model, h, y: (h, scalar(y)))) == [Kind.ROWS, kind]


def test_the_cache_of_a_language_model_has_rows():
    hf = pytest.importorskip("transformers")
    config = hf.MistralConfig(num_hidden_layers=1, sliding_window=8)

    def caching(model, h, y):
        cache = hf.DynamicCache(config=config)
        cache.update(h[:, None, None], h[:, None, None].sin(), 0)
        return h, cache

    kinds = kinds_of(Model(caching))
    assert (kinds.count(Kind.ROWS), {*kinds}) == (3, {Kind.ROWS, Kind.SAME})


class Sequences(nn.Module):
    """Returns a function of its layers and a sequence, which has time first."""

    def __init__(self, head):
        super().__init__()
        self.lstm = nn.LSTM(6, 6, 2, dropout=0.5)
        self.attention = nn.MultiheadAttention(6, 2, dropout=0.5)
        self.head = head

    def forward(self, x, y):
        assert self.lstm.training  # cuDNN has no backward pass otherwise.
        steps = self.lstm.bias_ih_l0[:3, None, None] + x
        packed = pack_padded_sequence(steps, y % 3 + 1, enforce_sorted=False)
        return self.head(self, steps, packed)


def after_dropout(packed):
    return pad_packed_sequence(packed._replace(data=F.dropout(packed.data)))[0][0]


WITH_DROPOUT = {
    "LSTM": lambda m, steps, packed: m.lstm(packed)[1][0][-1],
    "functional": lambda m, steps, packed: after_dropout(packed),
    "attention layer": lambda m, steps, packed: m.attention(steps, steps, steps)[0][0],
    "attention function": lambda m, steps, packed: F.scaled_dot_product_attention(
        *[steps.transpose(0, 1)] * 3, dropout_p=0.5
    ),
    "checkpoint": lambda m, steps, packed: checkpoint(F.dropout, steps[0], use_reentrant=False),
}


@pytest.mark.parametrize("name", WITH_DROPOUT)
def test_dropout_neither_passes_for_a_coupling_nor_hides_one(name):
    head = WITH_DROPOUT[name]
    model = Sequences(head)
    arguments = Arguments((torch.randn(ROWS, 6), torch.arange(ROWS) % 4), {})
    assert check_call(model, model, arguments).is_random
    with pytest.raises(NotAdditive, match="gradients of its parts"):
        kinds_of(Sequences(lambda *inputs: normalizing_its_gradient(None, head(*inputs), None)))
    with pytest.raises(NotAdditive, match="depend on the other samples"):
        kinds_of(Sequences(lambda *inputs: (h := head(*inputs)) + 0.05 * h.roll(1, 0)))


def compiled_to_fit(head, eager_rows=3):
    """Returns a model that lacks the memory for more rows unless it is compiled."""

    def limited(model, h, y):
        if len(h) > eager_rows and not torch.compiler.is_compiling():
            raise torch.OutOfMemoryError
        return head(model, F.dropout(h), y)

    torch.compiler.reset()
    return torch.compile(Model(limited), backend="eager", fullgraph=True)


def test_a_call_that_fits_only_if_compiled_passes_without_a_trace():
    model = compiled_to_fit(lambda m, h, y: F.cross_entropy(h, y, ignore_index=1))
    before = copy.deepcopy(model.state_dict())
    layout = check_call(model, model, Arguments((torch.randn(ROWS, 6), torch.arange(ROWS) % 4), {}))
    assert layout.kinds == [Kind.MEAN]
    assert layout.form
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


@pytest.mark.parametrize("fullgraph", [False, True])
def test_a_watched_model_stays_compiled_outside_its_eager_passes(fullgraph):
    def both_ways(module, call, args, kwargs):
        with eagerly():
            eager = call(*args, **kwargs)
        return eager, call(*args, **kwargs)

    torch.compiler.reset()
    model = Model(lambda m, h, y: 0 * h.sum() + torch.compiler.is_compiling())
    AroundCall(model, both_ways).start()
    compiled = torch.compile(model, backend="eager", fullgraph=fullgraph)
    assert compiled(torch.randn(ROWS, 6), None) == (0, 1)


def test_a_lack_of_memory_hides_no_coupling_that_needs_all_rows():
    with pytest.raises(NotAdditive, match="depend on the other samples"):
        kinds_of(compiled_to_fit(lambda m, h, y: h * (torch.arange(len(h)) < 10)[:, None]))


def test_a_call_whose_gradients_never_fit_is_refused():
    def failing(gradient):
        raise torch.OutOfMemoryError

    with pytest.raises(NotAdditive, match="more GPU memory"):
        kinds_of(Model(lambda m, h, y: (h.register_hook(failing), h)[1]))


@pytest.mark.parametrize("place", ["a dictionary", "a number", "a nested list", "a closure"])
def test_a_call_that_leaves_something_of_its_rows_is_not_split(place) -> None:
    outside = []

    class Keeps(nn.Linear):
        def forward(self, x):
            hidden = super().forward(x)
            if place == "a dictionary":
                self.notes["hidden"] = hidden
            elif place == "a number":
                self.notes["mean"] = hidden.mean().item()
            else:
                (outside if place == "a closure" else self.notes["layers"])[:] = [hidden.detach()]
            return hidden

    model = Keeps(5, 5)
    model.notes = {"layers": []}
    with pytest.raises(NotAdditive, match="keeps"):
        check_call(model, model, Arguments((torch.randn(9, 5),), {}))
    assert list(model.notes) == ["layers"]


def test_a_hook_that_only_computes_is_a_part_of_the_model():
    model = Model(lambda m, h, y: h)
    scale = 0.5
    model.body.register_forward_hook(lambda module, inputs, output: scale * torch.tanh(output))
    with pytest.warns(FutureWarning):
        nn.utils.weight_norm(model.body[0])
    assert kinds_of(model) == [Kind.ROWS]


def test_a_hook_that_records_is_not_called_by_the_check():
    model = Model(lambda m, h, y: h)
    sizes = []
    model.body.register_forward_hook(lambda module, inputs, output: sizes.append(len(output)))
    with pytest.raises(NotAdditive, match="forward hook"):
        kinds_of(model)
    assert sizes == []


def test_a_call_is_whole_while_it_has_a_hook_that_was_added_later():
    model = nn.Linear(3, 2)
    checks = CallChecks()
    arguments = Arguments((torch.randn(ROWS, 3),), {})
    assert checks.layout_of(model, model, arguments) is not None
    with model.register_forward_hook(lambda *call: print(call)):
        assert checks.layout_of(model, model, arguments) is None
    assert checks.layout_of(model, model, arguments) is not None


class Detector(nn.Conv2d):
    def forward(self, images, targets, weights):
        pooled = torch.stack([super(Detector, self).forward(each).mean((1, 2)) for each in images])
        centers = torch.stack([target["boxes"].mean(0) for target in targets])
        return {"boxes": ((pooled - centers) * torch.tensor(weights)[:, None]).square().mean()}


def test_lists_with_an_item_for_each_sample_are_rows():
    torch.manual_seed(0)
    images = [torch.randn(3, 5 + n, 7) for n in range(6)]
    targets = tuple({"boxes": torch.randn(1 + n % 3, 4), "name": str(n)} for n in range(6))
    model = Detector(3, 4, 3)
    arguments = Arguments((images, targets), {"weights": [1.0, 2.0] * 3})
    assert (arguments.rows, check_call(model, model, arguments).kinds) == (6, [Kind.MEAN])


def test_a_list_of_batches_has_their_rows():
    crops = [torch.randn(ROWS, 2 + n) for n in range(5)]
    assert Arguments((crops,), {}).cut == [*range(5)]
