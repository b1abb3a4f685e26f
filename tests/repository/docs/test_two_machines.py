"""Two network namespaces are the two machines of the cluster guide, whose commands run there."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

import thinwire
from thinwire.cli.line import Machine, other_version, unreached
from thinwire.cli.line_report import check_options
from thinwire.errors import ConfigError

PAGE = Path(__file__).parents[3] / "docs" / "guides" / "run-on-a-cluster.md"
SECTION = PAGE.read_text(encoding="utf-8").partition("\n## Use DDP mode\n")[2].partition("\n## ")[0]
ADDRESSES = {"attic": "192.168.1.10", "cellar": "192.168.1.11"}
TUNNEL = {"attic": "fd77::1", "cellar": "fd77::2"}
"""Their addresses on a second cable, wg0, which has IPv6 only."""
LIMIT = 240.0
"""Seconds for a command: most of them load torch, which takes minutes on a busy machine."""


def commands(program: str) -> list[str]:
    """The page's commands that call a program: the first machine's, and the second's."""
    blocks = re.findall(r"^```sh\n(.*?)^```", SECTION, re.DOTALL | re.MULTILINE)
    found = [block.strip() for block in blocks if program in block]
    assert len(found) == 2
    return found


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


@dataclass
class Ended:
    code: int
    text: str
    """All that it printed, in one line."""


class Machines:
    """Two namespaces joined by a cable; as on Debian, the name of each means 127.0.1.1 there."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.started: list[subprocess.Popen[str]] = []
        self.spaces = {name: f"twtwo-{os.getpid()}-{name}" for name in ADDRESSES}
        (folder / "train.py").write_text(
            re.findall(r"^```python\n(.*?)^```", SECTION, re.DOTALL | re.MULTILINE)[0]
        )

    def join(self) -> None:
        first, second = self.spaces.values()
        for name, space in self.spaces.items():
            ip("netns", "add", space)
            ip("-n", space, "link", "set", "lo", "up")
            (self.folder / name).write_text(f"127.0.0.1 localhost\n127.0.1.1 {name}\n")
        for device in ("eth0", "wg0"):
            cable = ("type", "veth", "peer", "name", device, "netns", second)
            ip("link", "add", device, "netns", first, *cable)
        for name, space in self.spaces.items():
            ip("-n", space, "address", "add", f"{ADDRESSES[name]}/24", "dev", "eth0")
            ip("-n", space, "address", "add", f"{TUNNEL[name]}/64", "dev", "wg0", "nodad")
            for device in ("eth0", "wg0"):
                ip("-n", space, "link", "set", device, "up")

    def clear(self) -> None:
        """Ends what a failed test has left running."""
        for space in self.spaces.values():
            # torchrun's workers have sessions of their own.
            listed = subprocess.run(["ip", "netns", "pids", space], capture_output=True, text=True)  # noqa: PLW1510
            for pid in listed.stdout.split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
        for process in self.started:
            process.communicate()
        self.started.clear()

    def remove(self) -> None:
        self.clear()
        for space in self.spaces.values():
            subprocess.run(["ip", "netns", "del", space], check=False, capture_output=True)

    def start(self, name: str, command: str, **environment: str) -> subprocess.Popen[str]:
        hosts = self.folder / name
        at_home = f"hostname {name} && mount --bind {hosts} /etc/hosts && {command}"
        bin = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        ours = {k: v for k, v in os.environ.items() if not k.endswith("_SOCKET_IFNAME")}
        process = subprocess.Popen(
            ["ip", "netns", "exec", self.spaces[name], "unshare", "--uts", "--mount", "sh", "-c",
             at_home],
            cwd=self.folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            env={**ours, "PATH": bin, "OMP_NUM_THREADS": "1", **environment},
        )  # fmt: skip
        self.started.append(process)
        return process

    def both(self, program: str, **second: str) -> list[Ended]:
        """Runs the page's two commands, the second one with more environment."""
        first, other = commands(program)
        started = [self.start("attic", first), self.start("cellar", other, **second)]
        return [ended(process) for process in started]


def ended(process: subprocess.Popen[str]) -> Ended:
    text, _ = process.communicate(timeout=LIMIT)
    return Ended(process.returncode, " ".join(text.split()))


@pytest.fixture
def machines(joined) -> Iterator[Machines]:
    yield joined
    joined.clear()


@pytest.fixture(scope="module")
def joined(tmp_path_factory) -> Iterator[Machines]:
    if sys.platform != "linux" or os.geteuid() != 0 or not shutil.which("ip"):
        pytest.skip("network namespaces need root on Linux, and ip")
    made = Machines(tmp_path_factory.mktemp("machines"))
    try:
        try:
            made.join()
        except subprocess.CalledProcessError as error:
            pytest.skip(f"no network namespaces here: {error.stderr.decode().strip()}")
        yield made
    finally:
        made.remove()


