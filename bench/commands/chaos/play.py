"""Plays scenarios: starts their workers, causes the faults, and measures the result.

Only `chaos` starts this program. It reads a scenario from each line of standard input and
writes its result to standard output; or it reads an exchange's kind and form, and writes how
accurate fault-free runs of it end. It has loaded everything and has no threads, so that forked
processes work, and whatever happens it leaves no process behind.
"""

from __future__ import annotations

import itertools
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from bench.commands.chaos.baseline import baseline, baseline_accuracies, method, outcome, replayed
from bench.commands.chaos.hosts import Hosts
from bench.commands.chaos.scenario import (
    DEADLINE,
    KINDS,
    LINK,
    ROUNDS,
    Event,
    N,
    Scenario,
    draw_scenario,
)
from bench.commands.chaos.worker import STOPPED, Job, run_worker
from bench.commands.forking import ForkingLauncher
from thinwire.algorithm.ledger import conservation_error
from thinwire.base.platforms import linux
from thinwire.cli.demos.demo.train import Digits, save_digits
from thinwire.elastic.history import History
from thinwire.errors import ThinwireError
from thinwire.kernels import cpu
from thinwire.snapshots.content import LAST_ROUND, head_of
from thinwire.snapshots.folder import File, folder_of

TICK = 0.01
"""Seconds between two checks of the workers."""
LIMIT = 120.0
"""Seconds after which a scenario counts as failed."""
RESTARTS = 8
FATAL = ("kill", "exit", "flip", "short")


@dataclass
class ScenarioRun:
    """The state of a scenario while it runs.

    Args:
        scenario: the scenario.
        folder: the scenario's own folder.
        hosts: the hosts of the workers, if they are in network namespaces.
        lives: how often each worker was started.
        links: the time until which each link is slow or cut; 0 once it is restored.
        ended: whether the scenario ended as it should.
        why: the reason if it did not.
    """

    scenario: Scenario
    folder: Path
    hosts: Hosts | None = None
    lives: dict[int, int] = field(default_factory=dict)
    links: dict[Event, float] = field(default_factory=dict)
    ended: bool = True
    why: str | None = None

    def fail(self, why: str) -> None:
        """Marks the scenario as failed; the first reason is kept."""
        self.ended, self.why = False, self.why or why

    def happened(self, who: int) -> list[Event]:
        """Returns the events of a worker that have happened, the latest at the end."""
        return [
            e
            for e in self.scenario.events
            if e.who == who and (self.folder / f"struck-{e.who}-{e.round}").exists()
        ]


def play(launcher: ForkingLauncher, scenario: Scenario, data: str, folder: Path) -> dict[str, Any]:
    """Plays one scenario and returns its result.

    Args:
        launcher: forks the workers.
        scenario: the scenario.
        data: the file with the digits.
        folder: where the scenario's own folder is made.
    """
    began = time.monotonic()
    with Hosts(N) if scenario.hosts else nullcontext() as hosts:
        run = ScenarioRun(scenario, folder / f"story-{scenario.number}", hosts)
        run.folder.mkdir()
        try:
            (_play_elastic if scenario.kind == "elastic" else _play_group)(launcher, run, data)
        finally:
            launcher.end(launcher.alive)
    seconds = time.monotonic() - began
    expected = launcher.result_of(lambda: baseline(scenario, data), run.folder)
    result = {
        "story": scenario.number,
        "seed": scenario.seed,
        "ended": run.ended,
        "seconds": round(seconds, 2),
        "accuracy": None,
        "calm_accuracy": expected["accuracy"],
        "conservation_error": None,
        "kind": scenario.kind,
        "form": scenario.form,
        "events": [vars(event) for event in scenario.events],
        "hosts": scenario.hosts,
        "starts": sum(run.lives.values()),
        "why": run.why,
    }
    if run.ended:
        result |= _measure(launcher, run, data, expected)
    left = launcher.left_over()
    result["left_over"] = left
    if run.ended and not left:
        shutil.rmtree(run.folder)
    return result


