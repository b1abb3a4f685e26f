"""Runs torchrun on one machine of a job. None of its processes outlives this one."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import typer

from thinwire.base.platforms import native
from thinwire.cli.environment import variables_for
from thinwire.cli.invitation import Invitation, take_from_environment
from thinwire.cli.join.child import Child
from thinwire.cli.join.shutdown import SAVE_TIMEOUT
from thinwire.coordination.machine.channel import FolderChannel


class Node(NamedTuple):
    """One machine's place in a job.

    Args:
        number: the machine's number. Machine 0 has torch's rendezvous.
        machines: the number of machines.
        ranks: the number of ranks on each machine.
        interface: the network interface that leads to the other machines; None if unknown.
        has_gpus: whether the ranks train on GPUs.
        options: the options of `thinwire run`, without the key.
    """

    number: int
    machines: int
    ranks: int
    interface: str | None
    has_gpus: bool
    options: Mapping[str, Any]


@contextmanager
def new_child(on_stop: Callable[[], None] = lambda: None) -> Iterator[Child]:
    """Yields the `Child` for `run_ranks`. `on_stop` is called when a stop signal arrives."""
    with tempfile.TemporaryDirectory(prefix="thinwire-", ignore_cleanup_errors=True) as folder:
        yield Child(FolderChannel(Path(folder)), on_stop)


def run_ranks(child: Child, node: Node, invitation: Invitation, command: Sequence[str]) -> int:
    """Runs a machine's ranks, and returns torchrun's exit code.

    The invitation has the address of torch's rendezvous, and the key that encrypts the updates.
    """
    address = invitation.address
    torchrun = [
        *(sys.executable, "-m", "torch.distributed.run", "--no-python"),
        *(f"--nnodes={node.machines}", f"--node-rank={node.number}"),
        *(f"--master-addr={address.host.strip('[]')}", f"--master-port={address.port}"),
        f"--nproc-per-node={node.ranks}",
    ]
    defaults = {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": f"{SAVE_TIMEOUT:.0f}"}
    if node.interface is not None:
        defaults |= dict.fromkeys(("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"), node.interface)
    if not node.has_gpus:  # Otherwise each rank of Accelerate or a `Trainer` would train alone.
        defaults["ACCELERATE_USE_CPU"] = "true"
    with invitation.key_file() as key:
        variables = {**defaults, **os.environ, **variables_for({**node.options, "key": str(key)})}
        variables["THINWIRE_MACHINE"] = str(node.number)
        variables["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), variables["PATH"]])
        return child.run([*torchrun, *command], variables)


def host_ranks(
    node: Annotated[str, typer.Argument()], command: Annotated[list[str], typer.Argument()]
) -> None:
    """Run this machine's ranks for `thinwire run --hosts`."""
    invitation = take_from_environment()
    assert invitation is not None
    with new_child() as child:
        code = run_ranks(child, Node(*json.loads(node)), invitation, command)
    native.exit_like(code)