@pytest.mark.exhaustive
@pytest.mark.network
def test_the_doctor_tests_the_line_and_shows_the_commands_of_the_page(machines) -> None:
    for result, command in zip(machines.both("thinwire doctor"), commands("torchrun"), strict=True):
        assert result.code == 0, result.text
        assert "ok: they reach each other, both ways" in result.text
        assert re.search(r"bit/s from machine 0 to 1, .* back; a round trip takes", result.text)
        assert "0.0% of packets from machine 0 to 1, 0.0% back" in result.text
        assert "on machine 1 the name attic does not resolve to 192.168.1.10" in result.text
        assert command in result.text
        assert "torch would use 127.0.1.1" in result.text
        assert 'isoloco(H="auto")' in result.text
        assert "thinwire run torchrun" in command


@pytest.mark.network
def test_the_two_commands_train_one_model(machines) -> None:
    results = machines.both("torchrun")
    for result in results:
        assert result.code == 0, result.text[-3000:]
        losses = [float(loss) for loss in re.findall(r"loss ([\d.]+)", result.text)]
        assert losses[-1] < losses[0]
    weights = {re.findall(r"weights (\S+)", result.text)[0] for result in results}
    assert len(weights) == 1


@pytest.mark.network
def test_an_interface_that_leads_nowhere_is_named_with_the_right_one(machines) -> None:
    for result in machines.both("thinwire doctor", GLOO_SOCKET_IFNAME="lo"):
        assert result.code == 1
        assert "GLOO_SOCKET_IFNAME=lo on cellar is 127.0.0.1" in result.text
        assert "set GLOO_SOCKET_IFNAME=eth0 there" in result.text


@pytest.mark.network
def test_over_ipv6_an_interface_for_nccl_that_leads_nowhere_is_named(machines) -> None:
    doctor = "thinwire doctor --master-addr fd77::1 --node-rank"
    started = [
        machines.start("attic", f"{doctor} 0", GLOO_SOCKET_IFNAME="wg0"),
        machines.start("cellar", f"{doctor} 1", NCCL_SOCKET_IFNAME="ib"),
    ]
    for result in map(ended, started):
        assert result.code == 1
        assert "NCCL_SOCKET_IFNAME=ib on cellar names no interface with an address" in result.text
        assert "fd77::1 is reached by wg0: set NCCL_SOCKET_IFNAME=wg0 there" in result.text


@pytest.mark.network
@pytest.mark.exhaustive
def test_the_doctors_commands_train_over_ipv6_alone(machines) -> None:
    doctor = "thinwire doctor --master-addr '[fd77::1]' --node-rank"
    started = [
        machines.start("attic", f"{doctor} 0", GLOO_SOCKET_IFNAME="wg0"),
        machines.start("cellar", f"{doctor} 1", NCCL_SOCKET_IFNAME="eth"),
    ]
    results = [ended(process) for process in started]
    assert [result.code for result in results] == [0, 0], results
    assert "NCCL_SOCKET_IFNAME=eth is set here, which leaves out wg0" in results[1].text
    shown = [re.findall(r"with: (GLOO.*? train\.py)", result.text)[0] for result in results]
    assert "NCCL_SOCKET_IFNAME=wg0 NCCL_SOCKET_FAMILY=AF_INET6 thinwire run torchrun" in shown[0]
    started = [machines.start(*each) for each in zip(TUNNEL, shown, strict=True)]
    first, second = map(ended, started)
    assert (first.code, second.code) == (0, 0), first.text + second.text
    assert " rounds: sent " in first.text
    assert re.findall(r"weights \S+", first.text) == re.findall(r"weights \S+", second.text) != []


@pytest.mark.network
@pytest.mark.exhaustive
def test_under_torchrun_the_doctor_needs_no_variable(machines) -> None:
    doctor = "-m thinwire.cli doctor"
    started = [
        machines.start(name, command[command.index("torchrun") :].replace("train.py", doctor))
        for name, command in zip(ADDRESSES, commands("torchrun"), strict=True)
    ]
    results = [ended(process) for process in started]
    assert [result.code for result in results] == [0, 0], results
    assert "between sites ok" in results[0].text


ELASTIC = """
import sys, torch, thinwire as tw
from thinwire.elastic import Lighthouse, Quorum

name = sys.argv[1]
lighthouse = Lighthouse(min_replicas=2, bind="[fd77::1]:29510") if name == "attic" else None
assert lighthouse is None or lighthouse.address == "http://[fd77::1]:29510"
model = torch.nn.Linear(4, 1)
group = Quorum("http://[fd77::1]:29510", N=2, name=name, deadline=10)
optimizer = tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), group=group, H=1)
model(torch.randn(4)).backward()
optimizer.step()
print("rounds:", optimizer.round)
optimizer.leave()
"""


