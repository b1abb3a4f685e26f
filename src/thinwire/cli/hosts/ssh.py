"""Builds the `ssh` command that finds thinwire on a host, and starts its agent.

A *host* is a machine of `--hosts`. Its *agent*, agent.py, receives files and runs the command.
No option here touches host keys, so the user's own configuration decides about them.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from thinwire.base.text import brief
from thinwire.cli.hosts.messages import LoggedIn, line_of
from thinwire.cli.hosts.variables import parse_env
from thinwire.errors import ConfigError

AGENT = "host-agent"
"""The hidden subcommand that runs the agent."""
HOST_TRIAL = "host-trial"
"""The hidden subcommand that runs a trial for `thinwire plan`, and prints its result last."""
HOST_RANKS = "host-ranks"
"""The hidden subcommand that runs a host's ranks of a job."""
NOT_FOUND = "thinwire-host: not found"
OPTIONS = (
    # `ssh` gives up on a host that is switched off, but survives a short outage.
    "ConnectTimeout=15",
    "ServerAliveInterval=5",
    "ServerAliveCountMax=12",
    # What the user's configuration has for a terminal session must not run, or end this one.
    "RemoteCommand=none",
    "ExitOnForwardFailure=no",
    # A shared connection is used if it is open. One that began here would outlive the command.
    "ControlMaster=no",
)
CONDA_FOLDERS = ("miniconda3", "anaconda3", "miniforge3", "micromamba", ".conda")
USUAL_ENVIRONMENTS = ("~/.venv", "~/venv", "~/.local", "/opt/conda", "/venv/main")
_HOST = re.compile(r"(?P<login>(?:[\w.][\w.@\\-]*@)?\w[\w.-]*)(?::(?P<environment>[~/].*))?")


class HostName(NamedTuple):
    """One entry of `--hosts`.

    Args:
        login: the destination for `ssh`, such as pc2 or me@pc3.
        environment: the folder of the host's Python environment; "" if it must be found.
    """

    login: str
    environment: str = ""


def parse_hosts(text: str) -> list[HostName]:
    """Parses the value of `--hosts`; raises a ConfigError if it is invalid.

    Example:
        >>> [tuple(host) for host in parse_hosts("pc2, me@pc3:~/venv")]
        [('pc2', ''), ('me@pc3', '~/venv')]
    """
    hosts: list[HostName] = []
    for entry in text.split(","):
        if (match := _HOST.fullmatch(entry.strip())) is None:
            raise ConfigError(
                f"--hosts {brief(entry)}: write HOST or USER@HOST, and add :FOLDER to name its "
                "Python environment, as in --hosts pc2,me@pc3:~/venv. A port or an IPv6 address "
                "belongs in ~/.ssh/config"
            )
        if match["login"] in (host.login for host in hosts):
            raise ConfigError(f"--hosts names {match['login']} twice: leave one out")
        hosts.append(HostName(match["login"], match["environment"] or ""))
    return hosts


class HostOptions(NamedTuple):
    """The entries of `--hosts`, the values of `--send`, and the names that `--env` gives."""

    names: Sequence[HostName] = ()
    included: Sequence[Path] = ()
    variables: Sequence[str] = ()

    @staticmethod
    def parse(hosts: str | None, send: list[Path] | None, env: list[str] | None) -> HostOptions:
        """Parses the three options; raises a ConfigError if one is wrong, or lacks `--hosts`."""
        if hosts is not None:
            return HostOptions(parse_hosts(hosts), send or [], parse_env(env or []))
        if send or env:
            option = "--send names files" if send else "--env names variables"
            raise ConfigError(f"{option} for the machines of --hosts; add that option")
        return HostOptions()

    def words(self) -> list[str]:
        """Returns the options as a user types them."""
        logins = (name.login + f":{name.environment}".rstrip(":") for name in self.names)
        sends = [word for path in self.included for word in ("--send", str(path))]
        variables = [word for name in self.variables for word in ("--env", name)]
        return ["--hosts", ",".join(logins), *sends, *variables]


def ssh_command(host: HostName, tunnel: str, may_ask: bool) -> list[str]:
    """Returns the command that runs a host's agent.

    Args:
        host: the host.
        tunnel: the value for `ssh -R`; "" for no tunnel.
        may_ask: whether `ssh` may ask for a password, or about an unknown host key.
    """
    options = [*OPTIONS, *([] if may_ask else ["BatchMode=yes"])]
    words = ["ssh", "-T", *(f"-o{option}" for option in options)]
    if tunnel:
        words += ["-R", tunnel]
    return [*words, "--", host.login, remote_command(host)]


def remote_command(host: HostName) -> str:
    """Returns the line that starts a host's agent, also in a shell that is not a POSIX shell."""
    greeting = f"echo {shlex.quote(line_of(LoggedIn()).decode())}"
    return f"exec sh -c {shlex.quote(f'{greeting}; {_script(host)}')}"


def _script(host: HostName) -> str:
    """Returns a line of shell code that runs the agent of the first thinwire that it finds."""
    if host.environment:
        places = [_program_in(host.environment.rstrip("/"))]
    else:
        places = [*map(_program_in, _likely_environments()), '"$(command -v thinwire)"']
        places += map(_program_in, USUAL_ENVIRONMENTS)
    # An earlier release has no agent, and then prints its version instead.
    run = f'if [ -x "$t" ]; then "$t" {AGENT} && exit; c=$?; "$t" --version >&2; exit $c; fi'
    script = f"for t in {' '.join(places)}; do {run}; done; "
    if not host.environment:  # A login shell may activate an environment, but starts slowly.
        login = '"$SHELL" -lic "command -v thinwire" </dev/null 2>/dev/null | tail -n 1'
        script += f"t=$({login}); {run}; "
    return f'{script}echo "{NOT_FOUND}" >&2; exit 127'


def _likely_environments() -> list[str]:
    """Returns the places where a host that is set up like this machine has its environment."""
    prefix = Path(sys.prefix)
    places = [prefix.as_posix()]
    if prefix.is_relative_to(Path.home()):
        places.insert(0, f"~/{prefix.relative_to(Path.home()).as_posix()}")
    if prefix.parent.name == "envs":
        places += [f"~/{folder}/envs/{prefix.name}" for folder in CONDA_FOLDERS]
    return places


def _program_in(environment: str) -> str:
    path = f"{environment}/bin/thinwire"
    return f"~/{shlex.quote(path[2:])}" if path.startswith("~/") else shlex.quote(path)
