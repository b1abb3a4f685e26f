"""A desk and two hosts with a real sshd, each in a network namespace and with its own home."""

import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil

SSHD = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin")
ADDRESSES = {"desk": "10.77.0.1", "pc2": "10.77.0.2", "pc3": "10.77.0.3"}
HOSTS = ("pc2", "pc3")
SERVER = """
HostKey {folder}/host_key
AuthorizedKeysFile {folder}/user_key.pub
PidFile none
StrictModes no
PasswordAuthentication no
KbdInteractiveAuthentication no
PermitUserRC no
SetEnv HOME={folder}/{name} OMP_NUM_THREADS=1 PATH={folder}/bin:/usr/bin:/bin
"""
CLIENT = """
Host pc2 stranger unknown
    HostName 10.77.0.2
Host pc3 behind
    HostName 10.77.0.3
Host behind
    ProxyJump pc2
Host off
    HostName 10.77.0.1
Host unknown
    HostKeyAlias unknown
Host pc3
    RemoteCommand tmux new -A
    ControlMaster auto
    ControlPath {folder}/%n
    ControlPersist 600
    ExitOnForwardFailure yes
    LocalForward 10.77.0.9:8888 localhost:8888
Host * !stranger
    IdentityFile {folder}/user_key
Host *
    IdentityFile {folder}/host_key
    IdentityAgent none
    UserKnownHostsFile {folder}/known_hosts
"""


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


class Lan(ExitStack):
    """The three machines. `project` is the desk's working folder."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.project = folder / "desk" / "project"
        self.spaces = {name: f"twssh-{os.getpid()}-{name}" for name in ADDRESSES}

    def set_up(self) -> None:
        self.project.mkdir(parents=True)
        self._lay_cables()
        for key in ("host_key", "user_key"):
            words = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.folder / key]
            subprocess.run(words, check=True)
        host_key = (self.folder / "host_key.pub").read_text()
        (self.folder / "known_hosts").write_text(f"10.77.0.2,10.77.0.3 {host_key}")
        (self.folder / "config").write_text(CLIENT.format(folder=self.folder))
        # ssh finds its configuration by the user's account, and ignores HOME.
        wrapper = self.folder / "bin" / "ssh"
        wrapper.parent.mkdir()
        wrapper.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {self.folder}/config "$@"\n')
        wrapper.chmod(0o755)
        Path("/run/sshd").mkdir(exist_ok=True)
        for name in HOSTS:
            (self.folder / name).mkdir()
            self.switch_on(name)

    def install(self, name: str, program: str) -> None:
        """Puts a program on the PATH of all machines."""
        (self.folder / "bin" / name).symlink_to(program)

    def _lay_cables(self) -> None:
        for name, space in self.spaces.items():
            ip("netns", "add", space)
            self.callback(ip, "netns", "del", space)
            self.callback(self.switch_off, name)
            ip("-n", space, "link", "set", "lo", "up")
        desk = self.spaces["desk"]
        ip("-n", desk, "link", "add", "eth0", "type", "bridge")
        for name in HOSTS:
            peer = ("peer", "name", "eth0", "netns", self.spaces[name])
            ip("-n", desk, "link", "add", f"veth-{name}", "type", "veth", *peer)
            ip("-n", desk, "link", "set", f"veth-{name}", "master", "eth0", "up")
        for name, space in self.spaces.items():
            ip("-n", space, "address", "add", f"{ADDRESSES[name]}/24", "dev", "eth0")
            ip("-n", space, "link", "set", "eth0", "up")

    def switch_on(self, name: str) -> None:
        config = self.folder / f"{name}.conf"
        config.write_text(SERVER.format(folder=self.folder, name=name))
        inside = ["ip", "netns", "exec", self.spaces[name]]
        subprocess.run([*inside, SSHD, "-f", config], check=True)
        for _ in range(600):
            if b":22 " in subprocess.check_output([*inside, "ss", "-ltn"]):
                return
            time.sleep(0.05)
        raise TimeoutError(f"the sshd of {name} has not started")

    def limit(self, megabits: float) -> None:
        """Limits what each machine sends, and what each host receives."""
        ends = [(space, "eth0") for space in self.spaces.values()]
        ends += [(self.spaces["desk"], f"veth-{name}") for name in HOSTS]
        for space, device in ends:
            ip("-n", space, "link", "set", device, "gso_max_segs", "1")
            bucket = ["tbf", "rate", f"{megabits}mbit", "burst", "8kb", "latency", "200ms"]
            subprocess.run(
                ["tc", "-n", space, "qdisc", "add", "dev", device, "root", *bucket], check=True
            )

    def bytes_sent(self) -> int:
        """Returns the bytes that all machines have sent."""
        total = 0
        for space in self.spaces.values():
            words = ["ip", "-n", space, "-json", "-stats", "link", "show", "eth0"]
            total += json.loads(subprocess.check_output(words))[0]["stats64"]["tx"]["bytes"]
        return total

    def switch_off(self, name: str) -> None:
        for process in self.processes(name):
            with suppress(psutil.Error):
                process.kill()

    def processes(self, name: str) -> list[psutil.Process]:
        found = []
        for pid in subprocess.check_output(["ip", "netns", "pids", self.spaces[name]]).split():
            with suppress(psutil.Error):
                found.append(psutil.Process(int(pid)))
        return found

    def commands(self) -> list[str]:
        """Returns the command line of each process on any machine, except for sshd's."""
        lines = []
        for process in (each for name in self.spaces for each in self.processes(name)):
            with suppress(psutil.Error):
                if process.name() != "sshd" and process.status() != psutil.STATUS_ZOMBIE:
                    lines.append(" ".join(process.cmdline()))
        return lines

    def copy_on(self, name: str) -> Path:
        (copy,) = (self.folder / name / "thinwire-hosts").glob("project-????????")
        return copy

    def start(self, *words: str, on: str = "desk", **variables: str) -> subprocess.Popen[str]:
        """Starts a command in the desk's folder, in a process group of its own."""
        path = f"{self.folder}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
        own = {"PATH": path, "HOME": str(self.project.parent), "OMP_NUM_THREADS": "1"}
        inherited = {name: v for name, v in os.environ.items() if name != "XDG_CACHE_HOME"}
        return subprocess.Popen(
            ["ip", "netns", "exec", self.spaces[on], *words],
            cwd=self.project,
            env={**inherited, **own, **variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )


def ended(started: subprocess.Popen[str], code: int = 0) -> str:
    """Returns the output of a command, which must end with this exit code."""
    output = started.communicate(timeout=200)[0]
    assert started.returncode == code, output
    return output
