"""Seeded stories of rented machines: kills, preemptions, empty disks, a lost listener, evaluations.

    python -m bench.rented             # 50 scenarios, four at a time; stores its table
    python -m bench.rented --waits     # a few, one at a time, for the time that is lost in waiting

Each machine runs the manual's loop around `thinwire run` on loopback, with a folder as its disk.
A story is right if all loops end with 0, all machines that reach the end have the run's model, and
its loss is near that of a calm run. No machine is ever paused to let another one return.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import NamedTuple

from thinwire.base.encryption import make_key_file

SCRIPT = Path(__file__).with_name("rented_script.py")
THINWIRE = (sys.executable, "-m", "thinwire.cli")
ROWS, BATCH = 7680, 16
KINDS = ("kill", "preempt", "preempt", "crash", "evaluate", "lose listener", "leave")
NEAR = 1.25
"""A story's loss may be so many times the calm run's, as if it had a machine less."""
COMMAND = "python -m bench.rented"
TIMED = {4: (4, 21, 30), 20: (21,)}
"""The seeds that are timed, by their epochs. Together they have each kind of wait."""
LONG = 0.25
"""Seconds from which a step counts as waiting; a round of this model takes a tenth of that."""


class Machine:
    """One machine, with the loop that keeps it in the run.

    Attributes:
        codes: the exit code of each start.
        lives: when each start began and ended.
    """

    def __init__(self, words: Sequence[str], disk: Path) -> None:
        self.words, self.disk, self.log_file = list(words), disk, disk.with_suffix(".log")
        self.codes: list[int] = []
        self.lives: list[list[float]] = []
        self.process: subprocess.Popen[bytes] | None = None
        self._groups: list[int] = []
        self._away, self._empties, self._stays_away = 1.0, False, False
        self._loop, self._is_preempted = threading.Thread(daemon=True), False
        self.log_file.touch()

    def start(self, loops: bool = True) -> Machine:
        """Starts its command, and with `loops` again until it exits with 0."""
        self._stays_away = not loops
        self._begin()
        self._loop = threading.Thread(target=self._keep, daemon=True)
        self._loop.start()
        return self

    def _begin(self) -> None:
        self.disk.mkdir(exist_ok=True)
        plain = {k: v for k, v in os.environ.items() if not k.lower().endswith("_proxy")}
        with self.log_file.open("a") as log:
            self.process = subprocess.Popen(
                self.words, cwd=self.disk, env=plain | {"OMP_NUM_THREADS": "1"},
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip
        self._groups.append(self.process.pid)
        self.lives.append([time.time(), float("inf")])

    def _keep(self) -> None:
        while self.process is not None:
            self.codes.append(self.process.wait())
            self.lives[-1][1] = time.time()
            if self._is_preempted:  # The whole machine is gone, and with it a listener's port.
                with suppress(ProcessLookupError):
                    os.killpg(self.process.pid, signal.SIGKILL)
            self._is_preempted = False
            if self.codes[-1] == 0 or self._stays_away:
                return
            time.sleep(self._away)
            if self._empties:
                shutil.rmtree(self.disk, ignore_errors=True)
            self._away, self._empties = 1.0, False
            if not self._stays_away:
                self._begin()

    def signal(
        self, number: int, group: bool = True, away: float | None = 1.0, empties: bool = False
    ) -> None:
        """Signals it; it returns after so many seconds, or with None never."""
        self._away, self._empties = away or 0.0, empties
        self._stays_away, self._is_preempted = self._stays_away or away is None, True
        with suppress(ProcessLookupError):
            if self.process is not None and self.process.returncode is None:
                (os.killpg if group else os.kill)(self.process.pid, number)

    def close(self) -> None:
        """Kills all that it has started, also a process that keeps its port open."""
        self._stays_away = True
        for _ in range(2):
            for group in self._groups:
                with suppress(ProcessLookupError):
                    os.killpg(group, signal.SIGKILL)
            if self._loop.is_alive():
                self._loop.join(10)

    @property
    def has_ended(self) -> bool:
        return not self._loop.is_alive()

    @property
    def log(self) -> str:
        return self.log_file.read_text()

    def printed(self, word: str) -> list[list[str]]:
        """Returns the other words of the script's lines that begin with this one."""
        lines = (line.split() for line in self.log.split("\n")[:-1])
        return [words[1:] for words in lines if words[:1] == [word]]

    @property
    def steps(self) -> list[tuple[int, float, float]]:
        """Each step's number, and when `optimizer.step()` began and ended."""
        return [(int(n), float(a), float(b)) for n, a, b in self.printed("step")]

    @property
    def step(self) -> int:
        """The newest step of this start; 0 if it is not running."""
        steps = [n for n, _, ended in self.steps[-1:] if ended > self.lives[-1][0]]
        return steps[0] if steps and self.lives[-1][1] > time.time() else 0


