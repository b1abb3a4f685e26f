"""Decides from heartbeats which machines to wait for. It uses no clock and no store.

A *heartbeat* is the status that a machine publishes every few seconds; `Peer` explains its fields.
A *round* is the exchange in which the machines combine their updates after some local steps.
A *phase* is a part of one optimizer's training with its own `folder` in the run's store, such as
"/optimizer-1/phase-2". The very first phase has the folder "". See coordination/state/phases.py.
"""

from __future__ import annotations

from collections.abc import Mapping

from thinwire.coordination.machine.channel import RUNNING, ClusterView, Peer

Peers = Mapping[int, Peer]


def excused_machines(peers: Peers, is_early: bool) -> set[int]:
    """Returns the machines whose heartbeats say why they miss a round.

    Such a machine is starting, stopping or has ended, or its script has long been paused. In that
    last case, `idle_at` is the step of the pause rather than 0.

    Args:
        peers: the heartbeats of the other machines.
        is_early: whether the round ended well before its timeout. Then another machine has stopped
            waiting because of a newer heartbeat than those in `peers`. So machines that still
            appear to be training are excused, too.
    """
    unexplained = ("silent",) if is_early else ("silent", "training")
    return {m for m, peer in peers.items() if peer.state not in unexplained or peer.idle_at}


def at_work(peers: Peers) -> set[int]:
    """Returns the machines whose scripts are training and not hung."""
    return {m for m, peer in peers.items() if peer.state == "training" and not peer.is_hung}


def longest_scripts(peers: Peers) -> set[int]:
    """Returns the machines whose scripts are not known to end before another machine's script."""
    max_steps = max((peer.steps for peer in peers.values()), default=0)
    return {machine for machine, peer in peers.items() if peer.steps == max_steps}


def just_ended(peers: Peers) -> set[int]:
    """Returns the machines that have recently stopped running, so a new run does not await them.

    A machine that had ended well before this one started (`is_old`) is not among them, since the
    user may be about to start it again.
    """
    return {m for m, peer in peers.items() if peer.state not in RUNNING and not peer.is_old}


def holding(peers: Peers, folder: str) -> list[int]:
    """Returns the training machines that have the newest model of the phase stored in `folder`."""
    training = (m for m, p in peers.items() if p.state == "training" and folder in p.holds)
    return sorted(set(training) - catching_up(peers) - training_alone(peers, folder))


def optimizer_folder(folder: str) -> str:
    """Returns the folder of an optimizer's first phase, given the folder of any of its phases."""
    return folder.partition("/phase-")[0]


def partners(peers: Peers, folder: str) -> set[int]:
    """Returns the machines that could split the steps of this folder's optimizer."""
    first_folder = optimizer_folder(folder)
    return {m for m, peer in peers.items() if peer.state in RUNNING and first_folder in peer.trains}


def training_alone(peers: Peers, folder: str) -> set[int]:
    """Returns the `partners` whose newest model is not in the store."""
    return {m for m in partners(peers, folder) if optimizer_folder(folder) in peers[m].alone}


def must_join(view: ClusterView, folder: str, was_cut_off: bool) -> bool:
    """Returns whether a machine that trains alone must now join the run's rounds.

    Joining makes its model available through the store. That is needed for `thinwire stop`, for
    `thinwire export`, and for another machine that could share the steps.

    Args:
        view: the launcher's latest view of the run.
        folder: the folder of the optimizer's phase.
        was_cut_off: whether the machine trains alone only because the store had failed.
    """
    is_asked = view.stop or view.wants_model or bool(partners(view.peers, folder))
    return view.is_connected and (is_asked or was_cut_off)


def catching_up(peers: Peers) -> set[int]:
    """Returns the machines that are catching up with the run's newest model."""
    running = {m: peer for m, peer in peers.items() if peer.state in RUNNING}
    return {m for m, peer in running.items() if peer.transfer and peer.transfer.catches_up}


def turn_to_store(peers: Peers, folder: str, machine: int, listens: bool) -> int:
    """Returns how many machines come before this one in the order for storing the model.

    A listener comes first, since its store is on its own disk.

    Example:
        >>> peers = {0: Peer("training", holds=("",)), 2: Peer("starting", listens=True)}
        >>> turn_to_store(peers, "", 1, listens=False), turn_to_store(peers, "", 1, listens=True)
        (1, 0)
    """
    candidates = [m for m in holding(peers, folder) if not peers[m].idle_at]
    own_place = (not listens, machine)  # False sorts first, and ties go to the lowest number.
    return sum((not peers[m].listens, m) < own_place for m in candidates)


def seed_machine_from_peers(
    peers: Peers, machine: int, default: int, first_step: int | None, must_decide: bool
) -> int | None:
    """Returns the machine whose model seeds a new run; None if it is too early to tell.

    That is `default`, unless that machine has stopped, or has no checkpoint while another has one.

    Args:
        peers: the heartbeats of the other machines.
        machine: this machine's number.
        default: the machine to choose if nothing else is known.
        first_step: the step count at which this machine's script began; None if checkpoints do
            not matter.
        must_decide: whether to decide without the machines that are still starting.

    Example:
        >>> seed_machine_from_peers({1: Peer("training", first_step=800)}, 0, 0, 0, False)
        1
    """
    steps = {m: peer.first_step for m, peer in peers.items() if peer.state in RUNNING}
    steps[machine] = first_step or 0
    if first_step is None:
        return default if default in steps else min(steps)
    if steps.get(default, 0) > 0:
        return default
    if min(steps.values()) < 0 and not must_decide:  # -1: that script has not begun yet.
        return None
    return max(steps, key=lambda m: (steps[m], m == default, -m))
