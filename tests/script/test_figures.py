"""A loop that computes a figure from its part is warned once, and no other loop is."""

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from tests.script.test_split_losses import plain_tensors  # noqa: F401
from thinwire.script.join_mode.split import figures
from thinwire.script.join_mode.split.methods import patch_scalars
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.reads import LossReads
from thinwire.script.join_mode.split.terms import LossGraph
from thinwire.script.join_mode.split.whole_sizes import WholeSizes
from thinwire.script.join_mode.watch.activity import Activity

pytestmark = pytest.mark.usefixtures("plain_tensors")
SIZES = WholeSizes(batch=12, dataset=120)
LOOP = """
total = seen = 0
for _ in range(4):
    watch.part_begins((x, y), 6, SIZES)
    out = model(x.view(x.size(0), -1))
    loss = F.cross_entropy(out, y)
    {}
    reads.pass_begins(LossGraph(loss))
    loss.backward()
    watch.backward_ended()
    {}
    watch.part_ends()
"""
OF_PART = [
    "total += loss.item() * len(x)",
    "total += loss.item() * x.size(0)",
    "size = y.shape[0]",
    "total += (out.argmax(1) == y).sum().item()",
    "total += (torch.max(out, 1)[1] == y).sum()",
    "total += ((out[:, 0] > 0) == y).float().mean().item()",
    "total += torch.sum(torch.max(out, 1)[1] == y.data)",
    "total += torch.sum((torch.argmax(out, 1) == y).float()).item()",
    "total += torch.sum(torch.abs(out[:, 0].detach() - y)).item()",
]
OF_STEP = ["pass", "total += loss.item()", "total += loss.detach()", "total += (2 * loss).item()"]
SUMS_WITH_GRAPH = [
    "total += F.cross_entropy(out, y, reduction='sum').item()",
    "total += (out[:, 0] - y).abs().sum().item()",
    "total += torch.sum(out**2).detach()",
]
SUMS_WITHOUT_GRAPH = [
    "total += F.cross_entropy(out.detach(), y, reduction='sum').item()",
    "with torch.no_grad(): total += F.cross_entropy(out, y, reduction='sum').item()",
]


def warnings_of(monkeypatch, before, after, wrap=lambda model: model, file=None, end="") -> int:
    found = []
    monkeypatch.setattr(figures, "log_warning", lambda *args: found.append(args))
    monkeypatch.setattr(figures, "WATCHED_PARTS", 3)
    activity = Activity(None)
    activity.has_new_optimizer = False
    names = {"torch": torch, "F": F, "x": torch.randn(6, 3), "y": torch.arange(6) % 2}
    names |= {"model": wrap(nn.Linear(3, 2)), "watch": figures.FigureWatch(activity, OtherParts())}
    names |= {"reads": LossReads(OtherParts(), lambda: None), "LossGraph": LossGraph}
    names |= {"SIZES": SIZES}
    attributes = dict(vars(Tensor))
    source = LOOP.format(before, after) + end
    if file is not None:
        file.write_text(source)
    names["data"] = torch.utils.data.TensorDataset(torch.zeros(SIZES.dataset))
    exec(compile(source, str(file), "exec"), names)
    assert dict(vars(Tensor)) == attributes
    return len(found)


@pytest.mark.parametrize("line", OF_PART + OF_STEP)
@pytest.mark.parametrize("order", [1, -1])
def test_only_a_figure_of_the_part_is_warned_of(line, order, monkeypatch) -> None:
    assert warnings_of(monkeypatch, *(line, "pass")[::order]) == (line in OF_PART)


@pytest.mark.parametrize("line", SUMS_WITH_GRAPH + SUMS_WITHOUT_GRAPH)
def test_a_sum_after_the_backward_pass_is_warned_of(line, monkeypatch) -> None:
    assert warnings_of(monkeypatch, "pass", line) == 1


HITS = "seen += y.size(0); total += out.max(1)[1].eq(y).sum().item()"


@pytest.mark.parametrize(
    ("before", "after", "end", "is_wrong"),
    [
        ("pass", HITS, "print(100.0 * total / seen)", False),
        ("size = x.shape[0]; noise = torch.randn(size)", "pass", "", False),
        ("pass", "total += (out.argmax(1) == y).float().mean().item()", "total /= 4", False),
        ("pass", HITS, "print(total / seen, len(data) / 12)", False),
        ("pass", HITS, "print(total / len(data))", True),
        ("pass", HITS, "n = len(data); total /= n", True),
        ("pass", HITS, "print(total / (4 * 12))", True),
        ("pass", HITS.replace("y.size(0)", "12; len(y)"), "print(total / seen)", True),
        ("pass", "total += (out.argmax(1) == y).sum().item()", "print(total)", True),
    ],
)
def test_a_loop_that_divides_by_its_own_count_is_not_warned(
    before, after, end, is_wrong, monkeypatch, tmp_path
) -> None:
    file = tmp_path / "train.py"
    assert warnings_of(monkeypatch, before, after, file=file, end=end) == is_wrong


def test_the_loss_may_be_read_without_gradients(monkeypatch) -> None:
    assert not warnings_of(monkeypatch, "pass", "with torch.no_grad(): total += loss.item()")


def test_a_summed_loss_is_no_such_figure(monkeypatch) -> None:
    summed = "loss = F.cross_entropy(out, y, reduction='sum')"
    assert not warnings_of(monkeypatch, summed, "total += (loss / 2).item()")


def test_a_count_is_seen_after_the_loss_has_become_the_whole_steps(monkeypatch) -> None:
    found = []
    monkeypatch.setattr(figures, "log_warning", lambda *args: found.append(args))
    activity = Activity(None)
    activity.has_new_optimizer = False
    watch = figures.FigureWatch(activity, OtherParts())
    watch.part_begins((), 6, SIZES)
    patch_scalars("item", lambda method, scalar: method(scalar))
    watch.part_ends()
    watch.part_begins((), 6, SIZES)
    watch.backward_ended()
    torch.count_nonzero(torch.ones(6)).item()
    watch.part_ends()
    assert len(found) == 1


def test_the_norm_of_the_gradient_is_no_such_figure(monkeypatch) -> None:
    line = "torch.nn.utils.clip_grad_norm_(model.parameters(), 1).item()"
    assert not warnings_of(monkeypatch, "pass", line)


@pytest.mark.exhaustive
def test_a_watched_model_compiles_as_one_graph(monkeypatch) -> None:
    def compiled(model):
        def run(x):
            shift = x.sum() / x.numel() - (x.detach() == x).eq(x - x).sum()
            return model(x).view(x.shape[0], -1) * len(x) / x.size(0) + shift

        return torch.compile(run, backend="aot_eager", fullgraph=True)

    assert not warnings_of(monkeypatch, "pass", "pass", compiled)
