"""The start of a training in a process group: what is sent, and what must be equal on all ranks.

Trainers begin by sending rank 0's whole model to all ranks. Here the ranks compare hashes, and only
tensors that differ cross the link.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Sequence
from typing import Any

from torch import nn

from thinwire.algorithm.exchange.chain import adopt_all
from thinwire.algorithm.exchange.consensus import HELLO_BOUND, Info, decide, mismatch, strict
from thinwire.algorithm.serialization.frame import Address
from thinwire.algorithm.stats import Stats
from thinwire.base.private_apis.torch import ignored_by_ddp
from thinwire.errors import ConfigError, PeerLost, RoundTimeout, TransportError
from thinwire.local_steps.runtime.transfer import send_tensors
from thinwire.local_steps.worker.connect import Ranks, transport_of
from thinwire.local_steps.worker.machines import here, numbered
from thinwire.local_steps.worker.membership import ON_SEAT
from thinwire.local_steps.worker.parameters import summed
from thinwire.local_steps.worker.site import Named, local
from thinwire.local_steps.worker.writes import is_quantized
from thinwire.trainers.rank_state import global_place
from thinwire.trainers.values import all_gather_values
from thinwire.transport.ranks import CommCoroutine
from thinwire.transport.ranks.run import run_coroutine
from thinwire.transport.ranks.waits import waiting


def skip_broadcast(accelerator: Any) -> None:
    """Keeps `accelerator.prepare` from sending rank 0's whole model to all ranks.

    Call it before `prepare`. `attach` then compares hashes, and sends only tensors that differ.

    Example:
        >>> skip_broadcast(accelerator)  # doctest: +SKIP
    """
    from accelerate import DistributedDataParallelKwargs  # type: ignore[import-untyped]

    handler = accelerator.ddp_handler or DistributedDataParallelKwargs()
    accelerator.ddp_handler = without_broadcast(handler)


def without_broadcast(handler: Any) -> Any:
    """Returns a copy of an Accelerator's handler for DDP that leaves out the first broadcast."""
    if not broadcasts(handler):
        return handler
    usual, own = type(handler), copy.copy(handler)

    def to_kwargs(self: Any, *args: Any, **named: Any) -> dict[str, Any]:
        return {**usual.to_kwargs(self, *args, **named), "init_sync": False}

    own.__class__ = type(usual.__name__, (usual,), {"to_kwargs": to_kwargs, "usual": handler})
    return own


def broadcasts(handler: Any) -> bool:
    """Returns whether DDP sends the whole model when an Accelerator with this handler makes it."""
    return handler is None or bool(handler.to_kwargs().get("init_sync", True))


def unequal(what: str, own: object) -> str:
    """Returns in words how a number differs between ranks, or ""; all ranks must call it."""
    found = [own] * global_place()[1]
    if len(found) > 1:
        with waiting(f"comparing the number of {what}"):
            found = all_gather_values(own)
    other = next((rank for rank, theirs in enumerate(found) if theirs != found[0]), 0)
    return f"rank 0 has {found[0]} {what}, and rank {other} has {found[other]}" if other else ""


def check_same_steps(what: str, own: object) -> None:
    """Raises a ConfigError on all ranks if a trainer's would not take the same number of steps."""
    if difference := unequal(what, own):
        raise ConfigError(
            f"{difference}: one would wait for the other forever. Give all ranks the same dataset, "
            "which the trainer shards; or set max_steps, and evaluate, log and save by steps "
            "instead of epochs"
        )


def with_other_parameters(model: nn.Module, optimizer: Any) -> nn.Module:
    """Returns the model, together with what else its optimizer trains, such as a loss's weights."""
    own = {id(p) for p in model.parameters()}
    stepped = (p for group in optimizer.param_groups for p in group["params"])
    others = [p for p in stepped if id(p) not in own and p.requires_grad]
    if not others:
        return model
    # Workers compare names without a wrapper's "module.".
    return nn.ModuleDict({"module": model, "outside_the_model": nn.ParameterList(others)})


