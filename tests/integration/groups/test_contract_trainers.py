"""The contract under Hugging Face's Trainer, Lightning and Accelerate, in all four ways."""

from __future__ import annotations

import re
from importlib.util import find_spec
from typing import Any

import pytest

import thinwire as tw
from tests.integration.groups.contract import REFUSED, cell
from tests.integration.groups.test_contract import check_learned, check_one_model
from tests.integration.groups.ways import H, Job, run_of
from thinwire.base.encryption import make_key_file

pytestmark = [
    pytest.mark.usefixtures("evened_net"),
    pytest.mark.xdist_group("contract of trainers"),
    pytest.mark.skipif(
        not all(map(find_spec, ("transformers", "accelerate", "lightning"))), reason="no trainers"
    ),
]
TRAINERS = ("Trainer", "Lightning", "Accelerate")
LR, STEPS, SAVES_AT = 0.1, 41, 5
each_trainer = pytest.mark.parametrize("trainer", TRAINERS)

trains, is_given_localsgd = (
    Job("tests.integration.groups.trainer_jobs", name) for name in ("trains", "is_given_localsgd")
)


def rates(first: int, last: int, steps: int = STEPS) -> Any:
    return pytest.approx([LR * (1 - step / steps) for step in range(first, last)])


def check_other_data(one: dict[str, Any], other: dict[str, Any]) -> None:
    assert not {*map(frozenset, one["rows"][:8])} & {*map(frozenset, other["rows"][:8])}