def _measure(
    launcher: ForkingLauncher, run: ScenarioRun, data: str, expected: dict[str, Any]
) -> dict[str, Any]:
    there = expected
    if run.scenario.kind == "elastic":
        try:
            there = launcher.result_of(lambda: replay(run, data), run.folder)
        except ThinwireError as error:
            run.fail(f"no fault-free run with the same workers absent could be made: {error}")
            return {"ended": run.ended, "why": run.why}
    return measure(run, Digits(data, 0, N, run.scenario.seed), expected, there)


def _start(launcher: ForkingLauncher, run: ScenarioRun, rank: int, data: str, address: str) -> int:
    life = run.lives.get(rank, 0)
    run.lives[rank] = life + 1
    hosts = run.hosts
    host = "127.0.0.1" if hosts is None else hosts.address(rank)
    job = Job(run.scenario, rank, life, run.folder, data, address, host)

    def work() -> int:
        if hosts is not None:
            hosts.enter(rank)
        return run_worker(job)

    return launcher.fork(work, run.folder / f"worker-{rank}.log")


def _play_group(launcher: ForkingLauncher, run: ScenarioRun, data: str) -> None:
    until, damaged = time.monotonic() + LIMIT, set[Event]()
    for attempt in range(RESTARTS):
        address = str(run.folder / f"group-{attempt}")
        ranks = {_start(launcher, run, rank, data, address): rank for rank in range(N)}
        codes = _watch_group(launcher, run, ranks, until)
        if codes is None:
            return run.fail(f"it had not ended after {LIMIT:.0f} s")
        if all(code == 0 for code in codes):
            return None
        if not run.scenario.events or not any(run.happened(rank) for rank in range(N)):
            return run.fail(f"its workers ended with {codes}, though nothing had been done to them")
        snapshots = run.folder / "snapshots"
        _keep_complete_sets(snapshots)
        for event in itertools.chain.from_iterable(run.happened(rank) for rank in range(N)):
            if event.what in ("flip", "short") and event not in damaged:
                damaged.add(event)
                _damage_snapshot(snapshots, event)
        _keep_complete_sets(snapshots)
    return run.fail(f"it had to be started {RESTARTS} times")


def _watch_group(
    launcher: ForkingLauncher, run: ScenarioRun, ranks: dict[int, int], until: float
) -> list[int] | None:
    """Returns all exit codes, or None after the limit; like torchrun, it ends all if one fails."""
    codes: dict[int, int] = {}
    wake: dict[int, float] = {}
    while len(codes) < len(ranks):
        if time.monotonic() > until:
            return None
        for pid, code in launcher.poll().items():
            codes[ranks[pid]] = code
        if any(code not in (0, STOPPED) for code in codes.values()):
            launcher.end(set(ranks))
            return [codes.get(rank, -9) for rank in range(N)]
        _resume(launcher, run, ranks, wake)
        _set_links(run)
        time.sleep(TICK)
    return [codes[rank] for rank in range(N)]


def _resume(
    launcher: ForkingLauncher, run: ScenarioRun, ranks: dict[int, int], wake: dict[int, float]
) -> None:
    now = time.monotonic()
    for pid in launcher.stopped & ranks.keys():
        stops = [e for e in run.happened(ranks[pid]) if e.what == "stop"]
        wake.setdefault(pid, now + stops[-1].seconds)
        if now >= wake[pid]:
            del wake[pid]
            launcher.resume(pid)
            return


def _set_links(run: ScenarioRun) -> None:
    """Slows, cuts and restores the hosts' links when the workers' notes show that it is time."""
    if run.hosts is None:
        return
    for event in (e for rank in range(N) for e in run.happened(rank) if e.what in LINK):
        if event not in run.links:
            run.links[event] = time.monotonic() + event.seconds
            (run.hosts.slow if event.what == "slow" else run.hosts.cut)(event.who)
        elif 0 < run.links[event] <= time.monotonic():
            run.links[event] = 0.0
            run.hosts.mend(event.who)