class Run:
    """N machines that meet at machine 0's port, or in a folder."""

    def __init__(self, root: Path, N: int, port: bool, options: Sequence[str] = ("--H", "8")):
        self.root, self.N, self._options, self.key = root, N, options, root / "key"
        self.place, self.folder = str(root / "run"), root / "run"
        self._listens, self.machines = port, list[Machine]()
        make_key_file(self.key)
        if port:
            self.place = f"127.0.0.1:{(number := free_port())}"
            self.folder = root / "disk0" / f"thinwire-run-{number}"

    def machine(self, number: int, *arguments: object, command: Sequence[str] = ()) -> Machine:
        """Returns a machine that runs the script with these arguments, or another command."""
        way = "--listen" if self._listens and not number else "--join"
        prefix = [way, self.place, "--key", str(self.key), "--machine", f"{number}/{self.N}"]
        command = command or [sys.executable, str(SCRIPT), *map(str, arguments)]
        words = [*THINWIRE, "run", *prefix, *self._options, *command]
        self.machines.append(Machine(words, self.root / f"disk{number}"))
        return self.machines[-1]

    def ask(self, command: str, *words: object) -> subprocess.CompletedProcess[str]:
        """Runs a command such as `status` on this run's place."""
        typed = [*THINWIRE, command, self.place, *map(str, words), "--key", str(self.key)]
        return subprocess.run(typed, capture_output=True, text=True, timeout=120, check=False)

    def stored_model(self) -> str:
        """Returns the checksum that the script prints, of the model in the run's folder."""
        from thinwire.base.store import open_store
        from thinwire.local_steps.store_rounds.reader import newest_model

        model = newest_model(open_store(self.folder, key=self.key))[1]
        tensors = (tensor.numpy().tobytes() for tensor in model.values())
        return hashlib.sha256(b"".join(tensors)).hexdigest()[:16]

    def __enter__(self) -> Run:
        return self

    def __exit__(self, *_: object) -> None:
        for machine in self.machines:
            machine.close()


def free_port() -> int:
    """Returns a free port below those that the system hands out, so that it stays free."""
    for port in random.SystemRandom().sample(range(15_000, 29_000), 100):
        with socket.socket() as trial, suppress(OSError):
            trial.bind(("127.0.0.1", port))
            return port
    raise OSError("no port is free")


def within(seconds: float, holds: Callable[[], object]) -> bool:
    """Returns whether something comes true in so many seconds."""
    end = time.monotonic() + seconds
    while not holds():
        if time.monotonic() > end:
            return False
        time.sleep(0.1)
    return True


class Event(NamedTuple):
    """What happens to a machine, when the run has done a part of its steps."""

    at: float
    kind: str
    machine: int
    away: float
    empties: bool
    to_group: bool


@dataclass
class Result:
    """How a story has ended. Times are summed over its machines.

    Args:
        paid: seconds in which they ran.
        waited: seconds in long steps, but for the first of each start.
        for_silent: those of them that were for a machine that had been killed.
    """

    seed: int
    told: str
    fault: str = ""
    loss: float = 0.0
    paid: float = 0.0
    waited: float = 0.0
    for_silent: float = 0.0
    happened: list[str] = field(default_factory=list)


