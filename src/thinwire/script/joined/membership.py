"""Who takes part in a run: whom its rounds wait for, who has left, and whether it has ended.

This reads the launcher's view and the round metadata. It has no clock, and no store.
"""

from __future__ import annotations

from thinwire.base.log import LOG
from thinwire.base.warning import log_warning
from thinwire.bucket.layout import RoundManifest
from thinwire.bucket.manifests import (
    DEFAULT_WAIT,
)
from thinwire.bucket.membership import RoundMembership
from thinwire.bucket.metadata import RoundMetadata
from thinwire.script.joined.channel import RUNNING, Channel, ClusterView
from thinwire.script.joined.environment import MachineId
from thinwire.script.joined.peers import (
    Peers,
    PeerTracker,
    excused,
    longest_scripts,
    partners,
)
from thinwire.script.joined.run_state import (
    Metadata,
    RunState,
    has_ended,
    most_advanced_of,
    repeats_own_end,
)
from thinwire.script.joined.split.plans import SharePlan

PAUSE_TIMEOUT = 10.0
"""Seconds for which a round waits for a machine that takes no steps, as in an evaluation."""


class MachineMembership:
    """What one machine knows of the others in one optimizer's rounds.

    Args:
        identity: this machine's.
        channel: to its launcher; None if that runs on another host.
        folder: that of the rounds' phase.

    Attributes:
        left_out: the machines that take no part, by speeds that the user has set.
        stragglers: those that are not waited for; their updates count when they come.
        takers: those that have a share, if steps are split.
        waited: the seconds for which the present round has waited.
        was_last_round: whether `thinwire stop` has made the latest round the last.
    """

    def __init__(self, identity: MachineId, channel: Channel | None, folder: str) -> None:
        self.identity = identity
        self.channel = channel
        self.folder = folder
        self.left_out: set[int] = set()
        self.stragglers: set[int] = set()
        self.takers: set[int] = set()
        self.waited = 0.0
        self.was_last_round = False
        self._machine = identity.machine
        self._tracker = PeerTracker(identity.machine, identity.machines)
        self._last_steps: dict[int, int] = {}
        self._latest: Metadata = {}
        self._with_samples: set[int] = set()

    @property
    def view(self) -> ClusterView:
        """What the launcher has read last."""
        return ClusterView({}) if self.channel is None else self.channel.view()

    @property
    def peers(self) -> Peers:
        """The heartbeats of the other machines."""
        return self.view.peers

    @property
    def size(self) -> int:
        """How many machines the run has; an elastic one, just now."""
        if self.identity.is_elastic:
            return 1 + len(partners(self.peers, self.folder))
        return self.identity.machines

    @property
    def lacks_share(self) -> bool:
        """Whether other machines take all samples of split steps."""
        return bool(self.takers) and self._machine not in self.takers

    def is_running(self, machine: int) -> bool:
        """Returns True unless a heartbeat shows that a machine has ended."""
        peers = self.peers
        return machine not in peers or peers[machine].state in RUNNING

    def is_at_start(self, machine: int) -> bool:
        """Returns whether a machine takes part in the start of a new run."""
        if self.identity.is_elastic:
            return machine in {self._machine, *partners(self.peers, self.folder)}
        return self.is_running(machine)

    def follow(self, plan: SharePlan) -> None:
        """Takes the newest shares. Nobody waits for a machine that has none."""
        self.takers = set(plan.takers)
        # A machine that loses its share has samples until it has timed a step under that plan.
        finishing = {
            machine
            for machine, each in self._latest.items()
            if not (each.idle or (each.plan == plan.number and any(each.split)))
        }
        self._with_samples = self.takers | (finishing & {*plan.members})
        self.stragglers = set(range(len(plan.shares))) - self._with_samples

    def still_running(self, metadata: Metadata) -> Metadata:
        """Leaves out machines that have ended since they posted, unless all have."""
        return {m: each for m, each in metadata.items() if self.is_running(m)} or metadata

    # The decision of a round.

    def expected(
        self, ranks: set[int], members: RoundMembership, waited: float, took: float
    ) -> set[int]:
        """Returns whom a round waits for, after local steps that `took` so many seconds."""
        too_slow = self.left_out | self.stragglers
        if self.channel is None:
            return ranks - too_slow
        self.waited = waited
        peers = self.peers
        if self.lacks_share:  # A round without them would have no samples.
            at_work = {m for m, p in peers.items() if p.state == "training" and not p.is_hung}
            return (self._with_samples & at_work) - members.left
        # Machines that evaluate at the same step need not take equally long for it.
        is_long = waited > max(PAUSE_TIMEOUT, took / 4)
        return (
            self._tracker.expected(peers, ranks | self.takers, members, is_long)
            - too_slow
            - members.left
        )

    def has_ended(
        self, metadata: Metadata, last: RoundManifest | None, members: RoundMembership, H: int = 1
    ) -> bool:
        """Returns whether the model is final for the scripts with this metadata."""
        if has_ended(metadata, last, members.left, H):
            return True
        # Of several machines at the last step, a manifest names one, which may have failed since.
        advanced = most_advanced_of(last)
        if (
            last is None
            or advanced is None
            or self._last_steps.get(self._machine, 0) >= advanced.step
        ):
            return False
        finished = members.left & {*last.ranks} & longest_scripts(self.peers)
        return bool(finished) and all(each.step <= advanced.step for each in metadata.values())

    def comes_after_end(
        self, own: RoundMetadata, last: RoundManifest | None, members: RoundMembership
    ) -> bool:
        """Returns whether the model is final for the script that has just joined."""
        # Machines that all start again may mean to train for longer.
        is_saved = any(peer.state == "finished" for peer in self.peers.values())
        if is_saved and repeats_own_end(self._machine, own.step, last, members.left):
            return True
        return self.has_ended({self._machine: own}, last, members)

    # What a round shows.

    def take_round(
        self, state: RunState, own: RoundMetadata, manifest: RoundManifest, metadata: Metadata
    ) -> None:
        """Writes into the run state what a round shows in which this machine has posted."""
        self._latest = metadata
        self._last_steps |= {machine: each.step for machine, each in metadata.items()}
        state.finished_earlier = {
            machine: step
            for machine, step in self._last_steps.items()
            if machine in manifest.left and machine not in metadata and step < own.step
        }
        others = (each for machine, each in metadata.items() if machine != self._machine)
        state.join_blocks = [each.block for each in others if each.block]
        steps = {each.step for each in metadata.values()}
        state.steps_differ = len(steps) > 1 or 0 < len(metadata) < self.size
        epochs = [each.epoch for each in (own, *metadata.values())]
        state.shares_epochs = all(epoch and epoch == epochs[0] for epoch in epochs)
        self.was_last_round = any(each.stop for each in metadata.values())
        self._tracker.take(metadata)

    def read_launcher(self, state: RunState, last: RoundManifest | None) -> None:
        """Writes into the run state what the launcher knows at the end of a round."""
        if self.channel is None:
            return
        if self.was_last_round:
            self.channel.halt()
        state.is_stopping = self.channel.is_stopping()
        if last is not None and not self.takers:  # Else the others take an absent one's share.
            state.away = self._tracker.away(self.peers, {*last.ranks, *last.left})

    def excused(self) -> set[int]:
        """Returns the machines whose absence the log has explained already."""
        is_early = self.waited < DEFAULT_WAIT / 2
        return excused(self.peers, is_early) | self.left_out | self.stragglers | self.takers

    def log_changes(self, round: int, manifest: RoundManifest, last: RoundManifest | None) -> None:
        """Logs which other machines have come into a round, or have dropped out unexplained."""
        if self.takers:
            return  # The line on the new shares names them.
        # Before a stop the run may have had more machines.
        before = {
            machine for machine in (last or manifest).ranks if machine < self.identity.machines
        }
        explained = {*manifest.ranks, *manifest.left, *self.excused(), self._machine}
        for machine in sorted(before - explained):
            log_warning(
                "machine-away",
                "round %d: machine %d has sent nothing in time, and the others train on. If it has "
                "stopped, the same command brings it back", round, machine,
            )  # fmt: skip
        for machine in sorted({*manifest.ranks} - before - {self._machine} - self.stragglers):
            LOG.info("round %d: machine %d takes part again", round, machine)
