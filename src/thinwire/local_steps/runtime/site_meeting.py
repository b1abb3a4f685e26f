"""Coordinates the ranks of a site before a round, and sums their counts after it."""

from __future__ import annotations

from dataclasses import dataclass, replace

from thinwire.algorithm.default_method.update import LocalSteps
from thinwire.algorithm.stats import RoundReport
from thinwire.base import host
from thinwire.errors import FrameError
from thinwire.local_steps.runtime.consistency import compares_copies, fingerprint
from thinwire.local_steps.runtime.update import plan_of
from thinwire.local_steps.worker.shared_link import added, of_machine
from thinwire.local_steps.worker.site import Named, all_in_site, local
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks import CommCoroutine


@dataclass
class SiteMeeting:
    """How the ranks of a site divide the work of one round. Without a meeting they divide nothing.

    Attributes:
        divides_evening: whether each rank orthogonalizes only some of the matrices, for all ranks.
        in_rows: whether each rank copies only its own rows for a late round. The ranks must then
            apply the round together.
        checksums: with `in_rows`, a checksum of each whole tensor if this round compares them.
    """

    divides_evening: bool = False
    in_rows: bool = False
    checksums: Named = ()

    def hold(
        self,
        worker: Worker,
        number: int,
        steps: LocalSteps,
        late: int,
        large: bool,
        buffers: bool,
    ) -> CommCoroutine[int]:
        """Compares the ranks' plans for a round; no other round may be in flight.

        Args:
            worker: this rank's worker.
            number: the round's number.
            steps: the weight decay and the writes since the last round.
            late: the number of local steps after which this rank would apply the round.
            large: whether the script has made a large write on this rank.
            buffers: whether the round treats buffers like parameters.

        Returns:
            The number of local steps after which all ranks apply the round.
        """
        site, params = worker.site, [p for _, p in worker.named]
        plain = worker.change is None and not large
        kept = all(getattr(worker.copies.of(p), "dtype", None) == local(p).dtype for p in params)
        rows = kept and site.all_hold(params) and len(worker.parts) == 1 and not buffers
        engine = site.can_use_engine(params)
        own = {"round": [late, plain, rows, engine, plan_of(worker, number, steps)]}
        # Each rank waits for the others: divided work would hang unless all have the same plan.
        infos = yield from all_in_site(own | {"lacks": worker.lead.released}, site, worker.at_site)
        if any(info["lacks"] for info in infos):
            yield from worker.gather_residual_in_site()
        self.divides_evening = plain and all(info["round"] == own["round"] for info in infos)
        # A single rank may have found a write, as after its own evaluation. If the others were late
        # and it were not, their copies would differ from then on.
        late = min(int(info["round"][0]) for info in infos)
        self.in_rows = self.divides_evening and late > 0 and rows and engine
        if self.in_rows and compares_copies(number):
            sums = ((name, int(fingerprint(local(p)), 16)) for name, p in worker.named)
            self.checksums = [(name, host.ints([each])) for name, each in sums]
        return late

    def end_division(self) -> bool:
        """Returns `divides_evening` and clears it: another attempt may run on some ranks only."""
        divided, self.divides_evening = self.divides_evening, False
        return divided


def report_of_site(worker: Worker, report: RoundReport) -> CommCoroutine[RoundReport]:
    """Returns one report for all ranks of this site together, the same on each of them.

    It also adds up the bytes of the ranks that use the same link.

    Cost: 2 communication steps of about 100 bytes inside the site, and 2 among a machine's workers.
    """
    crossed = yield from of_machine(worker.members, worker.stats, report.round)
    # Sent under the finished round's number, so that it is not mistaken for the next round's.
    at = replace(worker.at_site, round=report.round)
    own = {**report.counts(), "crossed": crossed}
    infos = yield from all_in_site(own, worker.site, at)
    if any(info.keys() != own.keys() for info in infos):
        raise FrameError(f"in this site, round {report.round}: a rank's counts cannot be read")
    worker.stats.count_link(added(infos))
    return report.of_all(infos)
