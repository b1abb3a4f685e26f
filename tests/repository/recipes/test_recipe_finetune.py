"""The fine-tuning recipe: a run of a real pretrained model, and the page that it ends in."""

from __future__ import annotations

import importlib.util
import json
import subprocess
import sys
from pathlib import Path

import pytest

RECIPE = Path(__file__).parents[3] / "recipes" / "finetune"
pytestmark = [
    pytest.mark.network,
    pytest.mark.skipif(importlib.util.find_spec("transformers") is None, reason="no transformers"),
]


def call(*arguments: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=500, check=False)


@pytest.mark.exhaustive
def test_a_pretrained_model_is_fine_tuned(tmp_path: Path) -> None:
    out = tmp_path / "runs.jsonl"
    done = call(RECIPE / "finetune.py", "--steps", 2, "--out", out)
    if "distilgpt2" in done.stderr and ("connect" in done.stderr or "offline" in done.stderr):
        pytest.skip("the model cannot be downloaded here")
    assert done.returncode == 0, done.stderr[-3000:]
    found = json.loads(out.read_text())
    assert (found["method"], found["workers"], found["steps"]) == ("thinwire", 1, 2)
    assert 20 < found["perplexity"] < 100


@pytest.mark.exhaustive
def test_the_page_tells_what_was_found(tmp_path: Path) -> None:
    rows = {("ddp", 4): (26, 9e10), ("thinwire", 4): (26, 2e8), ("ddp", 1): (32, 0)}
    rows["ddp-no-momentum", 4] = (25, 9e10)
    lines = [
        {"method": m, "workers": n, "seed": seed, "steps": 48, "perplexity": p + seed / 10,
         "seconds": 480.0, "bytes": sent, "busiest_link": sent / (2 if m == "thinwire" else 4)}
        for seed in range(3) for (m, n), (p, sent) in rows.items()
    ]  # fmt: skip
    (tmp_path / "runs.jsonl").write_text("\n".join(map(json.dumps, lines)))
    results = tmp_path / "RESULTS.md"
    done = call(RECIPE / "run.py", "--out", tmp_path / "runs.jsonl", "--results", results)
    assert done.returncode == 0, done.stderr[-3000:]
    page = results.read_text()
    assert "| thinwire | 26.10 +- 0.10 | 0.2 GB | 0.1 GB | 225x |" in page
    assert "| no exchange | 32.10 +- 0.10 | - | - | - | 480 |" in page
    assert (tmp_path / "finetune.png").stat().st_size > 10_000
