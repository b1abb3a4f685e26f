"""Sites of two ranks: what they tell each other stays inside."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.netlab.netlab_hosts import NOTHING, lab, left_behind, needs_root, script_of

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


@pytest.mark.exhaustive
@needs_root
@pytest.mark.network
@pytest.mark.parametrize("form", [(), ("--plain",)], ids=["torchrun", "plain"])
def test_ranks_of_one_host_talk_past_its_link(tmp_path: Path, form) -> None:
    script = script_of(tmp_path, TALK)
    with lab("run", "--hosts", 2, "--each", 2, *form, "--", script) as process:
        _, err = process.communicate(timeout=120)
    assert process.returncode == 0, err
    assert left_behind(process.pid, script) == NOTHING
