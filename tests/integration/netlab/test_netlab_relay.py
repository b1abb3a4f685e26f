"""A relay delays, limits and loses packets without harm to a stream, and breaks lines on demand.

Times have lower bounds only: a busy machine makes everything later.
"""

from __future__ import annotations

import contextlib
import os
import random
import socket
import threading
import time
from pathlib import Path

import pytest

from bench.netlab.lab import Lab
from tests.integration.netlab.netlab_hosts import NOTHING, lab, left_behind, needs_relay, script_of
from thinwire.errors import ConfigError, ThinwireError

pytestmark = pytest.mark.network


@contextlib.contextmanager
def connection(hosts, source: int = 0, target: int = 1):
    with hosts.socket(target) as listener, hosts.socket(source) as near:
        listener.bind((hosts.address(target), 0))
        listener.listen()
        near.settimeout(60)
        near.connect(listener.getsockname())
        with listener.accept()[0] as far:
            far.settimeout(60)
            yield near, far


def carried(near: socket.socket, far: socket.socket, content: bytes) -> bytes:
    sender = threading.Thread(target=near.sendall, args=(content,))
    sender.start()
    with far.makefile("rb") as stream:
        came = stream.read(len(content))
    sender.join()
    return came


def arrivals(hosts, sizes: list[int], sources: tuple[int, ...] = (0,)) -> list[int]:
    """Sends IP packets of these sizes to host 1, and returns the numbers of those that arrive."""
    before = hosts.relay.packets()
    with contextlib.ExitStack() as stack:
        far = stack.enter_context(hosts.socket(1, socket.SOCK_DGRAM))
        far.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
        far.bind((hosts.address(1), 0))
        far.settimeout(60)
        near = [stack.enter_context(hosts.socket(host, socket.SOCK_DGRAM)) for host in sources]
        for number, size in enumerate(sizes):
            content = f"{number}".encode().ljust(size - 28)
            near[number % len(near)].sendto(content, far.getsockname())
        after = once(hosts, lambda packets: sum(packets) == sum(before) + len(sizes))
        return [int(far.recv(2000)) for _ in range(after.delivered - before.delivered)]


def once(hosts, holds):
    deadline = time.monotonic() + 60
    while not holds(packets := hosts.relay.packets()):
        assert time.monotonic() < deadline, packets
        time.sleep(0.005)
    return packets


@pytest.mark.exhaustive
@needs_relay
def test_a_stream_arrives_whole_and_no_sooner_than_rate_and_trip_allow() -> None:
    content = random.Random(0).randbytes(1_000_000)
    with Lab(3, 2e7, trip=0.04, loss=0.005) as hosts:
        began = time.monotonic()
        with connection(hosts, 2, 0) as (near, far):
            assert time.monotonic() - began > 0.04
            assert carried(near, far, content) == content
        assert time.monotonic() - began > 0.06 + 8 * len(content) / 2e7
        assert hosts.relay.packets().lost > 0


@pytest.mark.exhaustive
@needs_relay
def test_loss_counts_for_each_1500_bytes_of_a_stream() -> None:
    content = bytes(20_000_000)
    with Lab(2, None, loss=0.01, congestion="reno") as hosts, connection(hosts) as (near, far):
        assert carried(near, far, content) == content
        packets = hosts.relay.packets()
    assert packets.delivered > len(content) / 1500
    assert 0.006 < packets.lost / sum(packets) < 0.014


@pytest.mark.exhaustive
@needs_relay
def test_the_seed_decides_which_packets_are_lost() -> None:
    found = []
    for seed in (1, 1, 2):
        with Lab(2, None, loss=0.3, seed=seed) as hosts:
            found.append(arrivals(hosts, [100] * 100))
    assert found[0] == found[1] != found[2]
    assert 50 < len(found[0]) < 90


@pytest.mark.exhaustive
@needs_relay
def test_a_queue_holds_100_ms_and_drops_the_rest() -> None:
    # A packet takes 60 s on a link, so the clock of a busy machine does not matter.
    with Lab(2, 200, trip=0.0) as hosts, hosts.socket(0, socket.SOCK_DGRAM) as near:
        for _ in range(5):
            near.sendto(bytes(1472), (hosts.address(1), 9))
        assert once(hosts, lambda packets: packets.overflowed >= 4) == (0, 0, 4, 0)
    # At 1 Mbit/s, 100 ms are nine packets. Two senders also share the receiver's link.
    with Lab(3, 1e6, trip=0.0) as hosts:
        assert arrivals(hosts, [1500] * 9) == list(range(9))
        began = time.monotonic()
        came = arrivals(hosts, [1500] * 18, sources=(0, 2))
        assert time.monotonic() - began > len(came) * 8 * 1500 / 1e6