@pytest.mark.network
@pytest.mark.exhaustive
def test_an_elastic_group_starts_over_ipv6_without_names_or_variables(machines) -> None:
    pytest.importorskip("torchft")
    (machines.folder / "elastic.py").write_text(ELASTIC)
    for process in [machines.start(name, f"python elastic.py {name}") for name in TUNNEL]:
        result = ended(process)
        assert (result.code, "rounds: 1" in result.text) == (0, True), result.text[-3000:]


@pytest.mark.network
def test_a_machine_that_can_only_call_is_told_from_one_that_can_be_called(machines) -> None:
    space = machines.spaces["cellar"]
    ip("-n", space, "link", "add", "home0", "type", "veth", "peer", "name", "home1")
    ip("-n", space, "address", "add", "192.168.7.2/24", "dev", "home0")
    ip("-n", space, "link", "set", "home0", "up")
    for result in machines.both("thinwire doctor", GLOO_SOCKET_IFNAME="home0"):
        assert result.code == 1
        assert "attic cannot connect to cellar at 192.168.7.2" in result.text
        assert "though cellar can connect to attic" in result.text


@pytest.mark.network
def test_a_name_that_means_loopback_on_the_first_machine_is_pointed_out(machines) -> None:
    process = machines.start("attic", "thinwire doctor --node-rank 0 --master-addr attic")
    assert process.stdout is not None
    process.stdout.readline()
    assert "the name attic means 127.0.1.1, which is loopback" in process.stdout.readline()


@pytest.mark.network
def test_two_versions_are_told_apart(machines) -> None:
    other = machines.folder / "other" / "thinwire"
    shutil.copytree(Path(thinwire.__file__).parent, other, dirs_exist_ok=True)
    with (other / "version.py").open("a") as file:
        file.write('COMPATIBILITY, __version__ = 1, "0.0.1"\n')
    for result in machines.both("thinwire doctor", PYTHONPATH=str(other.parent)):
        assert result.code == 1
        assert f"attic has thinwire {thinwire.__version__}, and cellar has 0.0.1" in result.text


@pytest.mark.network
def test_whoever_comes_first_says_what_to_run_on_the_other(machines) -> None:
    first, second = commands("thinwire doctor")
    for name, own, other in (("attic", first, second), ("cellar", second, first)):
        process = machines.start(name, own)
        assert process.stdout is not None
        assert other in process.stdout.readline()
        machines.clear()


@pytest.mark.network
@pytest.mark.parametrize(
    ("name", "options", "words"),
    [
        ("cellar", "1 --master-addr 192.168.1.99", ["no route to host", "Compare the address"]),
        ("cellar", "1 --master-addr 10.1.2.3", ["cellar has no route to 10.1.2.3"]),
        ("cellar", "1 --master-addr attic", ["cannot resolve the name 'attic'"]),
        (
            "cellar",
            "0 --master-addr 192.168.1.10",
            ["not an address of cellar", "--node-rank 1 here"],
        ),
        ("attic", "2 --master-addr 192.168.1.10", ["--node-rank 2 is not one of 2 machines"]),
    ],
)
def test_a_wrong_command_ends_in_one_line(machines, name, options, words) -> None:
    result = ended(machines.start(name, f"thinwire doctor --node-rank {options}"))
    assert result.code == 2
    assert result.text.startswith("thinwire: ")
    assert [word for word in words if word not in result.text] == []


def machine(name: str, thinwire: str = "1.0", compatibility: int = 2) -> Machine:
    address = f"10.0.0.{ord(name)}"
    return Machine(name, address, "eth0", "127.0.1.1", 1, "key", thinwire, compatibility, None)


def test_nothing_is_wrong_where_all_reach_each_other() -> None:
    pair = [machine("a"), machine("b")]
    assert unreached(pair, [[None, None], [None, None]]) is None
    assert other_version(pair) is None


def test_a_firewall_on_both_is_no_one_way_street() -> None:
    pair = [machine("a"), machine("b")]
    found = unreached(pair, [[None, "no answer"], ["no answer", None]])
    assert found is not None
    assert found.startswith("a cannot connect to b at 10.0.0.98 (no answer). ")
    assert "sudo ufw allow from 10.0.0.97" in found


def test_versions_are_a_problem_only_if_they_cannot_train_together() -> None:
    assert other_version([machine("a"), machine("b", "1.0.dev20270103+gac762224")]) is None
    found = other_version([machine("a"), machine("b", "1.1")])
    assert found is not None
    assert "a has thinwire 1.0, and b has 1.1" in found


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ((None, 1, False), "--node-rank 1 alone"),
        (("10.0.0.1", None, False), "--master-addr 10.0.0.1 alone"),
        (("10.0.0.1", 0, True), "torchrun already says"),
    ],
)
def test_half_of_the_options_are_refused(given, words) -> None:
    with pytest.raises(ConfigError, match=words):
        check_options(*given)