@pytest.mark.in_ci("process group-*")
@each_trainer
@cell("Trainer, Lightning, Accelerate: one model, from different batches")
def test_trainers_end_with_one_model(way, promise, trainer, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        seen = run.values(trains, trainer=trainer)
    check_learned(way, [each["end"] for each in seen])
    check_other_data(*seen)
    for each in seen:
        assert (each["rates"], each["round"]) == (rates(0, STEPS), 21)
    assert way == "process group" or seen[0]["draws"][0] != seen[1]["draws"][0]
    assert "identical" not in "".join(run.logs)


@pytest.mark.exhaustive
@each_trainer
@pytest.mark.network
def test_the_commands_key_encrypts_the_rounds_of_a_scripts_own_plug_in(trainer, tmp_path) -> None:
    make_key_file(key := tmp_path / "run.key")
    job = Job("tests.integration.groups.trainer_jobs", "trains_with_key")
    with run_of("process group", tmp_path) as run:
        assert min(run.values(job, key=str(key), trainer=trainer)) > STEPS // H


@pytest.mark.exhaustive
@each_trainer
@pytest.mark.network
def test_stages_change_inside_a_trainer_and_the_schedule_replays_it(trainer, tmp_path) -> None:
    given = {"trainer": trainer, "steps": 161}
    with run_of("process group", tmp_path) as run:
        first, second = run.values(trains, settings=tw.isoloco("auto"), **given)
        again, _ = run.values(trains, settings=tw.isoloco(first["H"]), **given)
    assert (first["H"][1][:3], first["H"][-1][1:3]) == ((3, 8, 8), (4, 0))
    assert (first["H"], first["rates"]) == (second["H"], rates(0, 161, 161))
    check_learned("process group", [first["end"], second["end"]])
    assert again["end"] == first["end"]


@each_trainer
@pytest.mark.network
@pytest.mark.exhaustive
@pytest.mark.parametrize("way", ["bucket", "hub"])
@pytest.mark.parametrize("data", ["sequential", "streamed"])
def test_data_that_is_not_shuffled_differs_too(way, data, trainer, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        check_other_data(*run.values(trains, trainer=trainer, data=data, steps=8))


@pytest.mark.exhaustive
@each_trainer
@cell("their checkpoints hold the global model; stop and resume")
def test_trainers_resume_from_between_two_rounds(way, promise, trainer, tmp_path) -> None:
    given = {"trainer": trainer, "saves": True, "steps": 11}
    with run_of(way, tmp_path) as run:
        before = run.values(trains, stops=True, **given)
        after = run.values(trains, resumes=True, **given)
    check_one_model(way, [each["saved"] for each in after])
    check_one_model(way, [each["end"] for each in after])
    for stopped, resumed in zip(before, after, strict=True):
        assert resumed["saved"] == stopped["agreed"] != stopped["own"]
        assert resumed["began"]["residual"] == stopped["at save"]["residual"]
        assert resumed["began"]["round"] == SAVES_AT // H
        assert (resumed["rates"], resumed["round"]) == (rates(SAVES_AT, 11, 11), 6)


@pytest.mark.exhaustive
@each_trainer
@cell("their best model at the end")
def test_trainers_end_with_the_best_model(way, promise, trainer, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        seen = run.values(trains, trainer=trainer, saves=True, best=True, steps=11)
    check_one_model(way, [each["end"] for each in seen])
    for each in seen:
        assert each["end"] == each["saved"] == each["agreed"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("trainer", TRAINERS[:2])
@cell("Trainer and Lightning with `Timed`")
def test_trainers_by_the_clock(way, promise, trainer, tmp_path) -> None:
    settings = {"H": tw.Timed(seconds=600, at_most=H)}
    with run_of(way, tmp_path) as run:
        ended = run.start(trains, trainer=trainer, settings=settings)
    for each in ended:
        if promise == REFUSED:
            assert re.match(r"ConfigError: H=Timed.*Give a number for H", each.error), each
        else:
            check_learned(way, [each.value["end"]])
            assert "each trainer counts its own steps" in each.log


@pytest.mark.exhaustive
@cell("Accelerate with `Timed`")
def test_accelerate_by_the_clock(way, promise, tmp_path) -> None:
    settings = {"H": tw.Timed(seconds=600, at_most=H)}
    with run_of(way, tmp_path) as run:
        seen = run.values(trains, trainer="Accelerate", settings=settings)
    check_learned(way, [each["end"] for each in seen])


@pytest.mark.exhaustive
@pytest.mark.parametrize("trainer", TRAINERS[:2])
@cell("a second `train()` or `fit`")
def test_a_second_training_takes_its_own_steps(way, promise, trainer, tmp_path) -> None:
    # Two workers of a bucket that leave and return at their own times need not wait for each other.
    N = 1 if way in ("bucket", "hub") else 2
    with run_of(way, tmp_path) as run:
        seen = run.values(trains, range(N), trainer=trainer, steps=5, times=2, wait=0.1)
    check_one_model(way, [each["end"] for each in seen])
    for each in seen:
        assert each["rates"][:5] == rates(0, 5, 5)
        assert each["rates"][5:] == rates(0, 5, 5)


@pytest.mark.exhaustive
@each_trainer
@pytest.mark.network
@pytest.mark.parametrize("way", ["bucket", pytest.param("hub", marks=pytest.mark.exhaustive)])
def test_a_late_worker_has_the_rate_of_the_run_and_ends_with_it(way, trainer, tmp_path) -> None:
    given = {"trainer": trainer, "steps": 11, "wait": 0.1}
    with run_of(way, tmp_path) as run:
        run.values(trains, [0], stops=True, **given)
        (late,) = run.values(trains, [1], **given)
        (last,) = run.values(trains, [0], **given)
    assert late["rates"] == rates(SAVES_AT // H * H, 11, 11)
    assert last["rates"] == []
    assert last["end"] == late["end"] or way == "hub"
    assert trainer == "Accelerate" or "it takes no step" in run.logs[0]


@pytest.mark.exhaustive
@each_trainer
@pytest.mark.network
@pytest.mark.parametrize("way", [pytest.param("bucket", marks=pytest.mark.exhaustive), "hub"])
def test_a_worker_that_was_away_ends_with_the_run(way, trainer, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        away, other = run.values(trains, trainer=trainer, steps=12, pauses=0, wait=0.1)
    assert away["rates"] == rates(0, H, 12)
    assert other["rates"] == rates(0, 12, 12)


@pytest.mark.exhaustive
@pytest.mark.network
def test_lightnings_epochs_and_their_schedule_are_the_runs(tmp_path) -> None:
    given = {"trainer": "Lightning", "steps": 12, "epoch": 3, "wait": 0.1}
    with run_of("bucket", tmp_path) as run:
        run.values(trains, [0], stops=True, **given)
        (late,) = run.values(trains, [1], **given)
    assert late["rates"] == pytest.approx([LR * (1 - step // 3 / 12) for step in range(4, 12)])


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.parametrize("trainer", TRAINERS[:2])
def test_workers_that_share_a_folder_for_checkpoints_are_refused(trainer, tmp_path) -> None:
    with run_of("bucket", tmp_path) as run:
        ended = run.start(trains, enough=1, trainer=trainer, saves=True, folder="shared")
    (refused,) = filter(None, ended)
    assert re.match(r"ConfigError: another worker writes .* needs its own", refused.error)


@pytest.mark.exhaustive
@pytest.mark.network
def test_a_trainer_takes_the_optimizer_of_a_hubs_worker(tmp_path) -> None:
    with run_of("hub", tmp_path) as run:
        seen = run.values(is_given_localsgd, callback=False)
        (both,) = run.start(is_given_localsgd, [0], callback=True)
    check_learned("hub", [each["end"] for each in seen])
    assert [each["round"] for each in seen] == [21, 21]
    assert re.match(r"ConfigError: .*runs rounds already.*HubGroup", both.error)
