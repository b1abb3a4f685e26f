"""A loader's spawned workers run the script's top level again, and must not act as a machine."""

import sys
from pathlib import Path

import pytest
import torch

from tests.cli.test_run_join import line_with, machines  # noqa: F401
from tests.helpers.ports import free_port
from tests.script.test_synchronous import ended, flat
from thinwire.cli.invite import invitation_in

pytestmark = pytest.mark.network
SCRIPT = """
import sys, torch
from torch.utils.data import DataLoader, Dataset, IterableDataset

kind, method, out = sys.argv[1:]
ROWS = torch.rand(48, 4)  # Without a seed, so each worker must get its parent's.

class Rows(Dataset):
    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        return ROWS[index]

class Stream(IterableDataset):
    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        return iter(ROWS)

data = Stream() if kind == "stream" else Rows()
loader = DataLoader(data, 4, num_workers=1, multiprocessing_context=method, persistent_workers=True)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
print(__name__, len(loader), "thinwire.script.join_mode.world" in sys.modules, flush=True)

if __name__ == "__main__":
    seen = []
    for epoch in range(2):
        for x in loader:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            seen.extend(x.tolist() * epoch)
    torch.save({"model": model.state_dict(), "seen": seen, "rows": ROWS.tolist()}, out)
"""


@pytest.mark.in_ci("rows-forkserver-split")  # The default on Linux from Python 3.14 on.
@pytest.mark.parametrize(
    ("kind", "method", "batch"),
    [("stream", "spawn", "split"), ("rows", "spawn", "keep"), ("rows", "forkserver", "split")],
)
def test_machines_divide_the_data_and_no_worker_follows_the_script(
    machines, monkeypatch, kind: str, method: str, batch: str  # noqa: F811
) -> None:  # fmt: skip
    Path("train.py").write_text(SCRIPT)
    command = sys.executable, "train.py", kind, method
    options = f"--listen 127.0.0.1:{free_port()} --join run --machines 2 --batch {batch} --speed 1"
    first = machines.start(options, *command, "0.pt")
    line_with("this is machine", first.stderr)
    monkeypatch.setenv("THINWIRE_JOIN", invitation_in(Path("run")).text)
    outputs, _ = ended(first, machines.start(f"--batch {batch} --speed 1", *command, "1.pt"))
    for output in outputs:
        script, *workers = output.splitlines()
        assert script.split()[::2] == ["__main__", "True"]
        assert set(workers) == {"__mp_main__ 12 False"}
    saved = [torch.load(f"{machine}.pt") for machine in (0, 1)]
    for each in saved:
        each["seen"] = [each["rows"].index(row) for row in each["seen"]]
    assert flat(saved[0]["model"]).equal(flat(saved[1]["model"]))
    assert [len(each["seen"]) for each in saved] == [24, 24]
    assert sorted(saved[0]["seen"] + saved[1]["seen"]) == list(range(48))
