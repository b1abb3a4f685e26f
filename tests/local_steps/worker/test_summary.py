"""What a run decides by itself, or cannot do, is logged once."""

from __future__ import annotations

import json
import logging
import os
from types import SimpleNamespace

import pytest
import torch

import thinwire as tw
from thinwire.algorithm.stats import Stats
from thinwire.local_steps.worker.summary import Summary


def join(caplog, **settings) -> list[str]:
    caplog.set_level(logging.INFO, "thinwire")
    nets = [torch.nn.Linear(3, 2) for _ in range(3)]
    shells = [
        tw.LocalSGD(
            net, torch.optim.SGD(net.parameters(), lr=0.1), group=tw.Seat(rank, 3), **settings
        )
        for rank, net in enumerate(nets)
    ]
    tw.LockStep(shells)
    told = [r.getMessage() for r in caplog.records if r.name == "thinwire"]
    assert told == shells[0].notes
    return told


def test_a_ring_says_once_which_form_it_takes_and_why(caplog) -> None:
    (told,) = join(caplog, **tw.qprsgd_ring())
    assert told.startswith("Ring uses form='two-phase': every rank can reach every other")


def test_a_form_that_was_asked_for_is_said_so(caplog) -> None:
    (told,) = join(caplog, **tw.qprsgd_ring(form="ring"))
    assert told == "Ring uses form='ring': the settings ask for it"


def test_an_exchange_that_decides_nothing_says_nothing(caplog) -> None:
    assert join(caplog, **tw.qsparse_local_sgd(exchange=tw.Gather())) == []


@pytest.mark.parametrize(
    ("options", "method"),
    [
        ({}, "isoloco, the largest 5 % of entries in 2 bits each, with orthogonalized updates"),
        ({"join": {"machine": 0}}, "isoloco"),
        ({"join": {"machine": 1}}, None),
    ],
)
def test_the_command_names_the_method_briefly_and_on_one_machine(
    options, method, caplog, monkeypatch
) -> None:
    model = torch.nn.Linear(64, 64)
    shell = tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), **tw.isoloco(H=8))
    monkeypatch.setenv("THINWIRE_RUN", json.dumps(options))
    with caplog.at_level("INFO", "thinwire"):
        shell.worker.announce("2 machines")
    assert [line.partition("Method: ")[2] for line in caplog.messages] == [method] * bool(method)


def test_a_run_that_could_not_learn_says_so_when_it_ends(caplog) -> None:
    C = tw.TopK(density=0.01)
    run = SimpleNamespace(anchor=torch.zeros(4), residual=None, stats=Stats(), round=3)
    run.settings = SimpleNamespace(compressor=C)
    progress, run.stats.rounds = Summary(run), 3
    run.anchor = torch.ones(4)
    way_out = "Let the first rounds send more: TopK(density=0.01, thinning=0.75)"
    for unsent, said in ((0.4, []), (0.6, [way_out])):
        run.residual = torch.full((4,), unsent)
        progress.look(run)
        caplog.clear()
        progress.ended(run.stats, os.getpid())
        found = [record.message for record in caplog.records if record.levelname == "WARNING"]
        assert len(found) == len(said)
        assert all(part in message for part, message in zip(said, found, strict=True))


def test_a_worker_that_has_seen_only_the_last_rounds_does_not_judge_the_run(caplog) -> None:
    run = SimpleNamespace(anchor=torch.zeros(4), residual=torch.ones(4), stats=Stats(), round=100)
    run.settings = SimpleNamespace(compressor=tw.TopK(density=0.01))
    progress, run.stats.rounds = Summary(run), 3
    progress.look(run)
    progress.ended(run.stats, os.getpid())
    assert "too short" not in caplog.text