def _play_elastic(launcher: ForkingLauncher, run: ScenarioRun, data: str) -> None:
    lighthouse = run.folder / "lighthouse"
    host = "127.0.0.1" if run.hosts is None else run.hosts.address(-1)
    keeper = launcher.fork(lambda: _run_lighthouse(lighthouse, host), run.folder / "lighthouse.log")
    until = time.monotonic() + LIMIT
    while not lighthouse.exists():
        launcher.poll()
        time.sleep(TICK)
        if keeper not in launcher.alive:
            return run.fail("the lighthouse did not start")
    address = lighthouse.read_text()
    ranks = {_start(launcher, run, rank, data, address): rank for rank in range(N)}
    back: dict[int, float] = {}
    wake: dict[int, float] = {}
    while ranks or back:
        now = time.monotonic()
        if len(ranks) + len(back) < N // 2 + 1 and any(run.folder.glob("ended-*.pt")):
            # The others have ended their run, so a worker that slept that long would wait for ever.
            launcher.end(set(ranks))
            return None
        if now > until:
            return run.fail(f"it had not ended after {LIMIT:.0f} s")
        for pid, code in launcher.poll().items():
            rank = ranks.pop(pid, None)
            if rank is None:
                return run.fail("the lighthouse ended")
            if code == 0:
                continue
            fatal = [e for e in run.happened(rank) if e.what in FATAL]
            if len(fatal) < run.lives[rank]:
                return run.fail(
                    f"worker {rank} ended with {code}, though nothing had been done to it"
                )
            if fatal[-1].what == "flip":
                _damage_snapshot(run.folder / f"w{rank}", fatal[-1])
            if fatal[-1].seconds:
                back[rank] = now + fatal[-1].seconds
        for rank in [rank for rank, when in back.items() if now >= when]:
            del back[rank]
            ranks[_start(launcher, run, rank, data, address)] = rank
        _resume(launcher, run, ranks, wake)
        _set_links(run)
        time.sleep(TICK)
    return None