def broadcast_differing(module: nn.Module) -> None:
    """Gives all ranks those of rank 0's parameters and buffers that differ on any of them."""
    if global_place()[1] > 1:
        ignored = ignored_by_ddp(module)
        named = [*module.named_parameters(), *module.named_buffers()]
        share_start([(name, t) for name, t in named if name not in ignored], None, Stats())


def share_start(
    named: Named,
    group: Ranks,
    stats: Stats,
    loaded: Sequence[int] = (),
    own: Any = None,
    lacks: Callable[[], object] = lambda: None,
) -> tuple[str, list[Any]]:
    """Gives all ranks of a group those of rank 0's tensors that differ on any of them.

    It has connections of its own, so that it is encrypted as the rounds are. And a rank that runs
    torch's DDP instead is waited for by name, whereas a collective would abort the process.

    Args:
        named: the tensors.
        group: as `LocalSGD` takes it.
        stats: counts the bytes.
        loaded: the round and the local steps of a checkpoint that this rank has loaded. The rank
            with the newest takes rank 0's part.
        own: what this rank tells all others meanwhile, as JSON.
        lacks: called if this rank has loaded none, and another has.

    Returns:
        A new name, the same on all ranks, and what each rank has told.

    Raises:
        ConfigError: the ranks have different tensors; on every rank.
    """
    try:
        transport = transport_of(group, None)
    except (PeerLost, RoundTimeout) as error:
        raise TransportError(
            f"rank {error.rank} has not wrapped its model with thinwire ({error.why}). Put "
            "`thinwire run` before the command on every machine, and read that rank's log"
        ) from error
    if transport is None:
        raise ConfigError(ON_SEAT)
    plain = [(name, t) for name, t in named if not is_quantized(t) and not t.is_meta]
    shared = _share(plain, {"loaded": loaded, "told": own}, lacks, transport.rank, transport.size)
    return run_coroutine(shared, transport, stats)


def _share(
    named: Named, info: Info, lacks: Callable[[], object], rank: int, N: int
) -> CommCoroutine[tuple[str, list[Any]]]:
    own = {"tensors": summed(named), "machine": here(), **info}
    verdict = yield from decide(own, strict(_judge_start), Address(0, 0, rank), N, HELLO_BOUND)
    if "error" in verdict:
        raise ConfigError(verdict["error"])
    if verdict["loaded"] and not info["loaded"]:
        lacks()
    apart = [local(named[number][1]) for number in verdict["apart"]]
    chain = verdict["chain"]
    if chain == list(range(N)):
        yield from adopt_all(apart, 0, rank, N)
    elif trouble := (yield from send_tensors(apart, chain, rank, 0)):
        raise trouble
    return str(verdict["name"]), verdict["told"]


def _judge_start(infos: list[Info]) -> Info:
    for rank, info in enumerate(infos):
        # Without their checksums.
        ours, theirs = ({"tensors": [t[:3] for t in i["tensors"]]} for i in (infos[0], info))
        if (found := mismatch(ours, theirs)) is not None:
            both = f"rank {rank} has {found.theirs}, and rank 0 has {found.mine}"
            return {"error": f"the ranks' models differ in {found.name}: {both}"}
    sums = zip(*([t[-1] for t in info["tensors"]] for info in infos), strict=True)
    apart = [number for number, each in enumerate(sums) if len(set(each)) > 1]
    told = [info.get("told") for info in infos]
    root = max(range(len(infos)), key=lambda rank: infos[rank]["loaded"])
    chain = [*range(root, len(infos)), *range(root)]
    # Machine by machine, so that the weights cross each link once.
    machines = numbered([info["machine"] for info in infos])
    chain.sort(key=lambda rank: (machines[rank] != machines[root], machines[rank]))
    return {
        "apart": apart,
        "chain": chain,
        "loaded": infos[root]["loaded"],
        "name": os.urandom(8).hex(),
        "told": told,
    }
