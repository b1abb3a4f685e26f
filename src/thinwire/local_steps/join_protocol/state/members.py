"""Tracks a run's members: which machines a round waits for, which have left, and the run's end.

This reads the launcher's view and the round metadata. It has no clock, and no store.
"""

from __future__ import annotations

from collections.abc import Mapping

from thinwire.base.log import LOG
from thinwire.base.warning import log_warning
from thinwire.coordination.machine.channel import RUNNING, Channel, ClusterView, Peer
from thinwire.coordination.machine.identity import MachineId
from thinwire.coordination.membership.peers import (
    Peers,
    at_work,
    excused_machines,
    longest_scripts,
    partners,
)
from thinwire.coordination.plans.plan import FEWER
from thinwire.coordination.plans.planner import Assignment
from thinwire.coordination.store.layout import DEFAULT_WAIT, RoundManifest
from thinwire.local_steps.join_protocol.state.run_state import (
    Metadata,
    RunState,
    has_ended,
    most_advanced_machine,
    repeats_own_end,
)
from thinwire.local_steps.store_rounds.membership import RoundMembership
from thinwire.local_steps.store_rounds.metadata import RoundMetadata

PAUSE_TIMEOUT = 10.0
"""Seconds for which a round waits for a machine that takes no steps, as in an evaluation."""


class PeerTracker:
    """Decides which other machines this machine's rounds wait for.

    A heartbeat lags by a second or two, and rounds may be shorter. So round metadata names the
    incarnation of its machine: a heartbeat that still says "starting" then belongs to a machine
    that takes part.

    Args:
        machine: this machine's number.
        machines: the number of machines in the run.
    """

    def __init__(self, machine: int, machines: int) -> None:
        self._machine = machine
        self._machines = machines
        # The incarnation of each machine that has sent an update, and this machine's step then.
        self._incarnations: dict[int, int] = {}
        self._step = 0

    def take(self, metadata: Mapping[int, RoundMetadata]) -> None:
        """Records the metadata of a round in which this machine has taken part."""
        self._incarnations |= {
            machine: entry.sender.incarnation for machine, entry in metadata.items()
        }
        if self._machine in metadata:
            self._step = metadata[self._machine].script.step

    def expected(
        self, peers: Peers, candidates: set[int], members: RoundMembership, is_long: bool
    ) -> set[int]:
        """Returns the machines that a round waits for.

        Args:
            peers: the heartbeats of the other machines.
            candidates: the machines that have taken part, or have just arrived.
            members: the round's membership.
            is_long: whether the round has waited long enough for a machine that has paused.
        """
        running = {machine: peer for machine, peer in peers.items() if peer.state in RUNNING}
        if not (self._incarnations or any(peer.has_rounds for peer in running.values())):
            # The run begins, or begins again. Else the quickest machine would get ahead for good.
            return {*running} - members.left

        def will_come(machine: int, peer: Peer) -> bool:
            has_sent = self._incarnations.get(machine) == peer.incarnation
            is_new = peer.state == "starting" or machine in self._incarnations
            if is_new and not has_sent and machine not in members.arrived:
                return False
            # After a pause at its last step, a machine saves its model, so that must be in sync.
            pauses_before_end = 0 < peer.idle_at < max(peer.steps, self._step)
            return not (is_long and pauses_before_end)

        return {m for m in candidates if m in running and will_come(m, running[m])}

    def away(self, peers: Peers, present: set[int]) -> list[int]:
        """Returns the machines that are not `present` in a round, and have stopped."""
        absent = set(range(self._machines)) - present - {self._machine}
        return sorted(m for m in absent if m not in peers or peers[m].state not in RUNNING)


