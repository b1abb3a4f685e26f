"""The model that a scenario's workers train, and the fault-free runs with which it is compared.

`baseline` is the scenario without its events. `replayed` is a fault-free run in which the same
workers are absent in the same rounds as in an elastic scenario. The difference between these two is
the price of absence; any difference between a scenario and `replayed`, to the last bit, is a loss.
"""

from __future__ import annotations

import hashlib
import json
from collections import deque
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from bench.commands.chaos.scenario import ROUNDS, N, Scenario
from thinwire.algorithm.baselines import Choco
from thinwire.algorithm.compress import QSGD, Compressor, Sign, TopK
from thinwire.algorithm.exchange import Exchange, Feedback, Gossip, Ring, Server
from thinwire.algorithm.ledger import Ledger, fold
from thinwire.algorithm.one_round import RoundState
from thinwire.algorithm.outer import Average
from thinwire.algorithm.presets import Preset, isoloco
from thinwire.algorithm.topology import RingGraph
from thinwire.cli.demos.demo.train import CLASSES, PIXELS, Digits, accuracy
from thinwire.elastic.history import History, TermId
from thinwire.local_steps.optimizer import LocalSGD
from thinwire.local_steps.runtime.round import Round
from thinwire.local_steps.runtime.update import take_lead
from thinwire.local_steps.simulate import LockStep
from thinwire.local_steps.worker.membership import Seat
from thinwire.transport.ranks.network import Network

H = 4
HIDDEN = 32
LR = 0.5
"""The learning rate of the first half; then it falls linearly to 0, so that all seeds end alike."""


def network(seed: int) -> nn.Sequential:
    """Returns the model, 64-32-10: d = 2,410 parameters."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(PIXELS, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, CLASSES))


def method(kind: str, form: str) -> Preset:
    """Returns the method of a scenario's workers: the default where all send to all."""
    if form == "gather" and kind != "ring":
        return isoloco(H)
    exchange, compressor = _of_the_papers(kind, form)
    return Preset(H=H, compressor=compressor, exchange=exchange, outer=Average())


def _of_the_papers(kind: str, form: str) -> tuple[Exchange, Compressor]:
    sparse, codes = TopK(density=0.05) >> Sign(), QSGD(bits=8, norm="max", bucket=256)
    if form == "server":
        return Server(Feedback()), sparse
    if kind == "gossip":
        plain = QSGD(bits=8, norm="max", scale="none", bucket=256)
        return (Choco(RingGraph()), codes) if form == "choco" else (Gossip(RingGraph()), plain)
    if form == "gather":
        return Ring("gather", Feedback()), sparse
    return Ring("ring" if form == "ring" else "two-phase", Feedback()), codes


def optimizer_of(scenario: Scenario, model: nn.Module, group: Any) -> LocalSGD:
    """Returns the optimizer of a worker of this scenario."""
    preset = method(scenario.kind, scenario.form)
    inner = torch.optim.SGD(model.parameters(), lr=LR)
    return LocalSGD(model, inner, group=group, seed=scenario.seed, ledger=Ledger(), **preset)


def batch(digits: Digits, step: int) -> tuple[Tensor, Tensor]:
    """Returns the batch of that local step, independent of earlier ones."""
    epoch, at = divmod(step, digits.steps)
    draw = torch.Generator().manual_seed((digits.seed * 1009 + epoch) * 1009 + digits.rank)
    order = torch.randperm(len(digits.images), generator=draw)
    size = len(digits.images) // digits.steps
    chosen = order[at * size : (at + 1) * size]
    return digits.images[chosen], digits.labels[chosen]


def backward(model: nn.Module, optimizer: LocalSGD, digits: Digits, step: int) -> None:
    """Computes the gradient of one local step, and sets the learning rate."""
    for group in optimizer.param_groups:
        # It falls to 0, so that runs settle and seeds differ less: a loss of half a point shows.
        group["lr"] = LR * min(1.0, 2.0 * (1.0 - optimizer.round / ROUNDS))
    images, labels = batch(digits, step)
    optimizer.zero_grad()
    cross_entropy(model(images), labels).backward()  # type: ignore[no-untyped-call]


def outcome(anchors: list[Tensor], digits: Digits) -> dict[str, Any]:
    """Returns the accuracy of the mean of these models, and their digest."""
    total = torch.zeros_like(anchors[0])
    for anchor in anchors:
        total += anchor
    data = b"".join(anchor.numpy().tobytes() for anchor in anchors)
    return {
        "accuracy": accuracy(network(0), total / len(anchors), digits.test),
        "digest": hashlib.sha256(data).hexdigest(),
    }


SEEDS = 16
"""How many baselines give the spread of a form."""


def baseline(scenario: Scenario, data: str, rounds: int = ROUNDS) -> dict[str, Any]:
    """Runs the scenario without its events, in this process, and returns how it ends."""
    models = [network(scenario.seed) for _ in range(N)]
    workers = [optimizer_of(scenario, m, Seat(rank, N)) for rank, m in enumerate(models)]
    cluster = LockStep(workers)
    shares = [Digits(data, rank, N, scenario.seed) for rank in range(N)]
    for step in range(H * rounds):
        for model, worker, share in zip(models, workers, shares, strict=True):
            backward(model, worker, share, step)
        cluster.step()
    return outcome([worker.anchor for worker in workers], shares[0])


