"""Finds the run of one optimizer in the store, or decides that this machine creates it.

The *seed machine* is the machine whose model a new run begins with.
"""

from __future__ import annotations

from thinwire.algorithm.routes import RouteKind
from thinwire.algorithm.waits import Wait, probe_sizes
from thinwire.coordination.membership.peers import holding
from thinwire.coordination.state.phases import Phase
from thinwire.coordination.store.calls import (
    StoreCoroutine,
)
from thinwire.coordination.store.driver import Driver
from thinwire.coordination.store.layout import DEFAULT_WAIT
from thinwire.local_steps.join_protocol.rounds.links import measure_links
from thinwire.local_steps.join_protocol.rounds.mesh import UpdateMesh
from thinwire.local_steps.join_protocol.rounds.seeding import (
    choose_seed_machine,
    remove_remains,
    wait_for_lost_run,
)
from thinwire.local_steps.join_protocol.state.members import MachineMembership
from thinwire.local_steps.runtime.pacer import route_of
from thinwire.local_steps.store_rounds.manifests import TURN_DELAY
from thinwire.local_steps.store_rounds.opening import (
    Run,
    await_run,
    log_encryption,
    run_or_nothing,
)
from thinwire.local_steps.worker.worker import Worker


def seed_timeout(machine: int) -> float:
    """Returns the seconds for which a machine waits for another machine to seed the run.

    Machines join after a forward pass, so their statistics differ even if their weights do not.
    The run begins with the seed machine's statistics, even if another machine is faster.
    """
    return DEFAULT_WAIT + TURN_DELAY * machine


def find_or_seed(
    membership: MachineMembership, phase: Phase, driver: Driver, step: int, has_trained: bool
) -> StoreCoroutine[Run | None]:
    """Returns the run; None if this machine is to create it.

    Args:
        membership: tracks the other machines.
        phase: the phase that the run belongs to.
        driver: provides the run's store.
        step: the step count of this machine's script.
        has_trained: whether this machine has just taken those steps alone.
    """
    machine = membership.identity.machine
    channel = membership.channel
    place = str(driver.store)
    seed_machine = machine if has_trained else phase.seed_machine
    if channel is not None and not has_trained:
        yield from wait_for_lost_run(channel, machine, phase)
        seed_machine = yield from choose_seed_machine(membership, phase, step)
    if machine == 0:
        log_encryption(driver.store)
    is_lost = driver.store.restarts and not holding(membership.peers, phase.folder)
    if is_lost and machine == seed_machine:
        yield from remove_remains(place)
    found = yield from run_or_nothing(place)
    if found is None and machine != seed_machine:
        found = yield from await_run(place, seed_timeout(machine))
    return found


def probe_links(
    membership: MachineMembership, worker: Worker, kind: RouteKind, driver: Driver, mesh: UpdateMesh
) -> StoreCoroutine[Wait | None]:
    """Probes the links of a new run before a model occupies them, or reads the stored probes."""
    identity = membership.identity
    sizes = probe_sizes(worker.whole_spans.d)
    if identity.machines == 1 or not (sizes and worker.settings.auto_stages):
        return None
    route = route_of(worker, kind, identity.machines - membership.size)
    return (yield from measure_links(identity, route, sizes, driver, mesh, membership.is_at_start))
