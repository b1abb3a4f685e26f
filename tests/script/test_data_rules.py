"""Scripts built from parts keep the four guarantees of sharding, and save one model."""

from __future__ import annotations

import math
import random
import re
from collections import Counter

import pytest

from tests.integration.groups.ways import Run
from tests.script.data_scripts import EPOCHS, EVALUATION, OF_DATA, TRAINING, Parts, script
from tests.script.save_jobs import WAYS

pytestmark = pytest.mark.network


def drawn_parts(seed: int) -> Parts:
    rng, training = random.Random(seed), TRAINING[seed % len(TRAINING)]
    workers, stops = rng.choice([0, 0, 2]), rng.random() < 0.35
    # Buckets have no batch size to compare, and a stream's workers interleave whole batches.
    may_differ = training != "buckets" and not ("stream" in training and workers)
    # Beside a loader that shuffles, one in order is taken for an evaluation's, with a warning.
    return Parts(
        training=training,
        evaluation=rng.choice([e for e in EVALUATION if (training, e) != ("in order", "shuffled")]),
        size=rng.randrange(60, 130),
        batches=rng.choice([(4, 4), (4, 4, 4), *[(4, 8), (6, 4, 2)] * may_differ]),
        workers=workers,
        # Alone, too, such workers shuffle anew after a resume.
        persistent=rng.random() < 0.5 and not stops,
        pairs=rng.random() < 0.4 and training in ("shuffled", "sampler", "buckets"),
        evaluates_first=rng.random() < 0.5,
        outer_no_grad=rng.random() < 0.5,
        folds=1 if stops else rng.choice([1, 2]),
        stops_at=(rng.choice([0, 1]), rng.choice([2, 3]))
        if stops and seed % 2
        else (1, 0) * stops or None,
        saves=list(WAYS)[seed % len(WAYS)],
        draws_steps=seed % 5 in (1, 3),
    )


def ran(folder, parts: Parts, joins: bool):
    folder.mkdir()
    run, logs = Run("bucket", len(parts.batches) if joins else 1, folder), ""
    for _ in range(2 if parts.stops_at else 1):
        found = run.values(script, parts=parts, joins=joins)
        logs += "".join(run.logs)
    return found, logs


def flat(batches):
    return [row for batch in batches for row in batch]


def check_evaluations(parts: Parts, machines, alone, is_first_fold: bool) -> None:
    kind = parts.training if parts.evaluation == "the training loader" else parts.evaluation
    for own in machines:
        assert len(own["scores"]) == len(alone["scores"])
        for score in own["scores"]:
            assert score["told"] in (None, len(score["rows"]))
            assert len(set(flat(score["rows"]))) == len(flat(alone["scores"][0]["rows"]))
    # A later fold has another split than alone, where dropout has drawn from the same generator.
    for number, first in enumerate(machines[0]["scores"]):
        if is_first_fold and (
            kind in ("in order", "sampler", "stream") or number < parts.evaluates_first
        ):
            assert first["rows"] == alone["scores"][number]["rows"]
        for own in machines[1:]:
            if parts.evaluation != "the training loader" or len(set(parts.batches)) == 1:
                assert own["scores"][number] == first


def check_epoch(parts: Parts, rows, machines) -> None:
    assert len({len(own["rows"]) for own in machines}) == 1
    assert all(own["told"] in (None, len(own["rows"])) for own in machines)
    assert all(own["saved"] == machines[0]["saved"] for own in machines), parts
    counts = Counter(row for own in machines for row in flat(own["rows"]))
    assert sorted(counts) == rows
    padding = sum(parts.batches) + (len(set(parts.batches)) > 1) * 2 * math.lcm(*parts.batches)
    assert sum(counts.values()) - len(counts) < padding
    noise = [{value for step in own["noise"] for value in step} for own in machines]
    assert len(set().union(*noise)) == sum(map(len, noise))
    for own in machines if parts.pairs else ():
        assert sum(a == b for a, b in zip(own["rows"], own["pairs"], strict=True)) < 2


@pytest.mark.in_ci("0", "1", "2")
@pytest.mark.parametrize("seed", range(96))
def test_a_script_keeps_the_rules(tmp_path, seed: int) -> None:
    parts = drawn_parts(seed)
    ((alone,), _), (joined, logs) = (ran(tmp_path / str(j), parts, j) for j in (False, True))
    assert joined[0][0]["start"] == alone[0]["start"], parts
    for number, machines in enumerate(zip(*joined, strict=True)):
        assert all(
            (m["rows"], m["start"]) == (machines[0]["rows"], machines[0]["start"]) for m in machines
        )
        check_evaluations(parts, machines, alone[number], number == 0)
        for epoch in range(EPOCHS):
            check_epoch(parts, machines[0]["rows"], [own["epochs"][epoch] for own in machines])
    assert parts.folds == 1 or joined[0][0]["rows"] != joined[0][1]["rows"]
    assert not re.search(OF_DATA, logs), logs