def _run_lighthouse(file: Path, host: str) -> int:
    from thinwire.elastic import Lighthouse

    with Lighthouse(N // 2 + 1, wait=DEADLINE, bind=f"{host}:0") as lighthouse:
        part = file.with_suffix(".part")
        # It reports its address with the host's name, which other hosts may not know.
        part.write_text(f"http://{host}:{lighthouse.address.rpartition(':')[2]}")
        part.replace(file)
        while True:
            time.sleep(60)


def _keep_complete_sets(path: Path) -> None:
    """Removes the whole files of sets that lack a rank; damaged files stay, and must be noticed.

    The run would resume from such a set without that rank's residual, and a scenario must end
    bit-identical to an undisturbed run.
    """
    folder, sets = folder_of(path), dict[tuple[int, str], list[str]]()
    for file in filter(None, map(File.of, folder.names())):
        with folder.open(file.name) as content:
            head = None if content is None else head_of(content, file, str(folder))
        if head is not None and head["format"] == LAST_ROUND:
            folder.remove(file.name)
        elif head is not None:
            sets.setdefault((file.step, head["job"]), []).append(file.name)
    for names in sets.values():
        for name in names if len(names) < N else ():
            folder.remove(name)


def _damage_snapshot(folder: Path, event: Event) -> None:
    """Alters one byte of a worker's newest snapshot, or cuts the file short."""
    files = sorted(folder.glob("snapshot-*.tws"))
    mine = [f for f in files if f"-rank-{event.who}-of" in f.name or f.parent.name != "snapshots"]
    if not mine:
        return
    with mine[-1].open("r+b") as file:
        size = os.fstat(file.fileno()).st_size
        at = size * (1 + event.turn) // 8
        if event.what == "short":
            file.truncate(at)
        else:
            file.seek(at)
            byte = file.read(1)
            file.seek(at)
            file.write(bytes([byte[0] ^ 1]))


def replay(run: ScenarioRun, data: str) -> dict[str, Any]:
    """Returns how an elastic run ends with the same workers absent, and without other faults."""
    ended = _results(run)
    history = History.from_json(next(iter(ended.values()))["history"])
    return replayed(run.scenario, data, run.folder, history, len(ended))


def measure(
    run: ScenarioRun, digits: Digits, expected: dict[str, Any], there: dict[str, Any]
) -> dict[str, Any]:
    """Returns the accuracy, lost updates and digest of a scenario that has ended.

    Args:
        run: the scenario's state.
        digits: any worker's digits.
        expected: the result of the baseline.
        there: the result of the run with the same workers absent.
    """
    ended = _results(run)
    books = [end["books"] for end in ended.values()]
    anchors = [end["anchor"] for end in ended.values()]
    same = all(torch.equal(anchor, anchors[0]) for anchor in anchors)
    if run.scenario.kind == "elastic":
        books += _killed_ledgers(run, ended)
    end_of = outcome(anchors, digits)
    # How long workers were held up to which nothing happened.
    happened = {event.who for event in run.scenario.events}
    slowest = max(
        (end["slowest"] for rank, end in ended.items() if rank not in happened), default=0
    )
    if run.scenario.kind != "gossip" and not same:
        run.fail("the workers hold different anchors")
    if any(end["round"] != ROUNDS for end in ended.values()):
        run.fail(f"the workers ended in rounds {[end['round'] for end in ended.values()]}")
    return {
        "ended": run.ended,
        "why": run.why,
        "accuracy": end_of["accuracy"],
        "conservation_error": conservation_error(books),
        "attended_accuracy": there["accuracy"],
        "same_bits_as_calm": end_of["digest"] == expected["digest"],
        "same_bits_as_attended": end_of["digest"] == there["digest"],
        "slowest_step": round(slowest, 2),
    }


def _results(run: ScenarioRun) -> dict[int, Any]:
    return {
        rank: torch.load(found[-1], weights_only=True)
        for rank in range(N)
        if (found := sorted(run.folder.glob(f"ended-{rank}-*.pt")))
    }


def _killed_ledgers(run: ScenarioRun, ended: dict[int, Any]) -> list[dict[str, torch.Tensor]]:
    """Returns the ledgers of workers that were killed; their unsent updates count as forgotten."""
    history = History.from_json(next(iter(ended.values()))["history"])
    books = []
    for rank, lives in run.lives.items():
        for life in range(lives):
            file = run.folder / f"books-{rank}-{life}.pt"
            done = run.folder / f"ended-{rank}-{life}.pt"
            if done.exists() or not file.exists():
                continue
            left = torch.load(file, weights_only=True)
            own = left["books"]
            for round, generation, closed in left["tries"]:
                if history.decided(round) == tuple(generation):
                    own = closed
            own["forgotten"] = own["forgotten"] + own["residual"]
            own["residual"] = own["residual"] * 0
            books.append(own)
    return books


class BaselineAccuracies:
    """Accuracies of fault-free runs, for each exchange; they run when first asked for.

    Args:
        launcher: forks the process that runs them.
        data: the file with the digits.
        folder: where these runs may write.
    """

    def __init__(self, launcher: ForkingLauncher, data: str, folder: Path) -> None:
        self._launcher, self._data, self._folder = launcher, data, folder
        self._known: dict[str, dict[str, Any]] = {}

    def of(self, kind: str, form: str) -> dict[str, Any]:
        """Returns the accuracies, one for each seed."""
        name = repr(method(kind, form))  # kinds share exchanges
        if name not in self._known:
            self._known[name] = self._launcher.result_of(
                lambda: {"accuracies": baseline_accuracies(kind, form, self._data)}, self._folder
            )
        return self._known[name]


def main() -> None:
    """Plays the scenarios on standard input until that ends."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    linux.end_with_parent(signal.SIGTERM)
    torch.set_num_threads(1)
    launcher = ForkingLauncher()
    with tempfile.TemporaryDirectory(prefix="thinwire-chaos-") as folder:
        data = str(Path(folder) / "digits.npz")
        save_digits(data, 0)
        accuracies = BaselineAccuracies(launcher, data, Path(folder))
        # Kernels and modules that are loaded here are in every worker, too.
        cpu.warm()
        for kind, number in zip(KINDS, range(len(KINDS)), strict=True):
            baseline(draw_scenario(0, number, (kind,)), data, rounds=2)
        print(json.dumps({"ready": True}), flush=True)
        try:
            for line in sys.stdin:
                asked = json.loads(line)
                if "seeds_of" in asked:
                    result = accuracies.of(*asked["seeds_of"])
                else:
                    result = play(launcher, Scenario.of(asked), data, Path(folder))
                print(json.dumps(result), flush=True)
        finally:
            launcher.end(launcher.alive)


if __name__ == "__main__":
    main()
