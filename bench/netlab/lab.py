"""A lab of N hosts on one Linux machine: network namespaces, with links shaped both ways.

    python -m bench.netlab.lab run --hosts 4 --rate 100mbit -- train.py --its --arguments
    python -m bench.netlab.lab run --hosts 2 --rate 1gbit --delay 75ms --loss 0.1% -- train.py
    python -m bench.netlab.lab sweep      # removes what a lab that was killed has left

Each host is a namespace with one interface, `eth0`. What joins them has a namespace of its own, so
that nothing is made outside them and removing them removes it all. Without delay and loss that is a
bridge, and both ends of each link have a token bucket (`tc tbf`). With either it is a relay
(relay.c), so the kernel needs no netem; tests can then also break the line, through `Lab.relay`.
Needs root, and for the relay a C compiler.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import itertools
import json
import math
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Any

from bench.netlab import jobs
from bench.netlab.relay import Relay
from thinwire.base import units
from thinwire.cli.signals import run_program, signals_deferred
from thinwire.errors import ConfigError, ThinwireError

PREFIX = "twlab"
NET = "10.77.0"
MOST_HOSTS = 250
PORT = 29511
RENO = "net.ipv4.tcp_congestion_control=reno"
"""The one congestion control that every kernel has and lets a namespace choose. BBR, which some
machines are set to, sends next to nothing for 0.2 s every 10 s, to see how long the way is."""
ABOUT = "Reno, buckets of 0.5 ms up to 200 Mbit/s and of 4 ms above"
"""What every host of a lab has; results that say another were measured in an earlier one."""
TOOLS = {"ip": "iproute2", "tc": "iproute2", "sysctl": "procps", "cc": "gcc"}
"""What a lab calls, and the package that has it. Only the relay needs `cc`."""
CLONE_NEWNET = 0x40000000

_lab_numbers = itertools.count()


@dataclass(frozen=True)
class Traffic:
    """What went over the interfaces while a job ran, and what it says it framed.

    Args:
        sent: bytes that left each host, with headers. On a relay the interface counts one IP and
            TCP header for up to 64 KiB, and no Ethernet.
        received: bytes that came to each host.
        framed: bytes of frames that each rank says it sent; None where it says nothing.
    """

    sent: list[int]
    received: list[int]
    framed: list[int | None]

    def lines(self) -> Iterator[str]:
        """Yields the reconciliation, one line a host."""
        for host, (out, came, framed) in enumerate(
            zip(self.sent, self.received, self.framed, strict=True)
        ):
            line = f"host {host}: {out:,} bytes sent, {came:,} received on eth0"
            if framed is not None:
                line += f"; {framed:,} framed"
                if framed:
                    line += f", the rest {100 * (out / framed - 1):.2f} % (Ethernet, TCP/IP, Gloo)"
            yield line


@dataclass
class Lab:
    """N hosts, up while a `with` statement runs.

    Args:
        hosts: how many.
        rate: bits per second of each link, each way; None for unshaped.
        burst: seconds of it that pass at once after a pause. None for 0.5 ms, and for 4 ms above
            200 Mbit/s: timers that fire late would leave a fast line idle. A relay has no burst.
        trip: seconds of a round trip between two hosts. Any value, also 0, joins them by a relay.
        loss: the share of packets of up to 1500 bytes that the relay drops at random, each way.
        seed: decides which of each host's packets are lost.
        congestion: TCP's congestion control between hosts: "reno", "cubic" or "bbr".
        rmem: the most bytes of a socket's receive buffer (tcp_rmem); None for this machine's.
        wmem: the same for its send buffer (tcp_wmem). Linux has 4 MiB, and a stream carries at
            most that in a round trip.

    Raises:
        ConfigError: this is no root's process, a tool is not installed, there are more hosts
            than addresses, or the trip or the loss is impossible.
    """

    hosts: int
    rate: float | None
    burst: float | None = None
    _: KW_ONLY
    trip: float | None = None
    loss: float = 0.0
    seed: int = 0
    congestion: str = "reno"
    rmem: int | None = None
    wmem: int | None = None

    def __post_init__(self) -> None:
        if not 1 <= self.hosts <= MOST_HOSTS:
            raise ConfigError(
                f"{self.hosts} hosts do not fit the {MOST_HOSTS} addresses of {NET}.0/24; "
                "write --hosts 4"
            )
        if not 0 <= (self.trip or 0) < math.inf:
            raise ConfigError(f"trip={self.trip} is no time in seconds; write trip=0.15")
        if not 0 <= self.loss < 1:
            raise ConfigError(f"a loss of {self.loss:g} is no share below 1; write 0.001 for 0.1 %")
        self._relayed = self.trip is not None or self.loss > 0
        self._relay: Relay | None = None
        if sys.platform != "linux" or os.geteuid() != 0:
            raise ConfigError(
                "network namespaces need root on Linux: run it with sudo; without root, "
                "`thinwire demo --link 100mbit,20ms` holds traffic to a line, too"
            )
        for tool in TOOLS:
            if shutil.which(tool) is None and (tool != "cc" or self._relayed):
                raise _missing(tool)
        prefix = f"{PREFIX}-{os.getpid()}-{next(_lab_numbers)}"
        self.names = [f"{prefix}-{i}" for i in range(self.hosts)]
        self.switch = f"{prefix}-switch"

    def __enter__(self) -> Lab:
        sweep()
        try:
            self._raise()
        except BaseException as error:
            self._leave(error)
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._leave(error)

    def close(self) -> None:
        """Removes every namespace with all that runs in it, whatever comes between.

        Raises:
            ThinwireError: one could not be removed, the first of those; the others are.
        """
        failed: list[ThinwireError] = []
        with signals_deferred():
            if self._relay is not None:
                self._relay.close()
                self._relay = None
            for name in (*self.names, self.switch):
                try:
                    remove(name)
                except ThinwireError as error:
                    failed.append(error)
        if failed:
            raise failed[0]

    @property
    def relay(self) -> Relay:
        """The relay, which cuts lines, drops large packets and forgets idle connections.

        Raises:
            ConfigError: the lab is not up, or its hosts are on a bridge.
        """
        if self._relay is None:
            raise ConfigError("this lab has no relay running; write `with Lab(2, None, trip=0.0)`")
        return self._relay

    def address(self, host: int) -> str:
        """Returns the IP address of a host."""
        return f"{NET}.{host + 1}"

    def enter(self, host: int) -> None:
        """Moves the calling thread to a host, and with it the threads that it starts later."""
        with Path("/run/netns", self.names[host]).open() as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), f"cannot enter {self.names[host]}")

    def socket(self, host: int, kind: int = socket.SOCK_STREAM) -> socket.socket:
        """Returns a new socket of a host, for use in this process."""

        def make() -> socket.socket:
            self.enter(host)
            return socket.socket(socket.AF_INET, kind)

        # A socket stays in the namespace in which it was made.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(make).result()

    def job(
        self,
        command: Sequence[str],
        environment: dict[str, str],
        torchrun: bool = True,
        limit: float | None = None,
        log: Path | None = None,
        each: int = 1,
        meanwhile: Callable[[], object] = lambda: None,
    ) -> Traffic:
        """Runs a job on all hosts, and returns what went over the wire.

        Args:
            command: a Python script and its arguments.
            environment: more of it, for all.
            torchrun: whether torchrun starts it; else it is given the same variables by us, which
                saves a process a host.
            limit: seconds after which it is given up.
            log: where what the processes say is appended; by default it is shown.
            each: processes of each host. What they tell each other does not pass eth0.
            meanwhile: is called once all processes are started, for example to break the line.
                `limit` counts from its return.

        Raises:
            JobFailed: a process failed, or they took too long; the others are ended.
        """
        with tempfile.TemporaryDirectory(prefix="netlab-") as folder:
            before = [self.counters(name) for name in self.names]
            try:
                with jobs.together() as running:
                    for host in range(self.hosts):
                        given = {**environment, "NETLAB_REPORT": folder}
                        for started in self._start(host, each, command, given, torchrun, log):
                            running.append(started)
                    meanwhile()
                    jobs.wait(running, limit)
            finally:
                # torchrun's workers have sessions of their own.
                with signals_deferred():
                    for name in self.names:
                        clear(name)
                if self._relay is not None:
                    self._relay.packets()  # If the relay has died, that is why the job failed.
            after = [self.counters(name) for name in self.names]
            framed = [
                _framed([Path(folder) / f"{host * each + local}.json" for local in range(each)])
                for host in range(self.hosts)
            ]
        pairs = list(zip(before, after, strict=True))
        return Traffic([b[1] - a[1] for a, b in pairs], [b[0] - a[0] for a, b in pairs], framed)

    def counters(self, name: str) -> tuple[int, int]:
        """Returns the bytes that eth0 of a host has received and sent."""
        return _counters(_ip("netns", "exec", name, "cat", "/proc/net/dev"), "eth0")

    def _raise(self) -> None:
        for name in (self.switch, *self.names):
            _ip("netns", "add", name)
        if self._relayed:
            self._join_by_relay()
        else:
            self._join_by_bridge()
        for host, name in enumerate(self.names):
            _ip("-n", name, "addr", "add", f"{self.address(host)}/24", "dev", "eth0")
            _ip("-n", name, "link", "set", "eth0", "up")
            _ip("-n", name, "link", "set", "lo", "up")
            self._set_tcp(name)

    def _join_by_bridge(self) -> None:
        _ip("-n", self.switch, "link", "add", "switch", "type", "bridge")
        _ip("-n", self.switch, "link", "set", "switch", "up")
        for host, name in enumerate(self.names):
            port = f"port{host}"
            _ip(
                "link", "add", "eth0", "netns", name, "type", "veth",
                "peer", "name", port, "netns", self.switch,
            )  # fmt: skip
            _ip("-n", self.switch, "link", "set", port, "master", "switch", "up")
        if self.rate is not None:
            self.set_rate(self.rate)

    def set_rate(self, rate: float, queue_seconds: float = 0.1) -> None:
        """Gives all links of a lab without delay or loss this rate, also while a job runs."""
        burst = self.burst or (0.0005 if rate <= 2e8 else 0.004)
        burst = max(6_000, int(rate / 8 * burst))
        bucket = ["rate", f"{rate:.0f}bit", "burst", f"{burst}b", "latency", f"{queue_seconds:g}s"]
        for host, name in enumerate(self.names):
            for where, device in ((name, "eth0"), (self.switch, f"port{host}")):
                _tc("-n", where, "qdisc", "replace", "dev", device, "root", "tbf", *bucket)

    def _join_by_relay(self) -> None:
        trip = self.trip or 0.0
        self._relay = Relay(self.switch, self.hosts, self.rate, trip, self.loss, self.seed)
        for host, name in enumerate(self.names):
            # The long queue holds what a host sends while the relay waits for a core.
            moved = ["netns", name, "name", "eth0", "txqueuelen", "10000"]
            _ip("-n", self.switch, "link", "set", f"port{host}", *moved)

    def _set_tcp(self, name: str) -> None:
        settings = [RENO]
        if self.rmem is not None:
            settings.append(f"net.ipv4.tcp_rmem=4096 {min(131072, self.rmem)} {self.rmem}")
        if self.wmem is not None:
            settings.append(f"net.ipv4.tcp_wmem=4096 {min(16384, self.wmem)} {self.wmem}")
        _ip("netns", "exec", name, "sysctl", "-qw", *settings)
        # A route takes any control that the kernel has; a namespace's default only some.
        route = [f"{NET}.0/24", "dev", "eth0", "congctl", self.congestion]
        try:
            _ip("-n", name, "route", "replace", *route)
        except ThinwireError as error:
            have = Path("/proc/sys/net/ipv4/tcp_available_congestion_control").read_text().split()
            raise ConfigError(
                f"the congestion control {self.congestion!r} was refused ({error}); this kernel "
                f"has {', '.join(have)}"
            ) from None

    def _start(
        self, host: int, each: int, command: Sequence[str], environment: dict[str, str],
        torchrun: bool, log: Path | None,
    ) -> Iterator[subprocess.Popen[bytes]]:  # fmt: skip
        given = {**environment, "GLOO_SOCKET_IFNAME": "eth0"}
        inside = ["ip", "netns", "exec", self.names[host], sys.executable]
        if torchrun:
            launch = [
                "-m", "torch.distributed.run", "--nnodes", f"{self.hosts}",
                "--nproc-per-node", f"{each}", "--node-rank", f"{host}",
                "--master-addr", f"{NET}.1", "--master-port", f"{PORT}",
            ]  # fmt: skip
            yield jobs.start([*inside, *launch, *command], given, log)
            return
        for local in range(each):
            rank, N = host * each + local, self.hosts * each
            told = jobs.variables(rank, N, f"{NET}.1", PORT, local)
            yield jobs.start([*inside, *command], {**given, **told}, log)

    def _leave(self, error: BaseException | None) -> None:
        try:
            self.close()
        except ThinwireError as left:
            if not isinstance(error, Exception):
                raise
            # What broke first is raised, and this said beside it.
            print(f"netlab: not removed: {left}", file=sys.stderr)


def report(**said: Any) -> None:
    """Tells the lab what this rank says of itself; `framed` is reconciled with the interface."""
    folder = os.environ.get("NETLAB_REPORT")
    if folder is not None:
        Path(folder, f"{os.environ['RANK']}.json").write_text(json.dumps(said))


def own_counters(interface: str = "eth0") -> tuple[int, int]:
    """Returns the bytes that an interface of this host has received and sent; 0 without it."""
    return _counters(Path("/proc/net/dev").read_text(), interface)


def names() -> list[str]:
    """Returns the namespaces of all labs on this machine."""
    listed = _ip("netns", "list").splitlines()
    return [entry.split()[0] for entry in listed if entry.startswith(f"{PREFIX}-")]


def sweep() -> list[str]:
    """Removes the namespaces of labs whose process is gone, and returns their names."""
    gone = [name for name in names() if not Path("/proc", name.split("-")[1]).exists()]
    for name in gone:
        remove(name)
    return gone


def remove(name: str) -> None:
    """Ends what runs in a namespace of ours and removes it, if it is there."""
    if name not in names():
        return
    clear(name)
    _ip("netns", "del", name)


def clear(name: str) -> None:
    """Kills what runs in a namespace, and waits until it is gone."""
    until = time.monotonic() + jobs.GRACE
    while (pids := _ip("netns", "pids", name).split()) and time.monotonic() < until:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        time.sleep(0.01)


def _counters(table: str, interface: str) -> tuple[int, int]:
    numbers = re.search(rf"\b{interface}:\s*(.*)", table)
    if numbers is None:
        return 0, 0
    columns = numbers[1].split()
    return int(columns[0]), int(columns[8])


def _framed(files: Sequence[Path]) -> int | None:
    said = [int(json.loads(file.read_text())["framed"]) for file in files if file.exists()]
    return sum(said) if said else None


def _ip(*arguments: str) -> str:
    return _run("ip", *arguments)


def _tc(*arguments: str) -> str:
    return _run("tc", *arguments)


def _run(*command: str) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise _missing(command[0]) from None
    if done.returncode:
        raise ThinwireError(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout


def _missing(tool: str) -> ConfigError:
    return ConfigError(f"{tool} is not installed; apt-get install {TOOLS[tool]}")


def main() -> int:
    parser = argparse.ArgumentParser(description="A lab of shaped hosts on one Linux machine.")
    commands = parser.add_subparsers(dest="command", required=True)
    run = commands.add_parser("run", help="run a Python script as a torchrun job across the hosts")
    run.add_argument("--hosts", type=int, default=4)
    run.add_argument("--each", type=int, default=1, help="processes of each host")
    run.add_argument("--rate", default="100mbit", help="of each link, each way; or unlimited")
    run.add_argument("--delay", help="of every packet, one way: half a round trip")
    run.add_argument("--loss", default="0", help="share of packets lost, each way: 0.1%% or 0.001")
    run.add_argument("--congestion", default="reno", help="TCP's control: reno, cubic or bbr")
    run.add_argument("--plain", action="store_true", help="set torchrun's variables without it")
    run.add_argument("script", nargs=argparse.REMAINDER, metavar="-- SCRIPT ...")
    commands.add_parser("sweep", help="remove what a lab that was killed has left")
    said = parser.parse_args()

    def work() -> None:
        if said.command == "sweep":
            print("\n".join(f"removed {name}" for name in sweep()) or "nothing was left")
            return
        script = said.script[1:] if said.script[:1] == ["--"] else said.script
        if not script:
            raise ConfigError("nothing to run; write: run --hosts 4 -- train.py")
        trip = None if said.delay is None else 2 * units.delay(said.delay)
        rate = None if said.rate == "unlimited" else units.rate(said.rate)
        loss = units.share(said.loss)
        with Lab(said.hosts, rate, trip=trip, loss=loss, congestion=said.congestion) as lab:
            traffic = lab.job(script, {}, torchrun=not said.plain, each=said.each)
        print("\n".join(traffic.lines()))

    return run_program("netlab", work, "all hosts are removed")


if __name__ == "__main__":
    sys.exit(main())
