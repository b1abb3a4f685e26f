"""The loss and the expected end that a script's launcher is told."""

import gc
import weakref
from types import SimpleNamespace

import pytest
import torch

from thinwire.script.loops import TotalStepsEstimator
from thinwire.script.losses import LossSum

ARGS, CONFIG = SimpleNamespace(epochs=3), {"steps": 70}


class Script:
    def __init__(self) -> None:
        self.steps, self.left, self.estimates = 0, None, []
        self._end = TotalStepsEstimator(lambda: self.left)

    def loader(self):
        for number in range(20):
            self.left = 19 - number, 20
            yield number

    def step(self) -> None:
        self.steps += 1
        self.estimates.append(self._end.after_step(self.steps))


def by_steps(script) -> None:
    for _ in range(1, CONFIG["steps"] + 1):
        script.step()


def by_epochs(script) -> None:
    def epoch() -> None:
        for number, _ in enumerate(script.loader()):
            if number % 2:
                script.step()

    for _ in range(ARGS.epochs):
        epoch()


def until_a_break(script) -> None:
    done, last = 0, 50
    while True:
        script.step()
        done += 1
        if done >= last:
            break


def while_it_is_early(script) -> None:
    while script.steps < 2 * CONFIG["steps"]:
        script.step()


@pytest.fixture(autouse=True)
def without_the_loops_of_pytest(monkeypatch) -> None:
    from thinwire.script import loops

    others = "_pytest", "pytest", "pluggy", "xdist", "execnet", "__main__", "__channelexec__"
    monkeypatch.setattr(loops, "LIBRARY_PACKAGES", (*loops.LIBRARY_PACKAGES, *others))


@pytest.mark.parametrize("loop", [by_steps, by_epochs, until_a_break, while_it_is_early])
def test_the_end_is_known_after_eight_steps(loop) -> None:
    loop(script := Script())
    assert set(script.estimates[7:]) == {script.steps}


def test_a_loop_without_a_length_has_no_end() -> None:
    script = Script()
    for _ in iter(lambda: script.steps, 20):
        script.step()
    assert set(script.estimates) == {0}


def test_the_look_at_a_loop_keeps_no_tensor_alive() -> None:
    script = Script()
    for _ in range(2):
        batch = torch.ones(1)
        held = weakref.ref(batch)
        script.step()
        del batch
        gc.collect()
        assert held() is None


def test_a_step_has_the_sum_of_its_losses_without_the_scale() -> None:
    losses, scaler = LossSum(), torch.amp.GradScaler("cpu")
    for given in ([torch.inf], [1.0, 2.0]):  # The scaler leaves out the first step.
        for loss in given:
            losses.add(scaler.scale(torch.tensor(loss, requires_grad=True)))
        losses.unscale(scaler.scale)
    assert losses.step_ends() == (3.0, 1)
    for given in (torch.tensor(torch.nan), torch.ones(3), [torch.ones(1, 1), torch.ones(2)]):
        losses.add(given)
        total = losses.step_ends()
    assert total == (4.0, 2)
