"""A round of many small tensors takes few kernel launches, and the host rarely waits for it."""

from __future__ import annotations

import json
from collections import Counter

import pytest

from tests.integration.cuda.host import CARDS, Host
from tests.integration.cuda.runs import Run

pytestmark = pytest.mark.skipif(CARDS == "real", reason="only the mock counts")


@pytest.mark.in_ci("float32")
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_a_round_of_448_adapters_takes_few_launches(host: Host, dtype: str) -> None:
    options = ("--own-data", "--H", "((0, 4, 0, 20), (4, 4, 2, 20))")
    run = Run(host, "join", (1, 1), ["adapters.py", dtype], options)
    host.finish(*run.start_all())
    after = [Counter(each) for each in json.loads((run.out(0) / "counts.json").read_text())]
    step = after[14] - after[13]
    for kind, first in (("blocking", 14), ("overlapped", 26)):
        launches = after[first + 4] - after[first] - step - step - step - step
        synchronizations = launches.pop("synchronizations")
        print(f"{kind}: {launches.total()} launches, {synchronizations} synchronizations")
        assert 0 < launches.total() < 600, launches
        assert 0 < synchronizations <= 10
