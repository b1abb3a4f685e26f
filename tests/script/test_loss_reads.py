"""A loss that a script reads before its backward pass is the whole step's."""

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from tests.script.test_split_losses import plain_tensors  # noqa: F401
from thinwire.script.join_mode.split.other_parts import OtherParts
from thinwire.script.join_mode.split.part import StepPart
from thinwire.script.join_mode.split.reads import LossReads
from thinwire.script.join_mode.split.terms import LossGraph

READS = {"item": lambda x: x.item(), "float": float, "detach": lambda x: x.detach().tolist()}
OF_BATCH = StepPart(0.5, 4, samples=4)
OF_WINDOW = StepPart(0.5, 2, passes=2)
pytestmark = [
    pytest.mark.filterwarnings("ignore:Converting a tensor with requires_grad"),
    pytest.mark.usefixtures("plain_tensors"),
]


class Machine:
    """The other machine has this one's weights, and a loss that is larger by 2."""

    def __init__(self, part):
        self.notes = 0
        self.more = 2
        self.model = nn.Linear(3, 2)
        others = OtherParts()
        others.follow(("group",), self._swap)
        self.reads = LossReads(others, lambda: (part, True))
        self.reads.part_begins()

    def _swap(self, _, numbers):
        self.notes += 1
        return [numbers, [*numbers[:-1], numbers[-1] + self.more]]

    def loss(self):
        return F.cross_entropy(self.model(torch.randn(4, 3)), torch.tensor([0, 1, 1, 0]))

    def backward(self, loss):
        self.reads.pass_begins(LossGraph(loss))
        loss.backward()


@pytest.mark.parametrize("name", READS)
def test_only_a_read_before_the_pass_asks_the_others(name) -> None:
    machine = Machine(OF_BATCH)
    loss = machine.loss()
    own = loss.tolist()
    assert READS[name](loss) == READS[name](loss) == pytest.approx(own + 1)
    machine.backward(loss)
    assert READS[name](loss) == READS[name](loss * 1) == own
    assert machine.notes == 1


def test_a_sum_is_scaled_up_only_before_the_pass_of_its_part() -> None:
    machine = Machine(OF_BATCH)
    loss, later = (machine.model(torch.randn(4, 3)).sum() for _ in range(2))
    assert loss.item() == pytest.approx(2 * loss.tolist() + 1)
    machine.backward(loss)
    assert later.item() == later.tolist()


def test_scalars_that_are_no_means_over_samples_stay_as_they_are() -> None:
    machine = Machine(OF_BATCH)
    out = machine.model(torch.randn(4, 3))
    for scalar in (out.max(), out[0, 0], machine.model.weight.square().sum(), out.detach().mean()):
        assert scalar.item() == scalar.tolist()
    assert machine.notes == 0


@pytest.mark.parametrize(("is_scaled", "more"), [(False, 2), (True, 0)])
def test_the_last_micro_batch_makes_up_unless_the_value_scales_the_loss(is_scaled, more) -> None:
    machine = Machine(OF_WINDOW)
    for _ in range(2):
        machine.reads.part_begins()
        read = own = 0
        for _ in range(2):
            loss = machine.loss()
            own += loss.tolist()
            read += loss.item()
            machine.backward(loss / loss.item() if is_scaled else loss)
    assert read == pytest.approx(own + more)


def test_subclasses_and_the_compiler_see_the_methods_of_torch() -> None:
    known = {Tensor.detach, Tensor.item}
    seen = set()

    class Noting(Tensor):
        @classmethod
        def __torch_function__(cls, func, types, args=(), kwargs=None):
            seen.add(func)
            return super().__torch_function__(func, types, args, kwargs)

    Machine(OF_BATCH)
    torch.ones(1).as_subclass(Noting).detach().item()
    assert known <= seen
    compiled = torch.compile(lambda x: x / x.detach(), backend="aot_eager", fullgraph=True)
    assert compiled(torch.tensor(3.0, requires_grad=True)).tolist() == 1


def has_nan(x: Tensor) -> Tensor:
    return torch.isnan(x)


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
def test_a_test_of_the_loss_sees_the_whole_step() -> None:
    machine = Machine(OF_BATCH)
    loss = machine.loss()
    assert loss > loss.tolist() + 0.5
    machine.more = torch.nan
    loss = machine.loss()
    assert (torch.isnan(loss), loss.isnan(), torch.isfinite(loss)) == (True, True, False)
    assert machine.notes == 2
    functions = [torch.compile(has_nan, backend="aot_eager", fullgraph=True)]
    if hasattr(torch.jit, "script"):
        functions.append(torch.jit.script(has_nan))
    for compiled in functions:
        assert compiled(torch.tensor(torch.nan, requires_grad=True))
