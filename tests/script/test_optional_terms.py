"""The first step finds a term that any function adds to the loss only in other steps."""

import linecache
import sys
from types import ModuleType

import pytest

from thinwire.script.join_mode.split.loss_check.checks import LossChecks

PACKAGE = """
import random
import torch
import torch.nn.functional as F
from torch import nn

def pairs(out):
    return (out @ out.T).logsumexp(1).mean()

class Criterion(nn.Module):
    def __init__(self):
        super().__init__()
        self.epoch = 0
        self.pair_weight = 0.5
        self.is_on = False
        self.main_loss = nn.CrossEntropyLoss()
        self.other = nn.CrossEntropyLoss()

    def next_epoch(self):
        self.epoch += 1
        self.other = nn.MultiMarginLoss()

    def forward(self, out, y, has_pairs=False, alpha=0.25):
        total = self.main_loss(out, y)
        {}
        return total

def warmed_up(out, epoch):
    if epoch < 5:
        return 0.0
    return pairs(out)
"""
SCRIPT = """
import torch
from torch import nn

model, criteria, ALPHA = nn.Linear(3, 4), {{"main": package.Criterion()}}, 0.5
criterion = nn.CrossEntropyLoss()
def unrelated():
    criteria["main"].is_on = True
for step in range(1):
    x, y = torch.randn(8, 3), torch.arange(8) % 4
    checks.batch_arrives((x, y), 8)
    out = model(x)
    {}
    checks.pause()
    checks.pass_begins(loss, ())
    loss.backward()
    finding = checks.pass_ends()
"""
CALL = "loss = criteria['main'](out, y{})"
FLAGGED = "if has_pairs: total = total + pairs(out)"


@pytest.fixture
def reason_for(tmp_path, monkeypatch):
    checks = LossChecks()

    def load(path, text, **names):
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        linecache.checkcache(str(path))
        module = ModuleType(path.stem)
        vars(module).update(names, __file__=str(path))
        monkeypatch.setitem(sys.modules, path.stem, module)
        exec(compile(text, str(path), "exec"), vars(module))
        return module

    def run(in_package, in_script):
        package = load(tmp_path / "site-packages" / "losses.py", PACKAGE.format(in_package))
        names = {"package": package, "checks": checks}
        finding = load(tmp_path / "train.py", SCRIPT.format(in_script), **names).finding
        return finding.reason if finding else ""

    yield run
    checks.stop()


@pytest.mark.parametrize(
    ("line", "arguments"),
    [
        ("if self.epoch > 3: total = total + pairs(out)", ""),
        ("if self.epoch <= 3: return total", ""),
        ("if self.is_on: total += pairs(out)", ""),
        ("if (y > 7).any(): total = total + out[y > 7].mean()", ""),
        ("if random.random() < 0: total = pairs(out)", ""),
        ("total = total + (pairs(out) if self.epoch else 0)", ""),
        ("terms = [total]; is_late = self.epoch > 3\n        if is_late: terms.append(pairs(out))"
         "\n        total = sum(terms)", ""),
        ("total = self.other(out, y)", ""),
        ("on = False\n        if self.epoch: on = True\n        if on: total = pairs(out)", ""),
        ("if self.epoch in (3, 5): total = total + pairs(out)", ""),
        ("if self.other is None: total = total + pairs(out)", ""),
        (FLAGGED, ", step > 3"),
        (FLAGGED, ", has_pairs=step > 3"),
        ("if alpha > 3: total = total + pairs(out)", ", alpha=step"),
    ],
)  # fmt: skip
def test_a_term_that_a_package_adds_later_is_found(reason_for, line, arguments):
    reason = reason_for(line, CALL.format(arguments))
    number = 25 + line.count("\n", 0, line.find("pairs"))
    assert reason.startswith(f"line {number} of ")
    assert reason.endswith("losses.py changes the loss only in some steps")


@pytest.mark.parametrize(
    ("line", "arguments"),
    [
        ("pass", ""),
        ("if self.pair_weight > 1: total = total + pairs(out)", ""),
        ("if self.epoch > 3: total = total * self.pair_weight", ""),
        ("scale = self.epoch / 3 if self.epoch < 3 else 1; total = (1 + scale) * total", ""),
        ("if self.epoch > 3: hits = (out.argmax(1) == y).sum()", ""),
        (FLAGGED, ""),
        (FLAGGED, ", alpha=step"),
        (FLAGGED, ", has_pairs=ALPHA > 1"),
        ("if alpha >= 0: total = total + alpha * out.square().mean()", ", alpha=ALPHA"),
    ],
)
def test_settings_and_weights_change_no_term(reason_for, line, arguments):
    assert reason_for(line, CALL.format(arguments)) == ""


@pytest.mark.parametrize(
    "line",
    [
        "if step == 3: criterion = package.Criterion()\n    loss = criterion(out, y)",
        "chosen = criterion if step < 3 else package.Criterion(); loss = chosen(out, y)",
    ],
)
def test_a_loss_function_that_the_loop_replaces_is_found(reason_for, line):
    reason = reason_for("pass", line)
    assert reason.startswith("line 13 of ")
    assert "train.py" in reason


def test_a_term_that_is_still_a_plain_zero_is_found(reason_for):
    reason = reason_for("pass", "loss = criterion(out, y) + package.warmed_up(out, step)")
    assert reason.startswith("line 30 of ")


def test_a_backward_pass_that_may_be_skipped_changes_no_term(reason_for, monkeypatch):
    passes = "if torch.isfinite(loss): checks.pass_begins(loss, ()) or loss.backward()"
    script = SCRIPT.replace("checks.pass_begins(loss, ())\n    loss.backward()", passes)
    monkeypatch.setitem(globals(), "SCRIPT", script.replace(" or ", "; "))
    assert reason_for("pass", CALL.format("")) == ""
