"""Runs on one process group never meet each other's frames and sums, nor those of the program."""

from __future__ import annotations

import threading
import time
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
import torch

from tests.local_steps.process_group import engines_program as program
from tests.local_steps.process_group import order_cases
from tests.local_steps.process_group.test_group import (
    N,
    case,
    fine,
    in_one_process,
    read,
    same_on_all,
    torchrun,
)
from thinwire.errors import RoundTimeout
from thinwire.transport.ranks import board, groups
from thinwire.transport.ranks.waits import Progress, Waits

# One start for all tests that need ranks, which one of pytest's processes runs for that.
METHODS = {"frames": order_cases.FRAMES, "sums": order_cases.SUMS}


def network(test: Any) -> Any:
    return pytest.mark.network(pytest.mark.xdist_group("order")(test))


@pytest.fixture(scope="module")
def ranks(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    folder = tmp_path_factory.mktemp("order")
    torchrun(";".join(order_cases.CASES), str(folder), n=N, timeout=240)
    return read(folder, range(N))


def one_error(told: list[dict[str, Any]], *words: str) -> None:
    """All ranks raised the same TransportError, and it says all of these words."""
    assert len({r["told"] for r in fine(told)}) == 1, told
    for said in ("TransportError", *words, "in the same order on all ranks"):
        assert said in str(told[0]["told"])


def close(ranks: list[dict[str, Any]], name: str, steps: int, **method: Any) -> None:
    """All ranks hold what the same run in one process ends with."""
    expected = in_one_process(program.net, N, steps=steps, **method)
    torch.testing.assert_close(same_on_all(ranks, name), expected, rtol=1e-6, atol=1e-6)


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize("method", METHODS)
def test_runs_stepped_in_another_order_end_in_one_error_and_the_group_is_whole(ranks, method):
    told = case(ranks, f"another order, {method}")
    # A rank that gathers first reads the frame of the rank before it.
    other = N - 1 if method == "frames" else 1
    one_error(
        told,
        f"rank 0 is in a round of LocalSGD number 2 and waits for rank {other}",
        f"rank {other} is in a round of LocalSGD number 1 and waits for rank 0",
    )
    assert all(r["kept"] for r in told)
    close(told, "again", 1, **METHODS[method])


@pytest.mark.exhaustive
@network
def test_so_do_runs_over_different_groups(ranks) -> None:
    told = case(ranks, "another order, groups")
    one_error(told, "rank 0 is in a round of LocalSGD number 1 of ranks [0, 1]")


@pytest.mark.exhaustive
@network
def test_a_run_made_on_some_ranks_alone_is_an_error_on_all_and_can_be_made_later(ranks) -> None:
    told = case(ranks, "made on rank 0 alone")
    one_error(told, "rank 0 makes a LocalSGD and waits for rank 1")
    close(told, "again", 1, **order_cases.FRAMES)


@pytest.mark.exhaustive
@network
def test_runs_made_in_another_order_are_told_apart_by_their_tensors(ranks) -> None:
    for r in fine(case(ranks, "made in another order")):
        assert "ConfigError: rank 1 differs from rank 0 in tensor 0" in r["told"]


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize("method", METHODS)
def test_rounds_from_two_threads_keep_apart(ranks, method) -> None:
    told = fine(case(ranks, f"two threads, {method}"))
    for number, anchor in enumerate(same_on_all(told, "anchors")):
        expected = in_one_process(lambda n=number: program.net(n), N, **METHODS[method])
        torch.testing.assert_close(anchor, expected, rtol=1e-6, atol=1e-6)


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize("method", METHODS)
def test_what_the_program_sends_and_sums_beside_a_round_is_its_own(ranks, method) -> None:
    told = fine(case(ranks, f"talks beside {method}"))
    assert told[1]["heard"] == pytest.approx(told[1]["tags"])
    assert all(torch.equal(r["sum"], torch.full((7,), float(sum(range(N))))) for r in told)
    close(told, "anchor", program.STEPS, **METHODS[method])


@pytest.mark.exhaustive
@network
def test_a_run_that_is_dropped_leaves_no_socket_and_no_thread(ranks) -> None:
    for r in fine(case(ranks, "many runs")):
        assert r["files"][-1] <= r["files"][0] + 2
        assert r["threads"][-1] <= r["threads"][0] + 2


class Store(dict[str, str]):
    """What the processes of a job share, in one process."""

    set = dict.__setitem__

    def check(self, keys: list[str]) -> bool:
        return all(key in self for key in keys)

    def get(self, key: str) -> str:  # type: ignore[override]
        return self[key]


def two_ranks(store: Store) -> tuple[list[Waits], list[list[Progress]]]:
    """Ranks 0 and 1, each in run "a" and run "b"; nobody looks by itself."""
    waits = [Waits(store, rank) for rank in (0, 1)]
    runs = [[Progress(name, f"is in {name}", rank, [0, 1]) for name in "ab"] for rank in (0, 1)]
    for own, progress in zip(waits, runs, strict=True):
        own._runs.update(progress)
    return waits, runs


@pytest.mark.parametrize("on_its_way", [False, True])
def test_a_frame_that_is_on_its_way_is_not_waited_for_in_vain(on_its_way: bool) -> None:
    waits, runs = two_ranks(Store())
    (a, b), (a_of_1, _) = runs
    a_of_1.wait, b.wait = ("posted", 0, 1), ("posted", 1, 1)
    # Rank 0 has gone on to "b"; what it said in "a" may take minutes on a slow line.
    a.posted[1] = int(on_its_way)
    for _ in range(9):
        for own in waits:
            own.look()
    assert (b.ended, a_of_1.ended) == (not on_its_way, not on_its_way)
    assert ("forever" in b.problem) is not on_its_way


def test_nobody_judges_a_process_whose_rounds_run_in_two_threads() -> None:
    waits, runs = two_ranks(Store())
    (a, b), (a_of_1, _) = runs
    a_of_1.wait, b.wait = ("posted", 0, 1), ("posted", 1, 1)
    a.thread += 1  # It may yet say in "a" what rank 1 waits for.
    for _ in range(9):
        for own in waits:
            own.look()
    assert not b.ended
    assert not a_of_1.ended


def test_who_waits_long_for_others_to_make_theirs_says_so_once(caplog, monkeypatch) -> None:
    class Comes:
        """Looked at for a quarter of an hour, without its time."""

        now = 0.0

        def monotonic(self) -> float:
            return self.now

        def wait(self, seconds: float) -> bool:
            self.now += seconds
            return self.now > 900

    meeting, clock = groups._Meeting.__new__(groups._Meeting), Comes()
    monkeypatch.setattr(groups, "time", clock)
    vars(meeting).update(over=clock, awaited=1, error=None)
    meeting.finish(Progress("", "", 0, [0, 1]), None, lambda: None)
    assert [record.message for record in caplog.records] == [
        "rank 0 makes a LocalSGD, and has waited 5 s for rank 1 to make it too [waiting]"
    ]


@pytest.mark.parametrize("answers_in", [0.1, 60], ids=["slow", "dead"])
def test_a_deadline_counts_the_time_in_the_store(monkeypatch, answers_in: float) -> None:
    monkeypatch.setattr(board, "ANSWERS_IN", 0.2)
    monkeypatch.setattr(groups, "GLANCE", 0.001)
    meeting, ends = groups._Meeting.__new__(groups._Meeting), threading.Event()
    vars(meeting).update(over=ends, awaited=1, error=None)
    look, began = partial(board.Impatient(ends, 0.2).wait, answers_in), time.monotonic()
    with pytest.raises(RoundTimeout, match="store does not answer" if answers_in > 1 else None):
        meeting.finish(Progress("", "", 0, [0, 1]), timedelta(seconds=0.2), look)
    ends.set()
    assert time.monotonic() - began < 10


def late_run(monkeypatch) -> tuple[Any, Waits, Progress]:
    """A store in which rank 0 has written a wait; no thread checks, as if it were held up."""
    monkeypatch.setattr(Waits, "_start", lambda self: None)
    store = torch.distributed.HashStore()
    waits = Waits(store, 0, 2)
    progress = Progress("a", "is in a round", 0, [0, 1], wait=("posted", 1, 1))
    waits.add(progress)
    waits.look()
    waits.look()
    assert b"is in a round" in store.get("thinwire/waits/0")
    return store, waits, progress


def test_a_wait_that_is_over_leaves_the_store_before_the_ranks_meet_again(monkeypatch) -> None:
    store, waits, progress = late_run(monkeypatch)
    progress.wait = None
    seen = []

    def meet(*_: Any) -> None:
        seen.append(store.get("thinwire/waits/0"))
        raise KeyboardInterrupt

    class Given:
        group_name, rank = "given", int

    monkeypatch.setattr(groups, "waits_of_this_process", lambda: waits)
    monkeypatch.setattr(groups.dist, "get_process_group_ranks", lambda given: [0, 1])
    monkeypatch.setattr(groups, "_Meeting", meet)
    with pytest.raises(KeyboardInterrupt):
        groups.own_group(Given(), None)
    assert seen == [b"null"]


def test_checks_go_on_until_a_wait_that_is_over_has_left_the_store(monkeypatch) -> None:
    store, waits, progress = late_run(monkeypatch)
    progress.wait = None
    assert waits._is_needed()
    waits.look()
    assert store.get("thinwire/waits/0") == b"null"
    assert not waits._is_needed()
