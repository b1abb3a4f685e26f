"""A loop with `connect` rehearses a width while it trains alone."""

from pathlib import Path

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.helpers.ports import free_port


@pytest.mark.network
def test_a_rehearsal_compresses_the_gradients_until_it_has_its_answer(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    model = nn.Linear(64, 16)
    optimizer = torch.optim.Adam(model.parameters())
    is_exact = []
    with tw.connect(model, optimizer, listen=f"127.0.0.1:{free_port()}") as run:
        member = run._session.manager.member
        member.rehearse(goal=3)
        for _ in run.steps(60):
            for x in run.split([torch.randn(32, 64)]):
                loss = nn.functional.cross_entropy(model(x), x[:, :16].argmax(1))
                loss.backward()
            exact = model.weight.grad.clone()
            run.all_reduce({"loss": loss})
            is_exact.append(model.weight.grad.equal(exact))
            optimizer.step()
            optimizer.zero_grad()
        assert member.guard.floor <= 3
    rehearsed = is_exact.index(True)
    assert 40 < rehearsed < 50
    assert all(is_exact[rehearsed:])
