"""Over torchft: who is refused is refused alone, and who waits for a quorum can be stopped."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.helpers import forked
from tests.helpers.ports import free_port
from thinwire.base.encryption import make_key_file
from thinwire.cli.launcher import environment
from thinwire.elastic import Lighthouse

pytestmark = pytest.mark.exhaustive

PROGRAM = Path(__file__).parent / "elastic_program.py"
SITE_PROGRAM = Path(__file__).parent / "elastic_site_program.py"


def three_and_a_stranger(usual: list[str], strange: list[str]) -> list[tuple[int, str, str]]:
    """Runs three workers and a fourth with other arguments; returns codes, outputs and errors."""
    workers: list[subprocess.Popen[str]] = []

    def start(number: int, arguments: list[str]) -> subprocess.Popen[str]:
        # Not forked: the stranger joins while the others start.
        worker = subprocess.Popen(
            [sys.executable, PROGRAM, address, f"w{number}", *arguments],
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
            env={**environment(), "RUST_LOG": "off"},
        )  # fmt: skip
        workers.insert(number, worker)
        return worker

    with Lighthouse(min_replicas=3, wait=10.0, bind="127.0.0.1:0") as lighthouse:
        address = f"http://127.0.0.1:{lighthouse.address.rpartition(':')[2]}"
        try:
            # It comes first: else the others could be done before it has started.
            assert start(3, strange).stdout.readline() == "joining\n"
            for number in range(3):
                start(number, usual)
            ends = [worker.communicate(timeout=120) for worker in workers]
        finally:
            for worker in workers:
                worker.kill()
                worker.wait()
    return [(worker.returncode, *end) for worker, end in zip(workers, ends, strict=True)]


@pytest.mark.network
def test_a_worker_of_other_settings_is_refused_and_the_others_end_in_the_same_bits() -> None:
    ends = three_and_a_stranger(["2", "6"], ["4", "6"])
    assert [code for code, _, _ in ends] == [0, 0, 0, 1], ends
    (digest,) = {out.splitlines()[-1] for _, out, _ in ends[:3]}
    assert digest.startswith("digest")
    assert "differs from rank" in ends[3][2]
    assert "H: 4 against 2" in ends[3][2]


@pytest.mark.network
def test_a_worker_with_another_key_is_refused_and_the_others_train_on(tmp_path: Path) -> None:
    keys = [tmp_path / "run.key", tmp_path / "old.key"]
    for key in keys:
        make_key_file(key)
    ends = three_and_a_stranger(*(["2", "6", "0", "1", str(key)] for key in keys))
    assert [code for code, _, _ in ends] == [0, 0, 0, 1], ends
    (digest,) = {out.splitlines()[-1] for _, out, _ in ends[:3]}
    assert digest.startswith("digest")
    assert "has another key than all others" in ends[3][2]


@pytest.mark.network
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, -2), (signal.SIGTERM, -15)])
def test_a_worker_that_waits_for_a_quorum_says_so_and_ends_when_it_is_told(number, code) -> None:
    with Lighthouse(min_replicas=3, wait=10.0, bind="127.0.0.1:0") as lighthouse:
        address = f"http://127.0.0.1:{lighthouse.address.rpartition(':')[2]}"
        alone = subprocess.Popen(
            [forked.python(), PROGRAM, address, "w0", "2", "6"],
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
            env={**environment(), "RUST_LOG": "off"},
        )  # fmt: skip
        try:
            assert alone.stderr is not None
            said = next(line for line in alone.stderr if "no quorum of 3 yet; waiting" in line)
            assert said.startswith("thinwire: w0:")
            alone.send_signal(number)
            told = time.monotonic()
            _, left = alone.communicate(timeout=30)
            assert time.monotonic() - told < 10
        finally:
            alone.kill()
            alone.wait()
    assert alone.returncode == code, left
    assert ("KeyboardInterrupt" in left) == (number == signal.SIGINT), left


@pytest.mark.network
def test_rounds_that_are_late_outlive_a_worker_and_take_it_in_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A worker that misses a heartbeat in the last round would be left without a quorum.
    monkeypatch.setattr("thinwire.elastic.quorum.HEARTBEAT", 5.0)
    files, last = [tmp_path / str(n) for n in range(4)], tmp_path / "last"
    workers: list[subprocess.Popen[bytes]] = []

    def start(number: int, address: str, file: Path, **variables: str) -> None:
        arguments = [address, f"w{number}", "4", str(last), "3", "2"]
        with file.open("w") as out:
            workers.append(
                subprocess.Popen(
                    [forked.python(), "-u", PROGRAM, *arguments], stdout=out, stderr=out,
                    env={**environment(), "RUST_LOG": "off", **variables},
                )
            )  # fmt: skip

    def await_round(file: Path) -> None:
        until = time.monotonic() + 120
        while not re.search(r"^round \d+$", file.read_text(), re.MULTILINE):
            assert time.monotonic() < until, file.read_text()
            time.sleep(0.1)

    with Lighthouse(min_replicas=3, wait=10.0, bind="127.0.0.1:0") as lighthouse:
        address = f"http://127.0.0.1:{lighthouse.address.rpartition(':')[2]}"
        try:
            for number in range(4):
                start(number, address, files[number])
            await_round(files[3])
            workers[3].kill()
            start(3, address, again := tmp_path / "again", MORE_ROUNDS="40")
            codes = [worker.wait(timeout=200) for worker in (*workers[:3], workers[4])]
        except subprocess.TimeoutExpired:
            pytest.fail("\n".join(file.read_text()[-1500:] for file in (*files[:3], again)))
        finally:
            for worker in workers:
                worker.kill()
                worker.wait()
    ends = [file.read_text() for file in (*files[:3], again)]
    assert codes == [0] * 4, ends
    digests = [re.findall(r"^digest (\w+)$", end, re.MULTILINE) for end in ends]
    assert digests == [digests[0]] * 4
    assert len(digests[0]) == 1


class Site:
    """Two processes that hold one replica together."""

    def __init__(self, name: str, folder: Path, *arguments: str) -> None:
        port = str(free_port())
        self.files = [folder / f"{name}-{rank}-{port}" for rank in range(2)]
        self.ranks = []
        place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "WORLD_SIZE": "2"}
        for rank, file in enumerate(self.files):
            command = [forked.python(), SITE_PROGRAM, arguments[0], name, *arguments[1:]]
            env = {**environment(), **place, "RANK": str(rank)}
            with file.open("w") as out:
                self.ranks.append(subprocess.Popen(command, stdout=out, stderr=out, env=env))

    def said(self, word: str) -> list[str]:
        """Returns what followed this word where rank 0 began a line with it."""
        lines = self.files[0].read_text().splitlines()
        return [line.partition(" ")[2] for line in lines if line.startswith(word)]

    def await_round(self, round: int) -> None:
        """Waits until it has done that round."""
        until = time.monotonic() + 500
        while not any(int(done) >= round for done in self.said("round")):
            assert self.ranks[0].poll() is None, self.files[0].read_text()
            assert time.monotonic() < until, self.files[0].read_text()
            time.sleep(0.1)


@pytest.mark.network
def test_a_site_that_loses_a_rank_ends_and_returns_whole(tmp_path: Path) -> None:
    sites: list[Site] = []
    with Lighthouse(min_replicas=2, wait=60.0, bind="127.0.0.1:0") as lighthouse:
        address = f"http://127.0.0.1:{lighthouse.address.rpartition(':')[2]}"
        given = tmp_path, address, str(tmp_path / "last")
        try:
            sites += [Site(f"site-{number}", *given) for number in range(3)]
            for site in sites:
                site.await_round(3)
            sites[2].ranks[1].kill()
            assert sites[2].ranks[0].wait(timeout=120) != 0
            alone = int(sites[0].said("round")[-1]) + 3
            sites[0].await_round(alone)
            sites.append(Site("site-2", *given, "4"))
            there = sites[0], sites[1], sites[3]
            codes = [rank.wait(timeout=500) for site in there for rank in site.ranks]
        finally:
            for rank in [rank for site in sites for rank in site.ranks]:
                rank.kill()
                rank.wait()
    said = [file.read_text() for site in sites for file in site.files]
    assert codes == [0] * 6, said
    assert int(sites[3].said("joined")[0]) >= alone
    assert len({site.said("digest")[0] for site in there}) == 1, said
