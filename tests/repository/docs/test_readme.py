"""The README's commands for two machines run as they are printed, in two network namespaces."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.repository.docs.test_two_machines import ended, joined, machines  # noqa: F401

README = Path(__file__).parents[3] / "README.md"
SCRIPT = """
import os, time, torch
from torch.utils.data import DataLoader

assert not any("tw1-" in value for value in os.environ.values())
torch.manual_seed(0)
model, x = torch.nn.Linear(8, 1), torch.randn(int(os.environ.get("SIZE", 4096)), 8)
forward = model.forward
model.forward = lambda x: globals().update(computed=len(x)) or forward(x)
optimizer, sizes = torch.optim.AdamW(model.parameters(), 0.02), []
for rows in DataLoader(x, 8, shuffle=True):
    optimizer.zero_grad()
    (loss := (model(rows)[:, 0] - rows[:, 0]).square().mean()).backward()
    optimizer.step()
    print("stepped", flush=True)
    sizes.append(computed)
    time.sleep(0 if 4 in sizes else 0.02 * computed)  # So that the other machine comes in time.
print(f"sizes {sizes}, saved {model.state_dict()['weight'][0, 0]}.")
"""


def readme_commands() -> list[str]:
    section = README.read_text().split("\n## ")[0]
    return re.findall(r"^(.*thinwire run (?!--hosts).*?) +#", section, re.MULTILINE)


@pytest.mark.network
def test_one_machine_begins_a_second_joins_and_other_data_is_refused(machines) -> None:  # noqa: F811
    listen, join = readme_commands()
    (machines.folder / "train.py").write_text(SCRIPT)
    first = machines.start("attic", listen)
    start = "".join(iter(lambda: first.stdout.readline() or "stepped\n", "stepped\n"))
    invitation = ended(machines.start("attic", re.search("`(thinwire invite .*)`", start)[1])).text
    join = join.replace("...", invitation)

    refused = ended(machines.start("cellar", join, SIZE="4000"))
    assert refused.code != 0
    assert "the size of the training data is 4000 here, and 4096 there" in refused.text

    results = [ended(machines.start("cellar", join)), ended(first)]
    assert [result.code for result in results] == [0, 0], results
    found = [re.search(r"sizes (.+), saved (\S+)\.", each.text).groups() for each in results]
    assert min(sizes.count("4") for sizes, _ in found) >= 8
    assert float(found[0][1]) == float(found[1][1]) == pytest.approx(1, abs=0.2)
    assert all("machine 1 has joined" in each.text for each in results)
    assert all("the machines take synchronous steps" in each.text for each in results)
    assert invitation[4:40] not in start + results[0].text + results[1].text
