"""A run on two hosts outlives a firewall and a dead line, and tells that from a slow rank."""

import json
import time

import pytest

from bench.netlab.lab import Lab
from tests.integration.netlab.netlab_hosts import needs_relay, script_of

pytestmark = pytest.mark.network

# The waits of a minute are shrunk to seconds. Each rank waits for a file before each stage.
JOB = """
import json, logging, os, pathlib, sys, time
from datetime import timedelta
import torch, torch.distributed as dist
import thinwire as tw
from thinwire.transport.ranks import lines, waits

lines.TICK, lines.IDLE, lines.BETWEEN_PROBES, lines.DEAD = 0.2, 1, 1, 3.0
waits.TICK, waits.LONG = 0.2, 1.0
folder, rank = pathlib.Path(sys.argv[1]), int(os.environ["RANK"])
logging.basicConfig(filename=folder / f"log{rank}", level="INFO")

def until(holds):
    end = time.monotonic() + 120
    while not holds():
        assert time.monotonic() < end
        time.sleep(0.05)

def all_has_arrived():
    tables = pathlib.Path("/proc/self/net").glob("tcp*")
    rows = [row.split() for table in tables for row in table.read_text().splitlines()[1:]]
    return all(row[4].startswith("00000000:") for row in rows if row[3] == "01")

def stage(name):
    until(all_has_arrived)  # Else the test might cut the line under the last packets.
    (folder / f"{name}{rank}").touch()
    until((folder / name).exists)

def made(**settings):
    torch.manual_seed(0)
    model = torch.nn.Linear(400_000, 1, bias=False)
    model.weight.grad = torch.full_like(model.weight, 1.0 + rank)
    inner = torch.optim.SGD(model.parameters(), lr=0.5)
    return tw.LocalSGD(model, inner, exchange=tw.Gather(), **settings)

dist.Backend.register_backend("other", dist.ProcessGroupGloo, devices=["cpu"])
dist.init_process_group("other", timeout=timedelta(seconds=120))
del os.environ["GLOO_SOCKET_IFNAME"]
optimizer, hasty = made(), made()
start = optimizer.anchor.clone()
optimizer.step()
stage("idle")
time.sleep(3 * rank)
optimizer.step()
dist.barrier()
stage("dead")
optimizer.step()
stage("lost")
hasty.worker.members.transport._hard = timedelta(seconds=6)
try:
    hasty.step()
except tw.RoundTimeout as error:
    moved = float((start - optimizer.anchor).mean())
    far = optimizer.worker.members.transport.far
    (folder / f"result{rank}").write_text(json.dumps([str(error), round(moved, 4), far]))
os._exit(0)
"""


def until(holds):
    end = time.monotonic() + 120
    while not holds():
        assert time.monotonic() < end
        time.sleep(0.05)


@pytest.mark.exhaustive
@needs_relay
def test_a_run_outlives_a_firewall_and_a_dead_line_and_names_the_cause(tmp_path):
    hosts = Lab(2, None, trip=0.03)

    def stage(name, act):
        until(lambda: all((tmp_path / f"{name}{rank}").exists() for rank in (0, 1)))
        act()
        (tmp_path / name).touch()

    def logged(words):
        return all(words in (tmp_path / f"log{rank}").read_text() for rank in (0, 1))

    def firewall():
        hosts.relay.forget_idle(4)
        time.sleep(5)

    def cut():
        hosts.relay.forget_idle(None)
        hosts.relay.cut(1)

    def meanwhile():
        stage("idle", firewall)
        stage("dead", cut)
        until(lambda: logged("The run continues if the link returns"))
        hosts.relay.restore(1)
        until(lambda: logged("answers again"))
        stage("lost", cut)

    with hosts:
        command = [str(script_of(tmp_path, JOB)), str(tmp_path)]
        hosts.job(command, {}, torchrun=False, limit=60, log=tmp_path / "out", meanwhile=meanwhile)
    assert "for rank 1. All machines answer" in (tmp_path / "log0").read_text()
    for rank in (0, 1):
        error, moved, far = json.loads((tmp_path / f"result{rank}").read_text())
        assert (moved, far) == (3 * 0.5 * 1.5, True)
        assert f"nothing has come from the machine of rank {1 - rank}" in error
        assert "longer timeout" not in error
