"""Scripts of other fields train as under DDP, or are told why not."""

from __future__ import annotations

import pytest

from tests.helpers.optimizers import KINDS, classifier, loss_of, score
from tests.integration.groups import field_jobs as jobs
from tests.integration.groups.contract import variant
from tests.integration.groups.stability_jobs import own_classes
from tests.integration.groups.ways import run_of

pytestmark = [pytest.mark.exhaustive, pytest.mark.network]
layouts = pytest.mark.parametrize("way", ["process group", variant(2)], ids=["ranks", "machines"])


@pytest.fixture
def way():
    return "process group"


@pytest.fixture
def run(way, tmp_path):
    with run_of(way, tmp_path, model=classifier()) as running:
        yield running


def test_each_kind_of_optimizer_ends_near_its_loss_under_ddp(run) -> None:
    first, second = run.values(jobs.each_optimizer)
    assert first == second
    for kind, make in KINDS.items():
        optimizer = make((model := classifier()).parameters())
        for step in range(jobs.STEPS):
            model.zero_grad()
            (sum(loss_of(model, 100 + 2 * step + rank) for rank in range(2)) / 2).backward()
            optimizer.step()
        getattr(optimizer, "eval", int)()
        assert first[kind][0] < 1.15 * score(model), kind
        assert first[kind][1] == jobs.STEPS // 8, kind
    plain = [line.split()[0] for line in run.logs[0].splitlines() if "plain mean" in line]
    assert plain == ["OwnRate", "ScheduleFree"]
    assert "different weights" not in run.logs[0]
    assert "data differs" not in run.logs[0]


@pytest.mark.parametrize(("way", "late"), [("process group", 0), (variant(2), 2)])
def test_steps_that_stay_long_learn_the_classes_of_all_workers(run, late) -> None:
    first, second = run.values(jobs.by_class, late=late)
    assert first == second
    assert first["saved"][0] == first["saved"][1]
    assert run.logs[0].count("data differs") == 1
    assert first["loss"] < 0.35


@pytest.mark.parametrize(
    ("way", "late"), [("bucket", 0), ("elastic", 0), (variant(2), 2), (variant(2, "bucket"), 2)]
)
def test_adam_learns_the_classes_of_all_workers(run, late) -> None:
    first, second = run.values(own_classes, late=late)
    assert first == second
    assert first["corrects"]
    assert run.logs[0].count("data differs") == 1
    assert first["loss"] < 0.35


def test_owners_of_segments_tell_each_other_that_the_data_differ(tmp_path) -> None:
    with run_of("process group", tmp_path, 6) as run:
        found = run.values(own_classes, late=0)
        assert run.logs[0].count("sends a second update") == 1
    assert all(each == found[0] for each in found)
    assert found[0]["loss"] < 0.35


@pytest.mark.parametrize("way", ["elastic", "bucket", "hub"])
def test_master_weights_follow_the_rounds_of_other_groups(run) -> None:
    assert run.values(jobs.masters) == [True, True]


def test_a_step_with_a_scaler_argument_is_unscaled_and_counted(run) -> None:
    first, second = run.values(jobs.scaler_as_an_argument)
    assert first == second
    assert (first["rounds"], first["scale"]) == (2, 2**15)


@layouts
@pytest.mark.parametrize("H", ["auto", ((0, 8, 0, 0), (3, 4, 4, 0), (5, 4, 0, 0))], ids=str)
def test_pruned_weights_are_zero_in_the_saved_model(run, H) -> None:
    first, second = run.values(jobs.pruned, H=H)
    assert first == second
    assert first["pruned"] == 0
    assert run.logs[0].count("has rewritten '0.weight'") == 1
    assert "differ after local steps" not in run.logs[0]


@pytest.mark.parametrize("eval_mode", [False, True])
def test_rollouts_see_what_trains_and_scores_what_is_saved(run, eval_mode) -> None:
    assert run.values(jobs.rollouts, eval_mode=eval_mode) == [[True] * 12] * 2
    assert "without gradients" not in run.logs[0]


def test_a_score_on_the_training_set_in_every_step_is_no_rollout(run) -> None:
    assert run.values(jobs.scores_its_training_set) == [[True] * 7] * 2


@layouts
@pytest.mark.parametrize("how", [{"sends": False}, {"sends": True}, {"sends": True, "late": 1}])
def test_steps_that_one_worker_skips_count_on_all(run, how) -> None:
    first, second = run.values(jobs.skips, bad=[0] * how["sends"] + [4, 15, 19, 20], **how)
    assert first == second
    assert first["position"] == 24


@layouts
@pytest.mark.parametrize("how", [{"barrier": True}, {"barrier": False, "late": 4}])
def test_a_worker_that_stops_early_keeps_its_weights_and_holds_up_nobody(run, how) -> None:
    first, second = run.values(jobs.stops_early, **how)
    assert set(first["end"]) == {0.5}
    assert second["loss"] < 2.1
    assert first["rounds"] == second["rounds"] == 4
    assert "such as a moving average" in run.logs[0]
    assert "worker 0 has stopped training after round 1" in run.logs[0]


def test_an_optimizer_of_second_order_keeps_its_graph_and_gets_the_plain_mean(run) -> None:
    run.values(jobs.second_order)
    assert "Curved gets the plain mean, since it could not be tried" in run.logs[0]


def test_a_line_search_that_sends_is_refused_in_its_first_step(run) -> None:
    for ended in run.start(jobs.line_search):
        assert "ConfigError: LBFGS calls its closure as often as" in ended.error


@layouts
def test_distributed_checkpoints_hold_the_moments_of_one_worker_and_resume(run) -> None:
    first, second = run.values(jobs.checkpoints)
    assert first["loaded"] == second["loaded"] == first["moments"] != second["moments"]
    assert first["saved"] == second["saved"]
    assert first["position"] == second["position"] == 24


@pytest.mark.parametrize("way", ["process group", variant(2), "elastic", "bucket"])
def test_complex_weights_train_and_buffers_that_are_assigned_are_shared(run, way) -> None:
    options = {} if way in ("elastic", "bucket") else {"buffers": "average"}
    first, second = run.values(jobs.filters, **options)
    assert first == second
    assert any(weight.imag for weight in first["saved"][:17])
    assert all(first["saved"][17:49])


def test_an_export_is_the_saved_model_a_copy_is_named_and_zero_gradients_are_not(run) -> None:
    assert run.values(jobs.exports) == [True, True]
    assert "a copy of the model is saved that was made after 5 local steps" in run.logs[0]
    assert "same batches" not in run.logs[0]