def baseline_accuracies(kind: str, form: str, data: str) -> list[float]:
    """Returns the accuracies of baselines of this form, one for each seed."""
    scenarios = (Scenario(0, seed, kind, form, ()) for seed in range(SEEDS))
    return [baseline(scenario, data)["accuracy"] for scenario in scenarios]


@dataclass
class LocalSteps:
    """H local steps of one worker from one anchor.

    Args:
        life: how often the worker had been restarted.
        round: the round in which the worker was.
        step: the first of these steps, as the worker counts.
        present: the number of workers that it knew of when it began; its gains depend on that.
        monitor: its damping then, which it may have from any other worker; None to compute it.
        attempts: the attempts of that round to which it sent its update.
        notified: if it received the round's result from others, the number of workers that it
            knew of then; else 0.
    """

    life: int
    round: int
    step: int
    present: int = N
    monitor: dict[str, Any] | None = None
    attempts: set[TermId] = field(default_factory=set)
    notified: int = 0


class ReplayedWorker:
    """One worker of an elastic scenario, run again from the notes it wrote.

    Args:
        scenario: the scenario.
        rank: the worker's number.
        data: the file with the digits.
        folder: the scenario's folder, with the notes.
    """

    def __init__(self, scenario: Scenario, rank: int, data: str, folder: Path) -> None:
        self.model = network(scenario.seed)
        self.worker = optimizer_of(scenario, self.model, Seat(rank, N))
        self.digits = Digits(data, rank, N, scenario.seed)
        self.all_steps = deque(_all_steps(folder, rank))
        self._kept = folder / f"kept-{rank}-{{}}.pt"
        self._life = -1

    def begin(self, past: list[RoundState], decided: TermId) -> LocalSteps:
        """Runs the worker up to the local steps whose update that attempt used, and returns them.

        Args:
            past: the group's state after each number of rounds.
            decided: the attempt of the next round that counts.
        """
        while True:
            steps = self.all_steps.popleft()
            if steps.life != self._life:
                self._life = steps.life
                kept = torch.load(str(self._kept).format(steps.life), weights_only=True)
                exchange_state = {"residual": kept["residual"]}
            else:
                exchange_state = self.worker.worker.capture()[0].exchange_state
            self.worker.worker.restore(
                replace(deepcopy(past[steps.round]), exchange_state=exchange_state), torch.empty(0)
            )
            self._take_gains(steps)
            if steps.round == len(past) - 1 and decided in steps.attempts:
                return steps
            if steps.notified:
                self._keep_pending(steps)

    def _take_gains(self, steps: LocalSteps) -> None:
        worker = self.worker.worker
        worker.count_workers(steps.present)
        if steps.monitor is not None:
            takes = worker.monitor.catch_up(
                steps.monitor, worker.anchor, worker.site, worker.at_site
            )
            Network([takes]).run()

    def _keep_pending(self, steps: LocalSteps) -> None:
        worker = self.worker.worker
        for step in range(steps.step, steps.step + H):
            backward(self.model, self.worker, self.digits, step)
            self.worker.inner.step()
            take_lead(worker, steps.round, ())
        worker.count_workers(steps.notified)
        learned = Round.of(worker, steps.round, H, late=0, called=False).learned()
        exchange_state, _ = fold(self.worker.exchange, learned[:], worker.state.exchange_state)
        worker.restore(replace(worker.state, exchange_state=exchange_state), worker.shared.agreed)


def replayed(
    scenario: Scenario, data: str, folder: Path, history: History, left: int
) -> dict[str, Any]:
    """Runs an elastic scenario again with the same workers absent, and returns how it ends.

    Args:
        scenario: a scenario that has been played.
        data: the file with the digits.
        folder: the scenario's folder.
        history: which workers took part in each round.
        left: how many workers reached the end.
    """
    workers = [ReplayedWorker(scenario, rank, data, folder) for rank in range(N)]
    past = [workers[0].worker.worker.capture()[0]]
    for round in range(history.round):
        decided = history.decided(round)
        assert decided is not None
        there = [workers[int(name[1:])] for name in history.names(round)]
        all_steps = [who.begin(past, decided) for who in there]
        for rank, who in enumerate(there):
            members = who.worker.worker.members
            members.rank, members.N, members.size, members.run = rank, len(there), len(there), 0
        for step in range(H):
            for who, steps in zip(there, all_steps, strict=True):
                backward(who.model, who.worker, who.digits, steps.step + step)
                if step == H - 1:
                    who.worker.worker.count_workers(len(there))
            optimizers = [who.worker for who in there]
            Network([w.steps() for w in optimizers], [w.stats for w in optimizers]).run()
        past.append(there[0].worker.worker.capture()[0])
    return outcome([past[-1].anchor] * left, workers[0].digits)


def _all_steps(folder: Path, rank: int) -> Iterator[LocalSteps]:
    files = folder.glob(f"notes-{rank}-*.jsonl")
    for life, file in sorted((int(file.stem.split("-")[2]), file) for file in files):
        steps = None
        for line in file.read_text().splitlines():
            what, *facts = json.loads(line)
            if what == "began":
                if steps is not None:
                    yield steps
                steps = LocalSteps(life, *facts)
            elif steps is not None and what == "said":
                steps.attempts.add((facts[0], facts[1]))
            elif steps is not None:
                (steps.notified,) = facts
        if steps is not None:
            yield steps