class MachineMembership:
    """One machine's view of the other machines in one optimizer's rounds.

    Args:
        identity: this machine's identity.
        channel: the channel to the launcher; None if the launcher runs on another host.
        folder: the folder of the rounds' phase.
        assignment: the run's first or latest assignment.

    Attributes:
        assignment: the assignment as of the last round.
        takes_over: whether the others take over the share of a machine that is away, so that any
            one machine can finish the training.
        waited: the seconds for which the present round has waited.
        was_last_round: whether `thinwire stop` has made the latest round the last.
    """

    def __init__(
        self, identity: MachineId, channel: Channel | None, folder: str, assignment: Assignment
    ) -> None:
        self.identity = identity
        self.channel = channel
        self.folder = folder
        self.assignment = assignment
        self.takes_over = assignment.newest.splits_steps or identity.is_elastic
        self.waited = 0.0
        self.was_last_round = False
        self._machine = identity.machine
        self._tracker = PeerTracker(identity.machine, identity.machines)
        self._last_steps: dict[int, int] = {}
        # Each machine's last step, like `_last_steps`, but including replayed rounds.
        self._seen_steps: dict[int, int] = {}

    @property
    def view(self) -> ClusterView:
        """The launcher's latest view of the run."""
        return ClusterView({}) if self.channel is None else self.channel.view()

    @property
    def peers(self) -> Peers:
        """The heartbeats of the other machines."""
        return self.view.peers

    @property
    def size(self) -> int:
        """The number of machines in the run; for an elastic run, the current number."""
        if self.identity.is_elastic:
            return 1 + len(partners(self.peers, self.folder))
        return self.identity.machines

    @property
    def lacks_share(self) -> bool:
        """Whether other machines take all samples of split steps."""
        return self.takes_over and not self.assignment.newest.shares[self._machine]

    @property
    def is_dropped(self) -> bool:
        """Whether the run is faster without this machine, and has had its last samples."""
        is_fewer = self.assignment.newest.how == FEWER
        return is_fewer and self.lacks_share and self._machine in self.not_awaited

    @property
    def trains_for_all(self) -> bool:
        """Whether the run has dropped all other machines, and has had their last samples."""
        plan = self.assignment.newest
        awaited = [*self.assignment.awaited]
        return plan.how == FEWER and plan.active_machines == awaited == [self._machine]

    @property
    def incarnations(self) -> set[tuple[int, int]]:
        """The number and the incarnation of each other machine that runs."""
        return {(m, peer.incarnation) for m, peer in self.peers.items() if peer.state in RUNNING}

    @property
    def is_excluded(self) -> bool:
        """Whether the speed that the user has set leaves this machine no batch of its own."""
        return not (self.takes_over or self.assignment.newest.shares[self._machine])

    @property
    def active_machines(self) -> set[int]:
        """The machines that share each step; none if each has a shard of its own."""
        return set(self.assignment.newest.active_machines) if self.takes_over else set()

    @property
    def not_awaited(self) -> set[int]:
        """The machines whose updates only count if they come in time."""
        return set(range(self.identity.machines)) - {*self.assignment.awaited}

    def is_running(self, machine: int) -> bool:
        """Returns True unless a heartbeat shows that a machine has ended."""
        peers = self.peers
        return machine not in peers or peers[machine].state in RUNNING

    def is_at_start(self, machine: int) -> bool:
        """Returns whether a machine takes part in the start of a new run."""
        if self.identity.is_elastic:
            return machine in {self._machine, *partners(self.peers, self.folder)}
        return self.is_running(machine)

    def still_running(self, metadata: Metadata) -> Metadata:
        """Leaves out machines that have ended since they posted, unless all have."""
        return {m: entry for m, entry in metadata.items() if self.is_running(m)} or metadata

    # The decision of a round.

    def expected(
        self, ranks: set[int], members: RoundMembership, waited: float, steps_seconds: float
    ) -> set[int]:
        """Returns the machines that a round waits for; its local steps took `steps_seconds`."""
        too_slow = self.not_awaited
        if self.channel is None:
            return ranks - too_slow
        self.waited = waited
        peers = self.peers
        if self.lacks_share:  # A round without them would have no samples.
            return ({*self.assignment.awaited} & at_work(peers)) - members.left
        # Machines that evaluate at the same step need not take equally long for it.
        is_long = waited > max(PAUSE_TIMEOUT, steps_seconds / 4)
        return (
            self._tracker.expected(peers, ranks | self.active_machines, members, is_long)
            - too_slow
            - members.left
        )

    def has_ended(
        self, metadata: Metadata, last: RoundManifest | None, members: RoundMembership, H: int = 1
    ) -> bool:
        """Returns whether the model is final for the scripts with this metadata."""
        if has_ended(metadata, last, members.left, H):
            return True
        if self._repeats_finished_steps(metadata, last, members.left - metadata.keys()):
            return True
        if last is not None and members.left & {*last.ranks} and self._has_no_new_steps(metadata):
            # A machine has saved the last round's model, which a final flush would only change.
            return True
        # Of several machines at the last step, a manifest names one, which may have failed since.
        advanced = most_advanced_machine(last)
        if (
            last is None
            or advanced is None
            or self._last_steps.get(self._machine, 0) >= advanced.step
        ):
            return False
        finished = members.left & {*last.ranks} & longest_scripts(self.peers)
        return bool(finished) and all(
            entry.script.step <= advanced.step for entry in metadata.values()
        )

    def _has_no_new_steps(self, metadata: Metadata) -> bool:
        """Returns whether every script is still at the step of its previous round."""
        return all(entry.script.step == self._last_steps.get(m) for m, entry in metadata.items())

    def _repeats_finished_steps(
        self, metadata: Metadata, last: RoundManifest | None, left: set[int]
    ) -> bool:
        """Returns whether a machine has saved its model after these steps, though another leads.

        A slower machine never leads by a few steps, nor does an idle one. Of two machines at the
        same step, only one does.
        """
        advanced = most_advanced_machine(last)
        if advanced is None:
            return False
        end = max((self._seen_steps.get(machine, 0) for machine in left), default=0)
        return end >= max([1, advanced.step, *(entry.script.step for entry in metadata.values())])

    def comes_after_end(
        self, local_metadata: RoundMetadata, last: RoundManifest | None, members: RoundMembership
    ) -> bool:
        """Returns whether the model is final for the script that has just joined."""
        # Machines that all start again may mean to train for longer.
        is_saved = any(peer.state == "finished" for peer in self.peers.values())
        if is_saved and repeats_own_end(
            self._machine, local_metadata.script.step, last, members.left
        ):
            return True
        return self.has_ended({self._machine: local_metadata}, last, members)

    # What a round shows.

    def see_round(self, metadata: Metadata) -> None:
        """Records any round that this machine applies, including a replayed round."""
        self._seen_steps |= {machine: entry.script.step for machine, entry in metadata.items()}

    def take_round(
        self,
        state: RunState,
        local_metadata: RoundMetadata,
        manifest: RoundManifest,
        metadata: Metadata,
    ) -> None:
        """Updates the run state from a round in which this machine has posted."""
        self._last_steps |= {machine: entry.script.step for machine, entry in metadata.items()}
        state.finished_earlier = {
            machine: step
            for machine, step in self._last_steps.items()
            if machine in manifest.left
            and machine not in metadata
            and step < local_metadata.script.step
        }
        other_scripts = (
            entry.script for machine, entry in metadata.items() if machine != self._machine
        )
        state.join_blocks = [script.block for script in other_scripts if script.block]
        steps = {entry.script.step for entry in metadata.values()}
        state.steps_differ = len(steps) > 1 or 0 < len(metadata) < self.size
        epochs = [entry.script.epoch for entry in (local_metadata, *metadata.values())]
        state.shares_epochs = all(epoch and epoch == epochs[0] for epoch in epochs)
        self.was_last_round = any(entry.sender.stop for entry in metadata.values())
        if last_step := max((entry.script.last_step for entry in metadata.values()), default=0):
            state.last_step = last_step
        self._tracker.take(metadata)

    def read_launcher(self, state: RunState, last: RoundManifest | None) -> None:
        """Updates the run state from the launcher's view, at the end of a round."""
        if self.channel is None:
            return
        if self.was_last_round:
            self.channel.halt()
        state.is_stopping = self.channel.is_stopping()
        if last is not None and not self.takes_over:
            state.away = self._tracker.away(self.peers, {*last.ranks, *last.left})

    def excused_machines(self) -> set[int]:
        """Returns the machines whose absence the log has explained already."""
        is_early = self.waited < DEFAULT_WAIT / 2
        return excused_machines(self.peers, is_early) | self.not_awaited | self.active_machines

    def log_changes(self, round: int, manifest: RoundManifest, last: RoundManifest | None) -> None:
        """Logs which other machines have come into a round, or have dropped out unexplained."""
        if self.takes_over:
            return  # The log line about the new shares names those machines.
        # Before a stop the run may have had more machines.
        before = {
            machine for machine in (last or manifest).ranks if machine < self.identity.machines
        }
        explained = {*manifest.ranks, *manifest.left, *self.excused_machines(), self._machine}
        for machine in sorted(before - explained):
            log_warning(
                "machine-away",
                "round %d: machine %d has sent nothing in time, and the others train on. If it has "
                "stopped, the same command brings it back", round, machine,
            )  # fmt: skip
        for machine in sorted({*manifest.ranks} - before - {self._machine} - self.not_awaited):
            LOG.info("round %d: machine %d takes part again", round, machine)
