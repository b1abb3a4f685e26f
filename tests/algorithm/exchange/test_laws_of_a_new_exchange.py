"""The exchange that docs/architecture.md adds works everywhere, from its own file alone."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch

import thinwire as tw
from tests.algorithm.exchange.test_traffic import asks, really_said, shape
from tests.local_steps.runtime.runtime_cases import Run, same_bits
from thinwire.algorithm.exchange.traffic import Sizes, TrafficContext

PAGE = Path(__file__).parents[3] / "docs" / "architecture.md"
N = 3


@pytest.fixture(scope="module")
def Median():
    (code,) = re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    names = {"__name__": __name__}
    exec(compile(code, PAGE.name, "exec"), names)
    yield names["Median"]
    tw.Exchange._classes.pop("Median")  # Others look at all settings that there are.


def test_it_ends_in_one_model_that_a_broken_worker_cannot_pull_away(Median) -> None:
    honest, broken = Run(N, exchange=Median()), Run(N, exchange=Median())
    for run in (honest, broken):
        run.gradients()
    for p in broken.nets[1].parameters():
        p.grad *= 1e6
    for run in (honest, broken):
        run.cluster.step()
        for shell in run.shells:
            same_bits(shell.anchor, run.shells[0].anchor)
    assert float((honest.shells[0].anchor - broken.shells[0].anchor).abs().max()) < 1.0


def test_a_nan_is_one_error_on_all_ranks_and_changes_nothing(Median) -> None:
    run = Run(N, exchange=Median()).steps(2)
    before = run.shells[0].anchor.clone()
    run.gradients()
    next(run.nets[2].parameters()).grad[0] = torch.nan
    with pytest.raises(tw.NonFiniteError, match="rank 2"):
        run.cluster.step()
    same_bits(run.shells[0].anchor, before)


def test_its_settings_its_state_and_its_traffic_are_known(Median) -> None:
    assert tw.Exchange.from_json(Median().to_json()) == Median()
    run = Run(N, exchange=Median()).steps(2)
    again = Run(N, exchange=Median())
    for old, new in zip(run.shells, again.shells, strict=True):
        new.load_state_dict(old.state_dict())
    same_bits(again.shells[1].anchor, run.shells[1].anchor)
    spans, said = really_said(Median(), tw.Sign(), N, 1)
    for rank in range(N):
        ours = asks(Median().traffic(TrafficContext(rank, N, 0, 0, Sizes(tw.Sign(), spans))))
        assert [shape(a) for a in ours] == [shape(a) for a in said[0][rank]]
