"""The private names of torchft that thinwire uses."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from thinwire.base.private_apis import Library
from thinwire.base.private_apis.torch import TORCH, new_gloo_options

TORCHFT = Library("torchft", "0.2.0")


def set_executor(manager: Any, executor: object) -> None:
    """Makes a manager ask for its quorums through that executor, or logs that it cannot."""
    if hasattr(manager, "_executor"):
        manager._executor = executor
    else:
        TORCHFT.warn(
            "Manager._executor", "a worker that waits for a quorum may not exit until it is killed"
        )


def gloo_at(address: str | None, timeout: Any) -> Any:
    """Returns torchft's ProcessGroupGloo, whose connections are at that address of this machine.

    Args:
        address: None for torch's choice: by GLOO_SOCKET_IFNAME, else by the hostname.
        timeout: of each wait, a timedelta.
    """
    from torchft.process_group import ProcessGroupGloo

    group = ProcessGroupGloo(timeout=timeout)
    if address is None:
        return group
    if not hasattr(group, "_create_pg"):
        TORCHFT.warn("ProcessGroupGloo._create_pg", "workers may need GLOO_SOCKET_IFNAME")
        return group
    purpose = "choose the address of an elastic worker"

    def create(store: Any, rank: int, size: int) -> Any:
        made, kind = dist.ProcessGroup(store, rank, size), dist.ProcessGroup.BackendType.GLOO
        TORCH.need(made, "_set_default_backend", purpose)(kind)
        engine = dist.ProcessGroupGloo(
            store, rank, size, new_gloo_options(timeout, hostname=address)
        )
        TORCH.need(made, "_register_backend", purpose)(torch.device("cpu"), kind, engine)
        return made

    group._create_pg = create
    return group
