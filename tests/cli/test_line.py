"""The doctor on lines that drop full packets, lose some, or die; and what it concludes."""

from __future__ import annotations

import contextlib
import importlib
import json
import re
import socket
import subprocess
import sys
import threading
from dataclasses import asdict, replace

import pytest

from tests.integration.netlab.netlab_hosts import needs_relay
from thinwire.algorithm.exchange import consensus
from thinwire.cli import line, meeting, probes
from thinwire.cli.line import Machine, too_large
from thinwire.cli.line_report import command, loss, notes
from thinwire.errors import ThinwireError, TransportError

FINDINGS = """
import json, sys
from thinwire.algorithm.exchange import consensus
from thinwire.cli import line, meeting

number, address, meeting.DEAD_LINK_SECONDS = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
with meeting.Meeting(number, 2, address, 29500) as met:
    print("met", flush=True)
    print(json.dumps(line.examined_lines(met.gather, number, address)))
"""
"""The doctor without its report, which would load torch."""


@pytest.fixture
def Lab(monkeypatch):
    for library in ("GLOO", "NCCL"):
        monkeypatch.delenv(f"{library}_SOCKET_IFNAME", raising=False)
    return importlib.import_module("bench.netlab.lab").Lab


@contextlib.contextmanager
def doctors(hosts, dead: int = meeting.DEAD_LINK_SECONDS):
    with contextlib.ExitStack() as stack:
        started = []
        for number, name in enumerate(hosts.names):
            program = [sys.executable, "-c", FINDINGS, f"{number}", hosts.address(0), f"{dead}"]
            process = subprocess.Popen(
                ["ip", "netns", "exec", name, *program],
                stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
            )  # fmt: skip
            started.append(stack.enter_context(process))
            stack.callback(process.kill)
        yield started


def findings(hosts) -> dict:
    with doctors(hosts) as started:
        ends = [process.communicate(timeout=200) for process in started]
    assert ends[0][0] == ends[1][0] != "met\n", ends
    return json.loads(ends[0][0].removeprefix("met\n"))


@pytest.mark.exhaustive
@needs_relay
@pytest.mark.network
def test_a_wrong_mtu_is_found_amid_loss_and_the_commands_fix_it(Lab) -> None:
    with Lab(2, 1e8, trip=0.02, loss=0.02, congestion="cubic") as hosts:
        hosts.relay.drop_above(1377)
        problem = findings(hosts)["problem"]
        assert "the MTU is wrong: packets of up to 1377 bytes pass" in problem
        fixes = re.findall(r"`sudo (.*?)`", problem)
        for name, fix in zip(hosts.names, fixes, strict=True):
            subprocess.run(["ip", "netns", "exec", name, *fix.split()], check=True)
        found = findings(hosts)
    assert found["ok"], found["problem"]
    (measured,) = found["lines"]
    assert measured["round_trip_ms"] >= 20
    assert min(measured["counted"]) >= probes.FEWEST_DATAGRAMS
    assert 0.005 < sum(measured["loss"]) / 2 < 0.05


@pytest.mark.exhaustive
@needs_relay
@pytest.mark.network
def test_a_line_that_dies_is_named_on_both_ends_and_no_program_is_blamed(Lab) -> None:
    with Lab(2, 1e8, trip=0.05) as hosts, doctors(hosts, dead=2) as started:
        assert [process.stdout.readline() for process in started] == ["met\n"] * 2
        hosts.relay.cut(1)
        for process in started:
            last = process.communicate(timeout=200)[1].splitlines()[-1]
            assert "answered at first, but no longer does" in last
            assert "program" not in last


@needs_relay
@pytest.mark.network
@pytest.mark.exhaustive
def test_under_a_launcher_the_findings_cross_a_line_that_drops_full_packets(Lab, tmp_path) -> None:
    with Lab(2, None, trip=0.0) as hosts:
        hosts.relay.drop_above(600)
        with pytest.raises(ThinwireError):
            hosts.job(["-m", "thinwire.cli", "doctor"], {}, True, 200, tmp_path / "log")
    assert "packets of up to 600 bytes pass" in (tmp_path / "log").read_text()


def test_a_silent_stranger_on_the_port_is_one_of_two_named_causes(monkeypatch) -> None:
    monkeypatch.setattr(meeting, "CONNECT", 0.1)
    with (
        socket.create_server(("127.0.0.1", 0)) as stranger,
        pytest.raises(TransportError, match=r"link drops packets .* another program has that port"),
    ):
        meeting.Meeting(1, 2, *stranger.getsockname()).__enter__()


