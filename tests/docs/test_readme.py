"""The README's commands for two machines run as they are printed, in two network namespaces."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.docs.test_two_machines import ended, joined, machines  # noqa: F401

README = Path(__file__).parents[2] / "README.md"
SCRIPT = """
import torch
from torch.utils.data import DataLoader

torch.manual_seed(0)
model, x = torch.nn.Linear(8, 1), torch.randn(1024, 8)
optimizer, seen = torch.optim.AdamW(model.parameters(), 0.05), 0
for rows in DataLoader(x, 8, shuffle=True):
    optimizer.zero_grad()
    (loss := (model(rows)[:, 0] - rows[:, 0]).square().mean()).backward()
    optimizer.step()
    seen += len(rows)
print(f"seen {seen}, saved {model.state_dict()['weight'][0, 0]}.")
"""


@pytest.mark.network
def test_its_commands_train_one_model_on_two_machines(machines) -> None:  # noqa: F811
    section = README.read_text().split("\n## Two machines\n")[1].split("\n## ")[0]
    key, first, second = re.findall(r"^thinwire .*", section, re.MULTILINE)
    (machines.folder / "train.py").write_text(SCRIPT)
    assert ended(machines.start("attic", key)).code == 0
    started = machines.start("attic", first), machines.start("cellar", second)
    results = [ended(process) for process in started]
    assert [result.code for result in results] == [0, 0], results
    ((seen, weight),) = {re.search(r"seen (\d+), saved (\S+)\.", r.text).groups() for r in results}
    assert (int(seen), float(weight)) == (512, pytest.approx(1, abs=0.2))
