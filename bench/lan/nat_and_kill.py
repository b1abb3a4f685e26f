"""The guide's fine-tuning on four machines, of which one is behind NAT and one is killed.

    sudo python -m bench.lan.nat_and_kill

It prints the held-out loss beside one machine's. Needs root on Linux, and iptables.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench.headline.headline_page import ALONE
from bench.headline.run import invitation_of, launcher_of, measure, script_of
from bench.netlab import jobs
from bench.netlab.lab import Lab, clear
from thinwire.cli.invitation import VARIABLE
from thinwire.cli.signals import run_program

MACHINES = 4
BEHIND_NAT = 2
KILLED = 3
ROUTER = 4
KILLED_AFTER_STEPS = 16
TIMEOUT = 1800.0


def on_host(lab: Lab, host: int) -> list[str]:
    return ["ip", "netns", "exec", lab.names[host]]


def put_behind_nat(lab: Lab) -> None:
    for host, line in (
        (ROUTER, "sysctl -qw net.ipv4.ip_forward=1"),
        (ROUTER, "ip address add 192.168.77.1/24 dev eth0"),
        (ROUTER, "iptables -t nat -A POSTROUTING -s 192.168.77.2 -j MASQUERADE"),
        (BEHIND_NAT, "sysctl -qw net.ipv4.conf.all.accept_redirects=0"),
        (BEHIND_NAT, "sysctl -qw net.ipv4.conf.eth0.accept_redirects=0"),
        (BEHIND_NAT, "ip address flush dev eth0"),
        (BEHIND_NAT, "ip address add 192.168.77.2/24 dev eth0"),
        (BEHIND_NAT, "ip route add default via 192.168.77.1"),
    ):
        subprocess.run([*on_host(lab, host), *line.split()], check=True)


def train_together(script: list[str], top: Path, lab: Lab) -> list[dict[str, object]]:
    """Returns what the survivors have found."""
    folders = [top / str(host) for host in range(MACHINES)]
    with jobs.together() as running:
        for host, folder in enumerate(folders):
            folder.mkdir()
            invitation = {VARIABLE: invitation_of(folders[0], lab.address(0))}
            command = [*on_host(lab, host), "env", f"--chdir={folder}", f"XDG_CACHE_HOME={folder}"]
            command += [*launcher_of(min(host, 1)), sys.executable, "-u", *script]
            running.append(jobs.start(command, invitation, folder / "log"))
        try:
            for _ in range(int(TIMEOUT)):
                steps = (folders[0] / "log").read_text().count("'loss'")
                if steps >= KILLED_AFTER_STEPS or running[0].poll() is not None:
                    break
                time.sleep(1)
            status = [*on_host(lab, 0), sys.executable, "-m", "thinwire.cli", "status"]
            jobs.start(status, invitation).wait()
            clear(lab.names[KILLED])
            jobs.wait(running[:KILLED], TIMEOUT)
        finally:
            sys.stderr.writelines((folder / "log").read_text() for folder in folders)
    return [json.loads((folder / "found.json").read_text()) for folder in folders[:KILLED]]


def compare() -> None:
    jobs.compile_kernels()
    script = script_of(argparse.Namespace(job="lora", samples=None), 0)
    script += ["--each-step", f"--accumulation={MACHINES}"]  # Each machine needs a micro-batch.
    with tempfile.TemporaryDirectory() as top, Lab(MACHINES + 1, 1e9) as lab:
        put_behind_nat(lab)
        found = train_together(script, Path(top), lab)
    assert len({each["model"] for each in found}) == 1, "the models differ"
    print(f"four machines: a held-out loss of {found[0]['loss']:.4f}", flush=True)
    print(f"one machine: {measure(ALONE, script)['loss']:.4f}")


if __name__ == "__main__":
    sys.exit(run_program("nat_and_kill", compare, "start it again"))
