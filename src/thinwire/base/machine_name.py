"""Names the machine of this process, so that a job's ranks can tell which of them share one."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from hashlib import sha256

from thinwire.base.platforms import linux

NODE = ("GROUP_RANK", "NODE_RANK", "SLURM_NODEID")
"""The variables in which torchrun, Lightning and Slurm number their machines."""


def node_number(environment: Mapping[str, str]) -> str:
    """Returns the number that a launcher has given this machine; "" if none has."""
    return next((environment[name] for name in NODE if environment.get(name)), "")


def machine_name(environment: Mapping[str, str] | None = None) -> str:
    """Returns 16 hexadecimal digits that are equal for the ranks of one machine."""
    node = node_number(os.environ if environment is None else environment)
    # Machines made from one image have one host name. And the host counts even beside a launcher's
    # number, which other machines may have inherited.
    names = socket.gethostname(), linux.boot_id(), linux.network_namespace()
    return sha256(f"{node} {' '.join(filter(None, names))}".encode()).hexdigest()[:16]
