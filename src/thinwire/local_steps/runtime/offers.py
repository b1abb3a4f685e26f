"""The rule of every resume: the newest round that any rank can offer wins.

Each rank offers the saved states that it sees, whoever wrote them. States that one job wrote at one
moment form a set. A set counts if it holds one worker whole: in a site, the files of all its ranks.
A rank then receives what it needs of that set, and does not see itself, from a rank that does.

Snapshots, `state_dict`s and the checkpoints of trainers all decide here. Nothing here communicates.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple


class Offer(NamedTuple):
    """One saved state that a rank sees.

    Args:
        holder: the rank that sees it, counted over all sites.
        step: local steps done when it was saved.
        round: rounds that had finished.
        N: the number of workers then.
        rank: the worker that saved it.
        shards: the number of ranks of each worker then.
        shard: which of these saved it.
        run: the same in all states of a run, however often it resumed; "" if it is not known.
        job: the same in the states that were saved between a start and the next; "" if not known.
        exact: False if it holds only the last finished round, without the moment's local steps.
    """

    holder: int
    step: int
    round: int
    N: int = 1
    rank: int = 0
    shards: int = 1
    shard: int = 0
    run: str = ""
    job: str = ""
    exact: bool = True


@dataclass(frozen=True)
class SavedSet:
    """States of one job and one moment, of which at least one worker's are all there.

    Args:
        offers: those of the whole workers; several ranks may offer the same state.
    """

    offers: tuple[Offer, ...]

    @property
    def first(self) -> Offer:
        """Any of its offers: they agree on step, round, numbers of ranks, run and job."""
        return self.offers[0]

    @property
    def workers(self) -> list[int]:
        """The workers whose states are there, in rank order."""
        return sorted({offer.rank for offer in self.offers})

    @property
    def is_exact(self) -> bool:
        """Whether all its states hold the local steps of their moment."""
        return all(offer.exact for offer in self.offers)

    @property
    def is_complete(self) -> bool:
        """Whether as many ranks would resume from it bit-identically."""
        return self.is_exact and len(self.workers) == self.first.N


def saved_sets(offers: Iterable[Offer]) -> list[SavedSet]:
    """Returns the sets from which a run can resume, in the order of their steps.

    Example:
        >>> halves = [Offer(0, 8, 2, N=2, rank=rank, shards=2, shard=rank) for rank in range(2)]
        >>> saved_sets(halves)
        []
    """
    moments: dict[tuple[int, int, int, int, str], list[Offer]] = {}
    for o in offers:
        moments.setdefault((o.step, o.round, o.N, o.shards, o.job), []).append(o)
    sets = []
    for _, found in sorted(moments.items()):
        parts = Counter(rank for rank, _ in {(o.rank, o.shard) for o in found})
        if whole := tuple(o for o in found if parts[o.rank] == o.shards):
            sets.append(SavedSet(whole))
    return sets


def newest(sets: Sequence[SavedSet], N: int = 1, shards: int = 1) -> SavedSet:
    """Returns the set of the newest round; of several, a complete one if there is one.

    Args:
        sets: at least one.
        N: the number of workers now.
        shards: the number of ranks of each.

    Example:
        >>> both = [Offer(rank, 8, 2, N=2, rank=rank) for rank in range(2)]
        >>> newest(saved_sets([*both, Offer(1, 12, 3, N=2, rank=1)])).first.step
        12
        >>> newest(saved_sets([*both, Offer(1, 10, 2, N=2, rank=1)])).first.step
        8
    """

    def better(saved: SavedSet) -> tuple[int, bool, bool, float, bool]:
        first = saved.first
        there = len(saved.workers) / first.N
        fits = (first.N, first.shards) == (N, shards)
        return first.step, saved.is_complete, fits, there, saved.is_exact

    # By steps: a program that goes back to an earlier checkpoint counts rounds a second time.
    last = max(sets, key=better)
    complete = [s for s in sets if s.is_complete and s.first.round == last.first.round]
    return max(complete, key=better, default=last)


def of_different_runs(offers: Iterable[Offer]) -> tuple[Offer, Offer] | None:
    """Returns two offers that belong to different runs, or None if no two are known to."""
    known = list({offer.run: offer for offer in offers if offer.run}.values())
    return (known[0], known[1]) if len(known) > 1 else None


def deliveries(
    needs: Sequence[Iterable[str]], holders: Mapping[str, Sequence[int]]
) -> list[tuple[str, int, list[int]]]:
    """Returns each file that must travel, with the rank that sends it and those that receive it.

    Args:
        needs: for each rank, the names of the files that it must read.
        holders: for each name, the ranks that see that file. A name that nobody sees is left out.

    Example:
        >>> deliveries([["a"], ["a", "b"], ["a", "c"]], {"a": [0], "b": [1, 2]})
        [('a', 0, [1, 2])]
    """
    lacking: dict[str, list[int]] = {}
    for rank, names in enumerate(needs):
        for name in dict.fromkeys(names):
            if holders.get(name) and rank not in holders[name]:
                lacking.setdefault(name, []).append(rank)
    # Neighbouring ranks often share a machine.
    return [
        (name, min(holders[name], key=lambda holder: abs(holder - ranks[0])), ranks)
        for name, ranks in lacking.items()
    ]


def ranks_named(ranks: Sequence[int]) -> str:
    """Returns ranks in words.

    Example:
        >>> ranks_named([3]), ranks_named([0, 2])
        ('rank 3', 'ranks 0, 2')
    """
    more = f" and {len(ranks) - 8} more" if len(ranks) > 8 else ""
    return f"rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks[:8]))}{more}"
