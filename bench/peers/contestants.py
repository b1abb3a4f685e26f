"""The methods that are compared, each as its own library offers it."""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.optim import Optimizer

import thinwire as tw
from bench.gradients.gradients_page import FLOAT16_HOOK, GRADIENT_HOOK, TOP_K
from bench.gradients.top_k import TopKState, top_k_hook
from bench.peers.peers_page import ALONE, DILOCO, OUTER, STREAMING

Trained = Iterator[tuple[nn.Module, Optimizer]]
_lighthouse_ports = itertools.count(29600)


class Setting(NamedTuple):
    """A method and what can be tuned about it.

    Args:
        method: a key of `METHODS`.
        lr: the peak learning rate.
        size: H, PowerSGD's rank, top-k's density or the hook's bits; 0 if the method has none.
        outer: the place of DiLoCo's outer step in `OUTER`.
    """

    method: str
    lr: float
    size: float = 0
    outer: int = 0

    @property
    def H(self) -> int:
        """The steps of a round, of which a run takes a whole number."""
        return 1 if self.method in ("PowerSGD", GRADIENT_HOOK, TOP_K) else int(self.size) or 1


def _wrapped(model: nn.Module) -> nn.parallel.DistributedDataParallel:
    # Shared BatchNorm statistics, or a second bucket, would cost more round trips in every step.
    # All hosts have made the same model, so it is not sent.
    return nn.parallel.DistributedDataParallel(
        model, bucket_cap_mb=1000, forward_sync_buffers=False, init_sync=False
    )


def alone(model: nn.Module, optimizer: Optimizer, setting: Setting) -> Trained:
    yield model, optimizer


def ddp(model: nn.Module, optimizer: Optimizer, setting: Setting) -> Trained:
    yield _wrapped(model), optimizer


def power_sgd(model: nn.Module, optimizer: Optimizer, setting: Setting) -> Trained:
    state = powerSGD_hook.PowerSGDState(None, setting.size, start_powerSGD_iter=2)
    (wrapped := _wrapped(model)).register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    yield wrapped, optimizer


def float16_hook(model: nn.Module, optimizer: Optimizer, setting: Setting) -> Trained:
    wrapped = _wrapped(model)
    wrapped.register_comm_hook(None, default_hooks.fp16_compress_hook)
    yield wrapped, optimizer


def gradient_hook(model: nn.Module, optimizer: Optimizer, setting: Setting) -> Trained:
    wrapped = _wrapped(model)
    state = tw.GradientHookState(wrapped, bits=setting.size, optimizer=optimizer)
    wrapped.register_comm_hook(state, tw.gradient_hook)
    yield wrapped, optimizer


def top_k(model: nn.Module, optimizer: Optimizer, setting: Setting) -> Trained:
    wrapped = _wrapped(model)
    wrapped.register_comm_hook(TopKState(setting.size), top_k_hook)
    yield wrapped, optimizer


def diloco(model: nn.Module, optimizer: Optimizer, setting: Setting) -> Trained:
    from torchft.local_sgd import DiLoCo

    lr, momentum = OUTER[setting.outer]
    outer = torch.optim.SGD(model.parameters(), lr, momentum=momentum, nesterov=True)
    with (
        _torchft_manager(model) as manager,
        DiLoCo(manager, [model], optimizer, outer, setting.H, use_bucketization=True),
    ):
        yield model, optimizer


def streaming_diloco(model: nn.Module, optimizer: Optimizer, setting: Setting) -> Trained:
    """Sends the two halves of a GPT in turn, each beside the next H / 8 steps."""
    from torchft.local_sgd import DiLoCo

    middle = len(model.blocks) // 2
    first = nn.ModuleList([model.token, model.place, *model.blocks[:middle]])
    fragments = [first, nn.ModuleList([*model.blocks[middle:], model.norm])]
    lr, momentum = OUTER[setting.outer]
    outer = [torch.optim.SGD(f.parameters(), lr, momentum, nesterov=True) for f in fragments]
    overlap = {"fragment_sync_delay": setting.H // 8, "fragment_update_alpha": 0.5}
    with (
        _torchft_manager(model) as manager,
        DiLoCo(manager, fragments, optimizer, outer, setting.H, use_bucketization=True, **overlap),
    ):
        yield model, optimizer


@contextlib.contextmanager
def _torchft_manager(model: nn.Module) -> Iterator[Any]:
    from torchft.coordination import LighthouseServer
    from torchft.manager import Manager
    from torchft.process_group import ProcessGroupGloo

    class OnInterface(ProcessGroupGloo):
        """torchft's own listens where the host's name leads, which is loopback in a namespace."""

        def _create_pg(self, store: Any, rank: int, world_size: int) -> Any:
            gloo, kind = dist.ProcessGroupGloo, dist.ProcessGroup.BackendType.GLOO
            options = gloo._Options()
            options._timeout = self._timeout
            options._devices = [gloo.create_device(interface=os.environ["GLOO_SOCKET_IFNAME"])]
            group = dist.ProcessGroup(store, rank, world_size)
            group._set_default_backend(kind)
            backend = gloo(store, rank, world_size, options)
            backend._set_sequence_number_for_group()
            group._register_backend(torch.device("cpu"), kind, backend)
            return group

    rank, N, first = dist.get_rank(), dist.get_world_size(), os.environ["MASTER_ADDR"]
    own, address = f"{first.rpartition('.')[0]}.{rank + 1}", f"{first}:{next(_lighthouse_ports)}"
    lighthouse = None if rank else LighthouseServer(address, N, join_timeout_ms=1000)
    store, long = dist.TCPStore(own, 0, is_master=True, wait_for_workers=False), timedelta(0, 300)
    dist.barrier()
    manager = Manager(
        pg=OnInterface(timeout=long), load_state_dict=model.load_state_dict,
        state_dict=model.state_dict, min_replica_size=N, use_async_quorum=False, init_sync=False,
        timeout=long, rank=0, world_size=1, store_addr=own, store_port=store.port,
        lighthouse_addr=f"http://{address}", replica_id=f"host{rank}", hostname=own,
    )  # fmt: skip
    # The first quorum connects the group. As for all methods, that is before the first step.
    manager.start_quorum()
    assert manager.should_commit()
    yield manager
    dist.barrier()
    manager.shutdown(wait=False)
    dist.barrier()
    if lighthouse is not None:
        lighthouse.shutdown()


def thinwire(model: nn.Module, optimizer: Optimizer, setting: Setting) -> Trained:
    yield (wrapped := tw.DistributedDataParallel(model)), optimizer
    wrapped.finish()


METHODS: dict[str, Callable[[nn.Module, Optimizer, Setting], Trained]] = {
    ALONE: alone,
    "DDP": ddp,
    "PowerSGD": power_sgd,
    FLOAT16_HOOK: float16_hook,
    GRADIENT_HOOK: gradient_hook,
    TOP_K: top_k,
    DILOCO: diloco,
    STREAMING: streaming_diloco,
    "thinwire": thinwire,
}
"""Each yields the module to call and the optimizer to step, and cleans up after the run."""