def events_of(rng: random.Random, N: int, port: bool) -> Iterator[Event]:
    """Yields three events; two may come at once, and at most one machine stays away."""
    kinds, at = [k for k in KINDS if port or k != "lose listener"], 0.0
    for place in range(3):
        at = at if place and rng.random() < 0.25 else rng.uniform(0.05, 0.3) + 0.3 * place
        kind = rng.choice(kinds)
        kinds = [k for k in kinds if k != kind or kind != "leave"]
        machine = 0 if kind == "lose listener" else rng.randrange(port and kind == "leave", N)
        empties = kind == "lose listener" or (rng.random() < 0.4 and (machine > 0 or not port))
        yield Event(at, kind, machine, rng.uniform(1, 4), empties, rng.random() < 0.5)


def play(
    seed: int,
    folder: Path,
    epochs: int = 4,
    calm: tuple[int, bool] | None = None,
    judges_loss: bool = True,
) -> Result:
    """Runs one story; or with `calm`, a run of so many machines, with or without a fixed H."""
    rng = random.Random(seed)
    N, fixed = calm or (3 + seed % 2, rng.random() < 0.6)
    port, total = rng.random() < 0.6, epochs * ROWS // BATCH // N
    events = [] if calm else list(events_of(rng, N, port))
    result = Result(
        seed, f"{N} machines, {'port' if port else 'folder'}, H={8 if fixed else 'auto'}"
    )
    gone: list[tuple[Event, float]] = []
    with Run(folder, N, port, ("--H", "8") if fixed else ()) as run:
        codes = [rng.choice((0, 143)) for _ in range(N)]
        machines = [run.machine(m, "--epochs", epochs, "--exit-code", codes[m]) for m in range(N)]
        for machine in machines:
            machine.start()
        for planned in events:
            has_left = any(e.kind == "leave" and e.machine == planned.machine for e, _ in gone)
            event = planned._replace(machine=planned.machine % (N - 1) + 1) if has_left else planned
            if _happens(event, machines, total):
                gone.append((event, time.time()))
                empty = ", empty disk" * (event.empties and event.kind in KINDS[:2])
                result.happened.append(f"{event.kind} {event.machine}{empty}")
        if not within(300 + total / 4, lambda: all(machine.has_ended for machine in machines)):
            result.fault = "it does not end"
        left = {event.machine for event, _ in gone if event.kind == "leave"}
        finals = [words for machine in machines for words in machine.printed("final")]
        if any(machines[m].codes[-1:] != [0] for m in {*range(N)} - left):
            result.fault = result.fault or f"exit codes {[machine.codes for machine in machines]}"
        elif {digest for _, digest in finals} != {run.stored_model()}:
            result.fault = f"the models differ: {finals}, and {run.stored_model()} is stored"
        else:
            result.loss = float(finals[0][0])
        _add_times(result, machines, gone)
    if (
        judges_loss
        and not result.fault
        and result.loss > NEAR * (usual := calm_loss(N, fixed, epochs))
    ):
        result.fault = f"its loss is {result.loss:.3f}, and the calm run's {usual:.3f}"
    if judges_loss and result.loss:
        result.loss /= calm_loss(N, fixed, epochs)
    return result


def _happens(event: Event, machines: list[Machine], total: int) -> bool:
    """Waits for an event's time, and carries it out; returns False if the run ends first."""
    target, others = (
        machines[event.machine],
        [m for m in machines if m is not machines[event.machine]],
    )

    def is_due() -> bool:
        # A model that no machine and no folder has is lost for good.
        is_kept = event.kind != "lose listener" or any(m.step for m in others)
        return bool(is_kept and target.step) and max(m.step for m in machines) >= event.at * total

    within(300 + total / 4, lambda: is_due() or target.has_ended or target.printed("final"))
    if not is_due() or target.printed("final"):
        return False
    if event.kind in ("crash", "evaluate"):
        (target.disk / "part").write_text("15")
        (target.disk / "part").rename(target.disk / event.kind)
    elif event.kind in ("kill", "lose listener"):
        target.signal(signal.SIGKILL, True, event.away, event.empties)
    else:
        away = None if event.kind == "leave" else event.away
        target.signal(signal.SIGTERM, event.to_group, away, event.empties)
    if event.kind != "evaluate":  # So that the next event finds it gone.
        starts = len(target.codes)
        within(30, lambda: len(target.codes) > starts or target.lives[-1][1] < time.time())
    return True