def test_machine_0_names_the_causes_long_before_it_gives_up(monkeypatch, capsys) -> None:
    monkeypatch.setattr(meeting, "HINT", 0.0)
    monkeypatch.setattr(meeting, "PATIENCE", 0.1)
    with pytest.raises(TransportError, match="machine 1 did not connect"):
        meeting.Meeting(0, 2, "127.0.0.1", 0).__enter__()
    assert capsys.readouterr().err.count("its packets do not arrive") == 1


def test_without_udp_the_loss_is_what_tcp_sent_again(monkeypatch) -> None:
    monkeypatch.setattr(probes, "SECONDS", 0.05)
    monkeypatch.setattr(probes.Listener, "_arrived", lambda _: 0)
    with probes.Listener("127.0.0.1") as listener:
        found = probes.measured(listener.target)
    listener.join()
    assert found.counted == 0
    assert (found.loss is not None) == (sys.platform == "linux")
    shown = loss({"machine": 1, "loss": [0.013, 0.0], "counted": [0, 0]})
    assert shown.startswith("at most 1.3% of packets")


def machine(name: str, address: str, **more: str) -> Machine:
    return Machine(name, address, "wg0", "127.0.1.1", 1, "key", "1.0", "a", None, **more)


def test_a_connection_that_is_cut_under_load_is_a_finding_and_no_crash() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:

        def hang_up() -> None:
            server.accept()[0].close()

        closing = threading.Thread(target=hang_up)
        closing.start()
        there = replace(machine("b", "127.0.0.1"), port=server.getsockname()[1])
        _, problem = line._measured(lambda _, own: [own, None], 0, [machine("a", "::1"), there])
        closing.join()
    assert problem is not None
    assert problem.startswith("a connected to b at 127.0.0.1, but then the connection stopped")


def test_the_narrower_direction_gives_the_mtu_of_both_ends() -> None:
    pair = [machine("a", "10.0.0.1"), machine("b", "10.0.0.2")]
    assert too_large(pair, [[None, None], [None, None]]) is None
    found = too_large(pair, [[None, [1420, 1500]], [[1400, 1500], None]]) or ""
    assert "up to 1400 bytes pass from b to a" in found
    assert found.count("`sudo ip link set dev wg0 mtu 1400`") == 2


def test_no_mtu_is_advised_that_would_turn_ipv6_off() -> None:
    pair = [machine("a", "fd77::1"), machine("b", "fd77::2")]
    found = too_large(pair, [[None, [1200, 1500]], [None, None]]) or ""
    assert "IPv6 needs an MTU of 1280" in found
    assert "ip link" not in found


def test_an_interface_is_not_named_for_gloo_if_it_would_take_another_address() -> None:
    own = asdict(machine("a", "fd77::1", shadowed_by="192.168.1.10"))
    assert "GLOO" not in command({"machines": [own, own]}, 0, "fd77::1", 29500)
    assert "make a resolve to fd77::1 in /etc/hosts" in " ".join(notes(own))


@pytest.mark.parametrize(
    ("version", "compatibility", "reason"),
    [
        ("0.3.0", 2, None),
        ("0.3.0.dev20270103+gac762224", 2, None),
        ("0.3.0.dev20270103+gac762224", 3, "frames or arithmetic differ"),
        ("0.3.1", 2, "another release"),
        ("0.4.0.dev20270201+g0e2aaad1", 2, "another release"),
    ],
)
def test_the_doctor_refuses_the_versions_that_a_run_refuses(
    version: str, compatibility: int, reason: str | None
) -> None:
    first = Machine("a", "10.0.0.1", "eth0", "10.0.0.1", 1, "key", "0.3.0", 2, None)
    other = replace(first, name="b", thinwire=version, compatibility=compatibility)
    hellos = [
        {"release": each.thinwire, "thinwire": f"compatibility {each.compatibility}"}
        for each in (first, other)
    ]
    found = line.other_version([first, first, other])
    assert (found is None) == (consensus.other_version(*hellos) is None) == (reason is None)
    if found is not None:
        assert found.startswith(f"a has thinwire 0.3.0, and b has {version}, ")
        assert f"{reason}: install the same version" in found