@pytest.mark.exhaustive
@needs_relay
def test_faults_drop_packets_until_they_are_lifted() -> None:
    with Lab(3, None, trip=0.0) as hosts:
        hosts.relay.cut(0)
        assert arrivals(hosts, [100, 100], sources=(0, 2)) == [1]
        hosts.relay.restore(0)
        hosts.relay.cut(1)
        assert arrivals(hosts, [100, 100], sources=(0, 2)) == []
        hosts.relay.restore(1)
        hosts.relay.drop_above(1420)
        assert arrivals(hosts, [1420, 1421, 100]) == [0, 2]
        hosts.relay.drop_above(None)
        assert arrivals(hosts, [1500]) == [0]
        with pytest.raises(ConfigError, match="no host 3; choose 0 to 2"):
            hosts.relay.cut(3)


@pytest.mark.exhaustive
@needs_relay
def test_a_firewall_forgets_an_idle_connection_for_good() -> None:
    with Lab(2, None, trip=0.0) as hosts, connection(hosts) as (near, far):
        hosts.relay.forget_idle(600)
        assert carried(near, far, b"a") == b"a"
        time.sleep(0.3)
        hosts.relay.forget_idle(0.05)
        near.sendall(b"b")
        once(hosts, lambda packets: packets.blocked)
        hosts.relay.forget_idle(None)
        once(hosts, lambda packets: packets.blocked > 1)  # TCP has sent it again.
        far.setblocking(False)
        with pytest.raises(BlockingIOError):
            far.recv(1)
        with connection(hosts) as anew:
            assert carried(*anew, b"c") == b"c"


@pytest.mark.exhaustive
@needs_relay
def test_hosts_have_the_chosen_congestion_control_and_buffers(tmp_path: Path) -> None:
    known = Path("/proc/sys/net/ipv4/tcp_available_congestion_control").read_text().split()
    script = script_of(
        tmp_path, "for x in 'rw': print(open(f'/proc/sys/net/ipv4/tcp_{x}mem').read().split()[2])"
    )
    with Lab(2, None, trip=0.0, congestion=known[-1], rmem=100_000, wmem=200_000) as hosts:
        with connection(hosts) as ends:
            for end in ends:
                name = end.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16)
                assert name.rstrip(b"\0").decode() == known[-1]
        hosts.job([str(script)], {}, torchrun=False, log=tmp_path / "log")
    assert sorted((tmp_path / "log").read_text().split()) == ["100000"] * 2 + ["200000"] * 2
    with pytest.raises(ConfigError, match=r"'fast' was refused .* this kernel has .*reno"):
        Lab(1, None, congestion="fast").__enter__()
    assert left_behind(os.getpid(), script) == NOTHING


@pytest.mark.exhaustive
@needs_relay
def test_a_relay_that_dies_during_a_job_is_named(tmp_path: Path) -> None:
    script = script_of(tmp_path, "")
    with Lab(2, None, trip=0.0) as hosts, pytest.raises(ThinwireError, match="relay has ended"):
        hosts.job([str(script)], {}, torchrun=False, meanwhile=hosts.relay.process.kill)
    assert left_behind(os.getpid(), script) == NOTHING


PING = """
import os, socket, time
if os.environ["RANK"] == "1":
    began = time.monotonic()
    try:
        socket.create_connection((os.environ["MASTER_ADDR"], 9))
    except ConnectionRefusedError:
        print(time.monotonic() - began)
"""


@pytest.mark.exhaustive
@needs_relay
def test_the_command_delays_every_packet_each_way(tmp_path: Path) -> None:
    script = script_of(tmp_path, PING)
    line = ("--delay", "100ms", "--loss", "0.1%")
    with lab("run", "--hosts", 2, *line, "--plain", "--", script) as process:
        said, err = process.communicate(timeout=60)
    assert process.returncode == 0, err
    assert float(said.splitlines()[0]) > 0.2
    assert left_behind(process.pid, script) == NOTHING


@pytest.mark.parametrize(
    ("given", "said"),
    [({"trip": -1.0}, "write trip=0.15"), ({"loss": 1.0}, "write 0.001 for 0.1 %")],
)
def test_an_impossible_line_is_refused(given, said) -> None:
    with pytest.raises(ConfigError, match=said):
        Lab(2, None, **given)
