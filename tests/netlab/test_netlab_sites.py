"""Sites of two ranks: what they tell each other stays inside, and what is made of their runs."""

from __future__ import annotations

import importlib
import json
import warnings
from argparse import Namespace
from pathlib import Path

import pytest
import torch

from tests.mnist_files import write_digits
from tests.netlab.netlab_hosts import BENCH, NOTHING, lab, left_behind, needs_root, script_of

TALK = """import os, pathlib, re, torch, torch.distributed as dist

def sent(name):
    found = re.search(name + r":\\s*(.*)", pathlib.Path("/proc/net/dev").read_text())
    return int(found[1].split()[8])

dist.init_process_group("gloo")
site, local = divmod(dist.get_rank(), 2)
assert os.environ["LOCAL_RANK"] == str(local)
groups = [dist.new_group([0, 1]), dist.new_group([2, 3])]
dist.barrier()
before = sent("eth0"), sent("lo")
for _ in range(4):
    dist.all_reduce(torch.ones(250_000), group=groups[site])
assert sent("eth0") - before[0] < 50_000
assert sent("lo") - before[1] > 4_000_000
dist.barrier()
"""


@pytest.fixture
def sites(monkeypatch):
    monkeypatch.syspath_prepend(str(BENCH))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch's own hooks are made with what it deprecates.
        return importlib.import_module("sites")


@needs_root
@pytest.mark.network
@pytest.mark.parametrize("form", [(), ("--plain",)], ids=["torchrun", "plain"])
@pytest.mark.in_ci("plain")
def test_ranks_of_one_host_talk_past_its_link(tmp_path: Path, form) -> None:
    script = script_of(tmp_path, TALK)
    with lab("run", "--hosts", 2, "--each", 2, *form, "--", script) as process:
        _, err = process.communicate(timeout=120)
    assert process.returncode == 0, err
    assert left_behind(process.pid, script) == NOTHING


def test_a_site_draws_the_batches_of_its_ranks(sites, tmp_path: Path) -> None:
    data = write_digits(tmp_path, zipped=False)
    drawn = [next(sites.Mlp(data).batches(3, rank, 4)) for rank in range(4)]
    for site in range(2):
        x, y = next(sites.AsSites(data).batches(3, site, 2))
        own = drawn[2 * site : 2 * site + 2]
        assert torch.equal(x, torch.cat([x for x, _ in own]))
        assert torch.equal(y, torch.cat([y for _, y in own]))


def test_results_say_which_goal_was_missed(sites, tmp_path: Path) -> None:
    """A local step of 0.1 s of CPU; a round adds 0.64 s, and torchft's 6.4 s on thinner links."""
    runs, sent = [], {"thinwire": 0.1e6, "torchft": 16e6, "hsdp": 16e6, "alone": 0}
    for cell in sites.cells(Namespace(seeds=[0, 1], runs=tmp_path)):
        peer, done = cell["peer"], 512 if cell["how"] == "whole" else cell["steps"]
        H, thin = peer.get("H", 1), cell["rate"] != sites.RATE and peer["kind"] == "torchft"
        each = [0.2 if n % H else 0.2 + (6.4 if thin else 0.64) for n in range(1, done + 1)]
        runs.append({
            **cell, "machine": {"cores": 2}, "cpu": 0.2 * done, "each": each, "done": done,
            "reached_at": done if cell["how"] == "whole" else None, "seconds": sum(each),
            "sent": done // H * sent[peer["kind"]], "inside": 10**9,
        })  # fmt: skip
    counts = [
        {"task": "sites", "peer": {**sites.PEERS[name], "beta": 0.9}, "seed": 0, "reached_at": 512}
        for name in (sites.OURS, sites.THEIRS)
    ]
    sites.write(tmp_path / "R.md", runs, json.loads(json.dumps(counts)))
    said = (tmp_path / "R.md").read_text()
    # 512 steps, and 16 rounds of thinwire's beside 8 of torchft's.
    assert "| >= 3x less time than torchft | 0.92x: 61 and 56 s |\n" in said
    assert "at its fastest | 80.00x: 1.60 and 128.00 MB (H 64," in said
    assert "| 512 | 6.40 | 102 | 1.00x | 128.00 |" in said
