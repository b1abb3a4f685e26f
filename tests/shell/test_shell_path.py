"""The way from `optimizer.step()` to the first frame, as docs/architecture.md describes it."""

from __future__ import annotations

import traceback
from pathlib import Path

import pytest
import torch

import thinwire as tw
from thinwire.exchange import all_gather

SRC = Path(tw.__file__).parent


def test_a_step_leads_through_few_files_to_the_first_frame(monkeypatch: pytest.MonkeyPatch) -> None:
    """These are the files in which a debugger that stops at the frame finds its callers."""
    stacks: list[traceback.StackSummary] = []
    sendrecv = all_gather.sendrecv

    def noted(*args, **kwargs):
        stacks.append(traceback.extract_stack())
        return sendrecv(*args, **kwargs)

    monkeypatch.setattr(all_gather, "sendrecv", noted)
    model = torch.nn.Linear(4, 1)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = tw.LocalSGD(model, inner, **tw.qsparse_local_sgd(H=1))
    model(torch.ones(1, 4)).sum().backward()
    optimizer.step()
    files = [Path(frame.filename) for frame in stacks[0]]
    ours = [file.relative_to(SRC).as_posix() for file in files if file.is_relative_to(SRC)]
    assert list(dict.fromkeys(ours)) == [
        "optimizer.py", "runner.py", "membership.py", "transport/run.py", "transport/work.py",
        "rounds.py", "site.py", "in_place.py", "exchange/gather.py", "exchange/all_gather.py",
    ]  # fmt: skip
