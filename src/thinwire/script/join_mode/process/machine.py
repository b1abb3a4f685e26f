"""Connects join mode's protocol to this process: its options, its store and its launcher.

The *protocol* runs the rounds of local steps. A machine's *shape* is its ranks, batch size and
accumulation. A *plan* gives each machine its share of the work. In an *elastic* run machines come
and go, so each begins with a plan for itself alone.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from weakref import WeakSet

import torch.distributed as dist

from thinwire.algorithm.routes import RouteKind
from thinwire.base.command import command_options
from thinwire.base.platforms import native
from thinwire.base.system import REAL
from thinwire.base.traffic import LinkMeter
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.membership.rendezvous import exchange_shapes
from thinwire.coordination.plans.plan import Plan
from thinwire.coordination.plans.ratio import Workload
from thinwire.coordination.plans.shape import MachineShape
from thinwire.coordination.state.phases import Phase
from thinwire.coordination.store.driver import followed
from thinwire.errors import ConfigError
from thinwire.local_steps.join_protocol.rounds.environment import Environment
from thinwire.local_steps.join_protocol.rounds.protocol import JoinProtocol
from thinwire.local_steps.store_rounds.cache import DiskCache
from thinwire.local_steps.store_rounds.cache_folder import open_cache
from thinwire.script.join_mode.data.division import InitialPlans
from thinwire.script.join_mode.launcher import launcher_channel
from thinwire.script.join_mode.process.first_plan import own_speed, plans_at_start
from thinwire.script.join_mode.process.store import TRAFFIC, next_phase, open_driver, own_training
from thinwire.sync.common.options import MachineOptions
from thinwire.transport.listener.address import SCHEME

SPANS_MACHINES = (
    "this command spans several machines, but with --join or --listen each machine runs its own. "
    "Give each the command that works on it alone, such as `torchrun --standalone "
    "--nproc-per-node 8 train.py`"
)


def own_identity() -> MachineId:
    """Returns which machine this process belongs to."""
    return MachineId.of(command_options()["join"])


def protocol_for(phase: Phase, plans: Sequence[Plan]) -> JoinProtocol:
    """Returns this machine's protocol for the run of a phase."""
    identity = own_identity()
    phase = phase._replace(training=own_training().number)
    route_kind = _route_kind(command_options()["join"]["where"])
    channel = launcher_channel()
    network = None
    if route_kind == "listener" and channel is not None:
        network = MachineOptions.of(command_options()).network(TRAFFIC, channel)
    environment = Environment(
        driver=open_driver(phase.folder, followed(identity.machines)),
        connect=partial(open_driver, phase.folder, timeout=0.0),
        channel=channel,
        open_cache=partial(_open_cache, identity),
        find_next_phase=partial(next_phase, phase),
        route_kind=route_kind,
        network=network,
    )
    protocol = JoinProtocol(identity, phase, environment, plans)
    protocol.link_meter = _LINK.for_training()
    protocol.on_round_end.append(protocol.link_meter.claim)
    _PROTOCOLS.add(protocol)
    if not command_options()["join"]["own_data"]:
        # Round metadata compares the batches, which dropout cannot hide.
        protocol.skip_first_checksum()
    return protocol


def _route_kind(where: str) -> RouteKind:
    if where.startswith(SCHEME):
        return "listener"
    return "bucket" if "://" in where else "folder"


def _open_cache(identity: MachineId, run: int, model_bytes: int) -> DiskCache | None:
    # A store in a folder, including that of this machine's listener, is as fast as the cache.
    if identity.listens or "://" not in command_options()["join"]["where"]:
        return None
    return open_cache(run, identity.machine, model_bytes, REAL.time())


def bytes_on_link() -> tuple[int, int]:
    """Returns the number of bytes that this process and its launcher have sent and received."""
    sent, received = TRAFFIC.on_link()
    channel = launcher_channel()
    launcher_bytes = (0, 0) if channel is None else channel.traffic()
    return sent + launcher_bytes[0], received + launcher_bytes[1]


_LINK = LinkMeter(bytes_on_link)
_PROTOCOLS: WeakSet[JoinProtocol] = WeakSet()


def stop_threads() -> None:
    """Abandons all uploads, since a thread that runs while Python exits can abort the process."""
    for protocol in list(_PROTOCOLS):
        protocol.stop_threads()


def own_ranks() -> tuple[int, int]:
    """Returns this process's rank in its machine, and the number of ranks there.

    Raises:
        ConfigError: the command has started ranks on other machines, too.
    """
    size = int(os.environ.get("WORLD_SIZE", "1"))
    if int(os.environ.get("LOCAL_WORLD_SIZE", size)) < size:
        raise ConfigError(SPANS_MACHINES)
    if size > 1:
        native.require_posix(f"a machine of {size} ranks", "run the script as one process")
    if dist.is_available() and dist.is_initialized():
        return dist.get_rank(), dist.get_world_size()
    return int(os.environ.get("RANK", "0")), size


def shapes_of_machines(batch: int, accumulates: int, cut: str) -> list[MachineShape]:
    """Publishes this machine's shape, waits for all machines, and returns their initial shapes."""
    rank, size = own_ranks()
    shape = MachineShape(size, batch, accumulates, cut)
    shapes = exchange_shapes(own_identity(), shape, own_speed(), launcher_channel(), logs=rank == 0)
    return open_driver().drive(shapes)


def initial_plans(shapes: Sequence[MachineShape], work: Workload, has_loader: bool) -> InitialPlans:
    """Returns the plans of a run with numbered machines, once all machines have a shape."""
    plans = plans_at_start(own_identity().machine, shapes, work, has_loader, work.cut)
    return open_driver().drive(plans)
