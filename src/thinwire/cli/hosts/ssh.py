"""Builds the `ssh` command that finds thinwire on a host, and starts its agent.

A *host* is a machine of `--hosts`. Its *agent*, agent.py, receives files and runs the command.
No option here touches host keys, so the user's own configuration decides about them.
"""

from __future__ import annotations

import re
import shlex
import sys
from pathlib import Path
from typing import NamedTuple

from thinwire.base.text import brief
from thinwire.errors import ConfigError

AGENT = "host-agent"
"""The hidden subcommand that runs the agent."""
HOST_TRIAL = "host-trial"
"""The hidden subcommand that runs a trial for `thinwire plan`, and prints its result last."""
NOT_FOUND = "thinwire-host: not found"
OPTIONS = ("ConnectTimeout=15", "ServerAliveInterval=5", "ServerAliveCountMax=12")
"""With these, `ssh` gives up on a host that is switched off, but survives a short outage."""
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


def parse_hosts_and_send(hosts: str | None, send: list[Path] | None) -> list[HostName]:
    """Returns the entries of `--hosts`, if any; raises a ConfigError if only `--send` is given."""
    if hosts is None and send:
        raise ConfigError("--send names files for the machines of --hosts; add that option")
    return [] if hosts is None else parse_hosts(hosts)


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
    # The user's login shell need not be a POSIX shell.
    return [*words, "--", host.login, f"exec sh -c {shlex.quote(_script(host))}"]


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
