"""A script that decides by its training loss is told from one that only shows it."""

import runpy

import pytest

HEAD = """
import math
import torch
from thinwire.script.join_mode.split.decisions import place_of_decision
from thinwire.script.join_mode.split.terms import LossGraph

class Judge:
    best = 9
    def __call__(self, score, *_): return self.judge(score)
    def judge(self, score): self.best = score if score < self.best else self.best

class Meter:
    mean = 0
    def __call__(self, *values): return 0
    def note(self, value): self.mean = value
    def step_log_best(self, name, value): self.text = f"{name} {value}"

optimizer = torch.optim.SGD([torch.ones(1)])
plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
show_progress, meter, writer, other = Judge(), Meter(), Meter(), Meter()
found = []
best = 9
weight = torch.ones(1, requires_grad=True)
def criterion(): return weight.square().mean()
def validate(): return 1.0
def backward(value): found.append(place_of_decision(LossGraph(value).scalars))
"""
EPOCH = """
def train():
    total = 0
    for n in range(2):
        loss = criterion()
        backward(loss)
        total += loss.item()
    return total / 2
"""
LOOP = """
for epoch in range(1):
    total = 0
    losses = []
    for n in range(1):
        loss = criterion()
        BEFORE
        backward(loss / 2)
        AFTER
"""


def loop(after, rest="", before="pass"):
    return LOOP.replace("BEFORE", before).replace("AFTER", after) + rest


DECIDE = {
    "a plateau": EPOCH + "plateau.step(train())",
    "a returned mean": EPOCH + "mean = train()\nif mean < best: best = mean",
    "a helper": EPOCH + "mean, _ = train(), 0\nshow_progress(mean, weight)",
    "a test of a call": EPOCH + "mean = train()\nif other(mean): pass",
    "a loop's own test": EPOCH + "seen = [1]\nwhile min(seen) > 0.5: seen.append(train() - 1)",
    "a comprehension": EPOCH + "plateau.step(sum([train() for _ in range(2)]))",
    "a sum": loop("total += loss.item()", "    is_better = total < best"),
    "a meter": loop("meter.note(loss.item())", "    if meter.mean < 0.1: break"),
    "an early read": loop(
        "pass", "    plateau.step(losses[0])", before="losses.append(loss.item())"
    ),
    "a sum that is reset": loop(
        "total += loss.item()\n        if n == 9: total = 0", "    plateau.step(total)"
    ),
    "an attribute": "def step(self):\n    loss = criterion()\n    backward(loss)\n"
    "    self.last = loss.item()\nself = other\nstep(self)\nif self.last < 1: pass",
}
ONLY_SHOW = {
    "a print": loop("print(loss.item() < 1, f'{loss > 0}'); writer.step_log_best('loss', loss)"),
    "a guard": loop("assert loss < 9\n        if math.isnan(loss.item()) or loss is None: break"),
    "a count": loop("losses.append(loss.item())", "    if len(losses) > 3: optimizer.step()"),
    "a validation": EPOCH + "mean = train()\nscore = validate()\nif score < best: print(mean)",
    "the same names in a validation": loop(
        "total += loss.item()",
        "    total = 0\n    for n in range(1):\n        loss = validate()\n        total += loss\n"
        "    plateau.step(total)",
    ),
    "the same function in a validation": EPOCH + "train()\nif not found: plateau.step(train())",
    "a history": EPOCH + "seen = {'train': [], 'val': [1]}\nseen['train'].append(train())\n"
    "if seen['val'][-1] < best: pass",
}


def place_in(source, folder):
    (folder / "train.py").write_text(HEAD + source + "\n")
    return runpy.run_path(str(folder / "train.py"))["found"][0]


@pytest.mark.parametrize("name", DECIDE)
def test_a_decision_is_found_with_its_line(name, tmp_path) -> None:
    last = (HEAD + DECIDE[name]).count("\n") + 1
    assert place_in(DECIDE[name], tmp_path) == f"line {last} of {tmp_path / 'train.py'}"


@pytest.mark.quick("a print")
@pytest.mark.parametrize("name", ONLY_SHOW)
def test_a_loss_that_is_only_shown_is_no_decision(name, tmp_path) -> None:
    assert place_in(ONLY_SHOW[name], tmp_path) == ""