def _add_times(result: Result, machines: list[Machine], gone: list[tuple[Event, float]]) -> None:
    kills = [at for event, at in gone if event.kind in ("kill", "lose listener")]
    for machine in machines:
        for first, last in machine.lives:
            result.paid += min(last, time.time()) - first
            steps = [(a, b) for _, a, b in machine.steps if first < a < last]
            for began, ended in ((a, b) for a, b in steps[1:] if b - a > LONG):
                result.waited += ended - began
                # The wait begins with the round after the kill.
                result.for_silent += (ended - began) * any(began - 2 < at < ended for at in kills)


_LOCKS = {(N, fixed): threading.Lock() for N in (3, 4) for fixed in (False, True)}


def calm_loss(N: int, fixed: bool, epochs: int) -> float:
    """Returns the loss of a run in which nothing happens."""
    with _LOCKS[N, fixed]:
        return _calm_loss(N, fixed, epochs)


@cache
def _calm_loss(N: int, fixed: bool, epochs: int) -> float:
    with tempfile.TemporaryDirectory() as folder:
        result = play(0, Path(folder), epochs, (N, fixed), judges_loss=False)
    assert not result.fault, result.fault
    return result.loss


def main() -> None:
    from bench import stored, stored_tables

    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--waits", action="store_true", help="time a few stories, one at a time")
    parser.add_argument("--stories", type=int, default=50, help="how many; 50 take 35 minutes")
    parser.add_argument("--seeds", type=int, nargs="+", help="only these stories; stores nothing")
    parser.add_argument("--keep", type=Path, help="a folder for the disks and logs of all stories")
    args = parser.parse_args()
    stored.origin()

    def played(seed: int, epochs: int = 4, judges_loss: bool = True) -> Result:
        with tempfile.TemporaryDirectory() as temporary:
            (folder := (args.keep or Path(temporary)) / f"{seed}-{epochs}").mkdir(parents=True)
            r = play(seed, folder, epochs, judges_loss=judges_loss)
        print(
            f"{seed}: {r.told}; {'; '.join(r.happened)}: {r.fault or 'right'}, loss {r.loss:.2f}; "
            f"of {r.paid:.0f} s waited {r.waited:.0f}, {r.for_silent:.0f} for silent machines",
            flush=True,
        )
        return r

    if args.waits:
        timed = {
            epochs: [played(s, epochs, False) for s in seeds] for epochs, seeds in TIMED.items()
        }
        results = [result for some in timed.values() for result in some]
        stored_tables.record("faults", "rented_waits", f"{COMMAND} --waits", waits_table(timed))
    else:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda calm: calm_loss(*calm, 4), _LOCKS))
            results = list(pool.map(played, args.seeds or range(args.stories)))
        if not args.seeds:
            command = f"{COMMAND} --stories {args.stories}"
            stored_tables.record("faults", "rented", command, outcome_table(results))
    sys.exit(any(result.fault for result in results))


def outcome_table(results: Sequence[Result]) -> list[str]:
    """Returns how many stories are right, in Markdown."""
    losses = sorted(result.loss for result in results if not result.fault) or [0.0]
    faults = sum(len(result.happened) for result in results)
    return [
        "| scenarios | faults | passed | loss over the baseline's: least, median, most |",
        f"| {len(results)} | {faults} | {sum(not result.fault for result in results)} "
        f"| {losses[0]:.2f}, {losses[len(losses) // 2]:.2f}, {losses[-1]:.2f} |",
    ]


def waits_table(by_epochs: Mapping[int, Sequence[Result]]) -> list[str]:
    """Returns the paid time that stories of each length have lost in waiting, in Markdown."""
    lines = [
        "| epochs | scenarios | faults | paid time of all machines | waiting for silent machines "
        "| all other waiting | that, for each fault |"
    ]
    for epochs, results in by_epochs.items():
        paid, silent = sum(r.paid for r in results), sum(r.for_silent for r in results)
        other, faults = (
            sum(r.waited for r in results) - silent,
            sum(len(r.happened) for r in results),
        )
        lines.append(
            f"| {epochs} | {len(results)} | {faults} | {paid:.0f} s | {silent / paid:.1%} "
            f"| {other / paid:.1%} | {other / max(1, faults):.1f} s |"
        )
    return lines


if __name__ == "__main__":
    main()
