"""Finds the run of one optimizer in the store, or decides that this machine creates it."""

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
    """Returns the seconds for which a machine leaves it to another to seed the run.

    Machines join after a forward pass, so their statistics differ even if their weights do not.
    The run begins with those of the seed machine, whichever machine is the quickest.
    """
    return DEFAULT_WAIT + TURN_DELAY * machine


def find_or_seed(
    membership: MachineMembership, phase: Phase, driver: Driver, step: int, has_trained: bool
) -> StoreCoroutine[Run | None]:
    """Returns the run; None if this machine is to create it.

    Args:
        membership: knows the other machines.
        phase: of the run.
        driver: has its store.
        step: the steps that this machine's script has.
        has_trained: whether it has taken them alone, just now.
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
    """Probes the links of a new run before any model is on them, or reads the run's probes."""
    identity = membership.identity
    sizes = probe_sizes(worker.whole_spans.d)
    if identity.machines == 1 or not (sizes and worker.settings.auto_stages):
        return None
    route = route_of(worker, kind, identity.machines - membership.size)
    return (yield from measure_links(identity, route, sizes, driver, mesh, membership.is_at_start))
