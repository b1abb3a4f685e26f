"""Seeded stories of kills, lost disks, swapped ranks and other N: the newest round survives.

The oracle never reads a snapshot. It notes what each worker held after each step, sees by their
names which files have appeared on which disk, and knows which of them it has destroyed.
"""

from __future__ import annotations

import itertools
import random
import re
import shutil
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

import thinwire as tw
from tests.local_steps.runtime.runtime_cases import adam, backward, close, net, same_bits, vector

STORIES, RESUMES = 200, 3
SPARSE = tw.qsparse_local_sgd(H=3, density=0.2)
METHODS = {
    "default": SPARSE,
    "nesterov": {**SPARSE, "outer": tw.Nesterov()},
    "downlink": {"H": 2, "compressor": tw.TopK(k=2), "exchange": tw.Server(downlink=tw.Sign())},
    "late": {**SPARSE, "late": 2},
    "fragments": {**SPARSE, "H": 4, "fragments": 2, "late": 1, "residual": "bfloat16"},
    "gossip": tw.choco_sgd(H=2),
}
NAME = re.compile(r"snapshot-(\d+)-rank-(\d+)(?:\.(\d+))?-of-(\d+)(?:x(\d+))?\.tws")


@dataclass(frozen=True)
class Moment:
    """What all workers held after a step: rounds that had finished, and each one's whole anchor."""

    round: int
    anchors: list[torch.Tensor]
    residuals: list[torch.Tensor | None]


