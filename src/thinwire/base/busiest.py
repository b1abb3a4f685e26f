"""Defines "fewer bytes than DDP" for every log, report, plan and benchmark.

    a machine's link  the bytes that its ranks sent to other machines, or those that they received
                      from other machines, whichever is larger
    the busiest link  the largest of these among all machines; a master or hub counts as one
    DDP's link        4 d + steps x 2 (N - 1) / N x 4 d
    times fewer       DDP's link / the busiest link

A link carries both directions at once, and a round ends when the busiest link is done. So this
figure, unlike a sum or a mean over workers, says how much sooner the transfer finishes.

The ranks of a site count as one machine. If a whole run is on one machine, as a demo or a test
is, each rank counts as a machine.

DDP sums float32 gradients by a ring all-reduce at every step, and broadcasts the model once when it
starts. The ring passes each machine's link once. N is the number of workers: for sites that is the
least that DDP can send, by summing inside each site first.

Start-up counts on both sides, as a network interface would count it. thinwire sends a first model
only if the workers' models differ, whereas DDP by default sends it even if they are equal. That
raises the figure by at most one part in `steps`: 4 % in three rounds of 8 steps. DDP's broadcast
counts as one copy, the least that any way of broadcasting puts on a link.

A live run (`Stats`) also counts the program's own collectives on its link, and not on DDP's, so
that it claims no saving which those collectives cancel. Where DDP would send sparse or 16-bit
gradients, DDP's figure is reduced accordingly.

The papers count something else: each worker's own updates, once, against a float32 gradient at
every step. That "uplink figure" (`Stats.fewer`) leaves out copies, replies and start-up. It is
shown only under that name.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class SharedLink:
    """Describes the ranks that share a network link with this rank; by default there are none.

    Args:
        near: the workers on this machine, including this rank's; () if there is no other worker.
        site: the number of ranks of each worker.
        replica: a worker's number of parameters divided by the number in this rank's shard.
        workers: the number of workers in the run; 0 if it is only known from the rounds.
        ring: whether this rank's sends, and whether its receives, cross the link in a ring of all
            workers.
    """

    near: tuple[int, ...] = ()
    site: int = 1
    replica: float = 1.0
    workers: int = 0
    ring: tuple[bool, bool] = (True, True)

    @property
    def ranks(self) -> int:
        """The number of ranks that share the link."""
        return max(1, len(self.near)) * self.site

    def __str__(self) -> str:
        if self.ranks == 1:
            return "This worker's link"
        return f"The link of this {'machine' if self.near else 'worker'}'s {self.ranks} ranks"


def ring_bytes(n: int, N: int) -> int:
    """Returns the bytes that each of N workers sends, and receives, to all-reduce n bytes.

    Example:
        >>> ring_bytes(4000, 2), ring_bytes(4000, 4)
        (4000, 6000)
    """
    return 2 * (N - 1) * n // N if N > 1 else 0


def ddp_link(d: int, N: int, steps: float) -> int:
    """Returns the bytes on each of DDP's links, start-up included; 0 for one worker.

    Args:
        d: the number of parameters.
        N: the number of workers.
        steps: the number of steps that each worker takes.

    Example:
        >>> ddp_link(1000, 4, steps=10)
        64000
    """
    return 4 * d + ring_bytes(round(4 * d * steps), N) if N > 1 else 0


def times_fewer(link: float, ddp: float) -> float | None:
    """Returns how many times fewer bytes a link carried than DDP's; None if either carried none.

    Example:
        >>> times_fewer(640, ddp_link(1000, 4, steps=10)), times_fewer(0, 64000)
        (100.0, None)
    """
    return ddp / link if link and ddp else None


def format_times(times: float) -> str:
    """Formats a factor with three significant digits, never in scientific notation.

    Example:
        >>> format_times(8.479), format_times(34.14), format_times(1234.5)
        ('8.48', '34.1', '1234')
    """
    return f"{times:.0f}" if times >= 100 else f"{times:.3g}"


def fewer_or_more(times: float) -> str:
    """Formats a result of `times_fewer` as a phrase that compares the traffic with DDP's.

    Example:
        >>> fewer_or_more(258.2), fewer_or_more(0.5), fewer_or_more(1.0)
        ('258 times fewer bytes than DDP', '2 times more bytes than DDP', 'as many bytes as DDP')
    """
    factor = format_times(max(times, 1 / times))
    if factor == "1":
        return "as many bytes as DDP"
    return f"{factor} times {'fewer' if times > 1 else 'more'} bytes than DDP"
