"""A site is one worker of an elastic group: whatever befalls a rank, it goes on or ends whole."""

from __future__ import annotations

import logging
from dataclasses import replace
from itertools import groupby
from types import SimpleNamespace
from typing import Any

import pytest
import torch

import thinwire as tw
from tests.elastic.elastic_sim import ROUNDS, Fault, Setting, Simulated
from tests.elastic.site_sim import every_fault, told
from tests.elastic.test_attempts import SETTINGS
from tests.elastic.test_meet import with_torchft
from thinwire.algorithm.stats import Stats
from thinwire.elastic import Quorum
from thinwire.errors import ConfigError, PeerLost, ThinwireError
from thinwire.local_steps.worker.site import Site
from thinwire.local_steps.worker.worker import Worker
from thinwire.transport.ranks.base import CommStep, SiteOp
from thinwire.transport.ranks.network import Network

GATHER = SETTINGS["gather"]


@pytest.fixture(autouse=True)
def quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, "thinwire")


def run_all(setting: Setting, each: int = 1, first: int = 0) -> int:
    """Runs 3 sites of 2 ranks once for each fault, and again where it mattered who gave up."""
    count = 0
    for fault in list(every_fault(setting, 3))[first::each]:
        try:
            count += 1
            if told(setting, 3, [fault]).chose:
                count += 1
                told(replace(setting, gives_up=-1), 3, [fault])
        except AssertionError as error:
            raise AssertionError(f"{fault}: {error}") from error
    return count


def test_a_calm_mesh_runs_plain_rounds() -> None:
    mesh = told(GATHER, 3, [])
    assert {life.optimizer.round for life in mesh.lives} == {ROUNDS + 2}
    (term,) = mesh.lives[0].elastic.standing.history.terms
    assert term.names == ("s0", "s1", "s2")


@pytest.mark.exhaustive
def test_no_fault_of_a_rank_tears_its_site() -> None:
    assert run_all(GATHER, each=180, first=7) >= 8


@pytest.mark.slow
@pytest.mark.exhaustive
def test_no_fault_of_many_tears_a_site() -> None:
    assert run_all(GATHER, each=12) > 120


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["gather", "server", "ring, two-phase", "marsit"])
def test_no_fault_at_any_yield_tears_a_site(name: str) -> None:
    assert run_all(SETTINGS[name]) > 1000


def test_a_site_without_one_of_its_ranks_ends_and_returns_whole() -> None:
    at = next(f.at for f in every_fault(GATHER, 3) if f.victim == 5 and f.at > 60)
    mesh = told(GATHER, 3, [Fault(5, at, None, "returns")])
    assert [life.dead for life in mesh.lives] == [False] * 4 + [True] * 2 + [False] * 2
    terms = mesh.lives[0].elastic.standing.history.terms
    names = [names for names, _ in groupby(terms, lambda term: term.names)]
    assert names == [("s0", "s1", "s2"), ("s0", "s1"), ("s0", "s1", "s2")]


@pytest.mark.exhaustive
def test_a_rank_that_took_up_a_round_alone_would_be_noticed(monkeypatch) -> None:
    faults = [f for f in every_fault(GATHER, 3) if f.what == "errs" and f.sends is None]
    monkeypatch.setattr(Worker, "fail_together", lambda _, coroutine: coroutine)
    assert any(breaks(fault) for fault in faults)


def breaks(fault: Fault) -> bool:
    try:
        told(GATHER, 3, [fault])
    except (AssertionError, ThinwireError):
        return True
    return False


def joined(*more: dict) -> None:
    """Has the ranks of one site join, each with something of its own."""
    talks = []
    for shard, own in enumerate(more):
        p = torch.nn.Parameter(torch.zeros(4))
        given = {"N": 1, "name": "a", "H": 2} | own
        elastic = Simulated(given["N"], given["name"])
        made = tw.LocalSGD(
            [p], torch.optim.SGD([p], lr=1.0), H=given["H"], exchange=tw.Gather(),
            compressor=tw.TopK(k=1), group=elastic, site=tw.Seat(0, 1, shard, len(more)),
        )  # fmt: skip
        talks.append(elastic.joining(made.worker))
    Network(talks, [Stats() for _ in talks], len(more)).run()


@pytest.mark.parametrize(
    ("own", "says"),
    [
        ({"name": "b"}, "in one site, rank 1 differs from rank 0 in name: 'b' against 'a'"),
        ({"N": 3}, "in N: 3 against 1"),
        ({"H": 4}, "rank 1 differs from rank 0 in H: 4 against 2"),
    ],
)
def test_ranks_of_a_site_that_are_no_one_worker_are_told_so(own: dict, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        joined({}, own)


class Lost:
    """Answers for a site of which a rank is gone."""

    def sendrecv(self, step):
        raise PeerLost(1, "Connection closed by peer")


@with_torchft
def test_who_loses_a_rank_of_its_site_is_told_which_and_what_to_do() -> None:
    worker: Any = SimpleNamespace(site=Site(0, 2), stats=Stats())
    worker.members = SimpleNamespace(inside=Lost())
    heard: list[Exception] = []

    def talk():
        try:
            yield SiteOp(CommStep())
        except ThinwireError as error:
            heard.append(error)

    with pytest.raises(PeerLost, match=r"site 'site-2'.*Start all 2 ranks") as found:
        Quorum("http://localhost:1", N=3, name="site-2").run_coroutine(talk(), worker)
    assert found.value.rank == 1
    assert heard == [], "no next quorum mends it"