class Life:
    """One job: N sites of S ranks, each rank with the disk that it was given."""

    def __init__(self, disks: list[Path], S: int, method: dict, every: int, seed: int) -> None:
        self.N, self.S, self.disks = len(disks) // S, S, disks
        seats = [tw.Seat(rank, self.N, shard, S) for rank in range(self.N) for shard in range(S)]
        self.nets = [net(seed) for _ in seats]
        self.workers = [
            tw.LocalSGD(m, adam(m.parameters()), group=seat, **method)
            for m, seat in zip(self.nets, seats, strict=True)
        ]
        self.cluster = tw.LockStep(self.workers)
        self.draws = [torch.Generator().manual_seed(100 * seed + n) for n in range(len(seats))]
        self.keepers = [tw.Snapshots(disk, every=every, signals=()) for disk in disks]
        each = zip(self.keepers, self.nets, self.workers, self.draws, strict=True)
        self.resumed = self.cluster.run([k.resume_talk(m, w, noise=d) for k, m, w, d in each])
        self.moments = {self.step: self.moment()}

    @property
    def step(self) -> int:
        return self.keepers[0].step

    def whole(self, site: int, part) -> torch.Tensor:
        """Puts the vectors of a site's ranks together: each has some rows of each tensor."""
        ranks = self.workers[site * self.S : (site + 1) * self.S]
        pieces = [part(w).split(list(w.worker.spans.sizes)) for w in ranks]
        return torch.cat([piece for tensor in zip(*pieces, strict=True) for piece in tensor])

    def moment(self) -> Moment:
        sites, has = range(self.N), self.workers[0].residual is not None
        return Moment(
            self.workers[0].runner.begun,
            [self.whole(site, lambda w: w.anchor) for site in sites],
            [self.whole(site, lambda w: w.residual) if has else None for site in sites],
        )

    def train(self, steps: int) -> None:
        for _ in range(steps):
            for number, model in enumerate(self.nets):
                backward(model, number // self.S, self.step)
                torch.rand(1, generator=self.draws[number])
            self.cluster.step()
            self.cluster.run([keeper.after_step_talk() for keeper in self.keepers])
            self.moments[self.step] = self.moment()
            for keeper in self.keepers:
                keeper._writing.wait()

    def end(self, fates: list[str]) -> None:
        errors = {"ends": None, "killed": KeyboardInterrupt(), "bereft": tw.PeerLost(0, "closed")}
        for keeper, fate in zip(self.keepers, fates, strict=True):
            keeper.__exit__(None, errors[fate], None)


class Oracle:
    """Knows for each file on a disk which life wrote it, and what the workers held then."""

    def __init__(self, top: Path) -> None:
        self.top = top
        self.known: dict[Path, tuple[int, Life]] = {}
        self.spoiled: set[Path] = set()

    def look(self, life: Life | None) -> None:
        now = {file: file.stat().st_ino for file in self.top.glob("*/snapshot-*.tws")}
        new = {f: (n, life) for f, n in now.items() if self.known.get(f, (None,))[0] != n}
        self.known = {f: held for f, held in self.known.items() if f in now} | new
        self.spoiled -= new.keys()

    def survivors(self, disks: list[Path]) -> dict[tuple[Life, int], list[int]]:
        """Returns the sites that are whole on these disks, for each life and step."""
        found = set()
        for file, (_, life) in self.known.items():
            if file.parent in disks and file not in self.spoiled:
                step, site, shard = (int(n or 0) for n in NAME.fullmatch(file.name).groups()[:3])
                found.add((life, step, site, shard))
        whole: dict[tuple[Life, int], list[int]] = {}
        for (life, step, site), shards in Counter(each[:3] for each in found).items():
            if shards == life.S:
                whole.setdefault((life, step), []).append(site)
        return whole


def check(life: Life, survivors: dict[tuple[Life, int], list[int]], in_step: bool) -> None:
    """Fails unless a life has resumed from the newest round of these, with its model."""
    newest = max(old.moments[step].round for old, step in survivors)
    assert [w.runner.begun for w in life.workers] == [newest] * len(life.workers)
    assert [keeper.step for keeper in life.keepers] == [life.step] * len(life.keepers)
    now, errors = life.moment(), []
    for (old, step), sites in survivors.items():
        if step != life.step or (then := old.moments[step]).round != newest:
            continue
        try:
            mean = torch.stack([then.anchors[site] for site in sites]).mean(0)
            for site, anchor in enumerate(now.anchors):
                if in_step:
                    same_bits(anchor, then.anchors[0])
                elif not (len(sites) == old.N == life.N and anchor.equal(then.anchors[site])):
                    close(anchor, mean, 1e-5)
            if in_step:
                kept = sum(then.residuals[site] for site in sites) / old.N
                # A residual in bfloat16 is rounded when it is shared out.
                close(sum(now.residuals) / life.N, kept, 1e-3)
            break
        except AssertionError as error:
            errors.append(error)
    else:
        raise AssertionError(f"no set of step {life.step} has this state: {errors}")
    assert len({bytes(d.get_state().numpy()) for d in life.draws}) == len(life.draws)


def story(seed: int, top: Path) -> None:
    """Plays a story until it has resumed `RESUMES` times from a saved round."""
    dice, oracle, resumes = random.Random(seed), Oracle(top), 0
    name, every = dice.choice(list(METHODS)), dice.choice([1, 2, 5])
    machines = [top / f"disk{n}" for n in range(dice.choice([1, 2, 3, 4, 4]))]
    N, S, made = dice.randint(2, 4), dice.choice([1, 1, 2]), len(machines)
    for number in itertools.count():
        if resumes == RESUMES:
            break
        disks = [machines[rank % len(machines)] for rank in range(N * S)]
        survivors, before = oracle.survivors(disks), {f: f.read_bytes() for f in oracle.known}
        if not survivors and any(file.parent in disks for file in before):
            with pytest.raises(tw.SnapshotError, match="none can be read"):
                Life(disks, S, METHODS[name], every, number)
            assert all(file.read_bytes() == held for file, held in before.items())
            for machine in machines:
                shutil.rmtree(machine, ignore_errors=True)
            oracle.look(None)
            before = {}
        life = Life(disks, S, METHODS[name], every, number)
        if survivors:
            check(life, survivors, name != "gossip")
            resumes += 1
        else:
            assert life.resumed == [None] * len(disks)
            # A new run begins, and disks of the old one would be refused beside its own.
            for machine in set(machines) - set(disks):
                shutil.rmtree(machine, ignore_errors=True)
        assert all(file.exists() for file in before if file.parent in disks)
        oracle.look(life)
        life.train(dice.randint(1, 11))
        for site in range(N):
            same_bits(vector(life.nets[site * S]), vector(life.nets[site * S + S - 1]))
        fates = [dice.choice(["killed", "bereft", "bereft"]) for _ in disks]
        life.end(["ends"] * len(disks) if dice.random() < 0.2 else fates)
        oracle.look(life)
        # A rank that has lost a peer leaves its last finished round on its disk.
        for disk, fate in zip(disks, fates, strict=True):
            held = [
                (old, NAME.fullmatch(f.name)) for f, (_, old) in oracle.known.items()
                if f.parent == disk
            ]  # fmt: skip
            rounds = [old.moments[int(found[1])].round for old, found in held]
            assert fate != "bereft" or max(rounds, default=0) >= life.moment().round
        if dice.random() < 0.3 and oracle.known:
            # A rank died while it wrote, or its disk has altered the file.
            file = max(sorted(oracle.known), key=lambda f: (f.name[:21], dice.random()))
            with file.open("r+b") as opened:
                opened.truncate(file.stat().st_size // 2)
            oracle.spoiled.add(file)
        for place, machine in enumerate(machines):
            if len(machines) > 1 and dice.random() < 0.25:
                shutil.rmtree(machine, ignore_errors=True)
                machines[place], made = top / f"disk{made}", made + 1
        oracle.look(None)
        if dice.random() < 0.5:
            dice.shuffle(machines)
        if dice.random() < 0.4:
            N, S = dice.randint(1, 4), dice.choice([1, 1, 2])


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(STORIES))
def test_a_story_resumes_from_the_newest_round_that_survived(seed: int, tmp_path: Path) -> None:
    story(seed, tmp_path)


def test_the_oracle_notices_an_older_round_and_another_model(tmp_path: Path) -> None:
    first, disks = Life([tmp_path / "a"] * 2, 1, SPARSE, 1, 0), [tmp_path / "a"] * 2
    first.train(6)
    first.end(["ends"] * 2)
    (oracle := Oracle(tmp_path)).look(first)
    survivors = oracle.survivors(disks)
    for file in (tmp_path / "a").glob("snapshot-*6-*"):
        file.unlink()
    (again := Life(disks, 1, SPARSE, 1, 1)).end(["killed"] * 2)
    with pytest.raises(AssertionError):
        check(again, survivors, in_step=True)
    check(again, older := {(first, 3): [0, 1]}, in_step=True)
    again.workers[1].worker.anchor[0] += 1
    with pytest.raises(AssertionError, match="no set of step 3 has this state"):
        check(again, older, in_step=True)
