"""Machines that each run their own command train one model."""

from __future__ import annotations

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.util import find_spec

import pytest
import torch

from tests.integration.groups import field_jobs
from tests.integration.groups.ways import Job, Run
from tests.script import join_ddp_jobs as ddp_jobs
from tests.script import join_jobs as jobs
from thinwire.base.store import open_store
from thinwire.coordination.store.layout import fingerprint
from thinwire.local_steps.store_rounds.metadata import metadata_in, weights_of
from thinwire.local_steps.store_rounds.reader import (
    latest_phase,
    newest_model,
    progress,
    settings_in,
)

pytestmark = pytest.mark.network
rare = pytest.mark.exhaustive


@pytest.fixture
def machines(tmp_path):
    return lambda sizes: Run("bucket", sum(sizes), tmp_path)


def one_model(run, ends):
    assert all(end["end"] == ends[0]["end"] for end in ends)
    exported = newest_model(latest_phase(open_store, str(run.folder / "run")))[1]
    (model := jobs.net()).load_state_dict({n.removeprefix("net."): t for n, t in exported.items()})
    assert jobs.saved(model) == ends[0]["end"]
    return model


@pytest.mark.in_ci("sizes1-fsdp2")
@pytest.mark.parametrize(("sizes", "inside"), [((1, 2, 3), "ddp"), ((2, 1), "fsdp2")])
def test_machines_of_any_size_divide_the_data_and_agree(machines, sizes, inside) -> None:
    ends = (run := machines(sizes)).values(jobs.loop, sizes=sizes, inside=inside)
    model = one_model(run, ends)
    assert sorted(row for end in ends for row in end["seen"]) == list(range(jobs.ROWS))
    assert {end["length"] for end in ends} == {jobs.ROWS // jobs.BATCH // sum(sizes)}
    for end in ends:
        for (rows, loss, state), first in zip(end["scores"], ends[0]["scores"], strict=True):
            # Only the sharded machine computes in bfloat16.
            assert loss == pytest.approx(first[1], abs=0.003 * (inside == "fsdp2"))
            assert (rows, state) == (256, first[2])
    optimizer = torch.optim.AdamW((plain := jobs.net()).parameters(), 0.01)
    for rows in torch.arange(jobs.ROWS).split(jobs.BATCH * sum(sizes)):
        optimizer.zero_grad()
        for rank_rows in rows.split(jobs.BATCH):  # As under DDP, BatchNorm sees one rank's rows.
            loss = torch.nn.functional.cross_entropy(plain(jobs.X[rank_rows]), jobs.Y[rank_rows])
            (loss / sum(sizes)).backward()
        optimizer.step()
    right = [(m.eval()(jobs.X).argmax(1) == jobs.Y).float().mean() for m in (model, plain)]
    assert right[0] > right[1] - 0.1
    store = open_store(run.folder / "run")
    objects = {rank: store.get(f"rounds/3/{rank}") for rank in range(len(sizes))}
    weights = weights_of(metadata_in(objects, fingerprint(settings_in(store)), 3))
    assert weights == pytest.approx([len(sizes) * size / sum(sizes) for size in sizes])


@pytest.mark.in_ci("shuffled", "stream")
@pytest.mark.parametrize(
    "data", ["shuffled", "in order", "in order, by workers", "stream", "drawn"]
)
def test_each_kind_of_data_is_divided_and_evaluation_is_whole(machines, data) -> None:
    ends = (run := machines((1, 1))).values(jobs.loop, sizes=(1, 1), data=data)
    one_model(run, ends)
    first, second = (set(map(tuple, torch.tensor(e["seen"]).view(-1, 8).tolist())) for e in ends)
    assert len(first & second) == (data == "drawn")  # The first batch is drawn before training.
    assert len(first) == len(second) == (24 if data == "drawn" else 90)
    assert ends[0]["length"] == (None if data in ("stream", "drawn") else 90)
    assert [score[0] for end in ends for score in end["scores"]] == [256] * 4


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("sizes", "inside"), [((1, 2), "fsdp2"), pytest.param((2, 2), "ddp", marks=rare)]
)
def test_a_machine_with_other_tensors_gets_the_runs_on_all_ranks(machines, sizes, inside) -> None:
    ends = (run := machines(sizes)).values(jobs.with_other_tensors, sizes=sizes, inside=inside)
    model = one_model(run, ends)
    assert torch.equal(model[0].weight, jobs.net()[0].weight)
    assert "1 frozen tensors differ from the run's" in run.logs[sizes[0]]


@rare
def test_one_rank_scores_what_it_would_save_and_that_changes_nothing(tmp_path) -> None:
    ends = []
    # Nor does it matter which machine takes its first step first.
    for looks, first in ((True, 0), (False, 1)):
        (folder := tmp_path / str(looks)).mkdir()
        run = Run("bucket", 3, folder)
        ends += run.values(jobs.idioms, sizes=(2, 1), looks=looks, first=first)
    one_model(run, ends)
    assert ends[0]["found"] == ends[2]["found"] == [True] * 9


SCRIPT = """
import torch
model = torch.nn.Linear(16, 16)
optimizer = torch.optim.AdamW(model.parameters())
for x in torch.utils.data.DataLoader(torch.randn(160, 16), 4, shuffle=True):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.exhaustive
def test_a_plain_command_runs_its_last_round_as_it_exits(tmp_path) -> None:
    prefix = [sys.executable, "-m", "thinwire.cli", "run", "--H", "8", "--join", str(tmp_path)]
    commands = [[*prefix, "--machine", f"{m}/2", sys.executable, "-c", SCRIPT] for m in (0, 1)]
    with ThreadPoolExecutor() as pool:
        for ended in pool.map(partial(subprocess.run, capture_output=True, timeout=240), commands):
            assert ended.returncode == 0, ended.stderr
            assert b"DDP among the machines would have sent 21.8 kB each way" in ended.stderr
    status = progress(open_store(tmp_path))
    assert (status.listed, status.left) == (((0, 1),) * 3, (0, 1))


@pytest.mark.exhaustive
def test_equal_batches_are_named(machines) -> None:
    (run := machines((1, 1))).values(jobs.loop, sizes=(1, 1), data="listed", H=None)
    for log in run.logs:
        assert "machines [0, 1] train on the same batches" in log
        assert "THINWIRE_MACHINE" in log


@pytest.mark.exhaustive
def test_own_data_is_read_whole(machines) -> None:
    ends = machines((1, 1)).values(jobs.loop, sizes=(1, 1), own_data=True, H=64)
    assert [len(end["seen"]) for end in ends] == [jobs.ROWS] * 2


@pytest.mark.exhaustive
def test_the_first_round_fits_the_slowest_link_on_all_ranks(machines) -> None:
    ends = machines((2, 1)).values(jobs.one_slow_link, sizes=(2, 1))
    assert ends[0] == ends[1] == ends[2]
    assert ends[0]["stages"][0].sparsity >= 3
    assert (4, 11, 0) in [stage[:3] for stage in ends[0]["stages"]]


@pytest.mark.exhaustive
def test_on_a_slow_line_all_machines_overlap_alike_and_name_the_slow_one(machines) -> None:
    ends = (run := machines((2, 1))).values(jobs.slow_line, sizes=(2, 1))
    one_model(run, ends)
    assert ends[0]["stages"] == ends[1]["stages"] == ends[2]["stages"]
    assert ends[0]["stages"][-1].late
    assert not ends[0]["repeats"]
    assert run.logs[0].count("machine 1 is slow") == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("sizes", [(1, 2), pytest.param((1, 1), marks=rare)])
def test_a_script_that_is_behind_takes_the_rate_and_the_end_of_the_run(machines, sizes) -> None:
    ends = (run := machines(sizes)).values(jobs.returns, sizes=sizes)
    one_model(run, ends)
    assert ends[1]["rates"][:24:4] == ends[0]["rates"][15:39:4]
    assert "machine 0 has finished with a round at step 40" in run.logs[1]


@pytest.mark.exhaustive
def test_a_script_that_ends_behind_the_run_is_not_told_that_its_model_lacks_steps(machines) -> None:
    one_model(run := machines((1, 1)), run.values(jobs.ends_behind))
    assert "lacks the last" not in run.logs[1]


@rare
def test_fsdp2_gets_rounds_if_an_evaluation_comes_before_a_step_with_a_closure(machines) -> None:
    ends = (run := machines((2,))).values(jobs.evaluates_before_a_closure)
    one_model(run, ends)
    assert ends[0]["rounds"] == 2


@pytest.mark.exhaustive
def test_fsdp2_on_one_rank_trains_with_fsdp2_on_two(machines) -> None:
    one_model(run := machines((2, 1)), run.values(jobs.shards_on_one_rank, sizes=(2, 1)))


@pytest.mark.exhaustive
def test_a_long_wait_is_neither_a_slow_line_nor_a_timeout_inside_a_machine(machines) -> None:
    ends = (run := machines((2, 1))).values(jobs.outlives, sizes=(2, 1))
    assert ends[0]["measured"] == [0, 2, 4]
    assert ends[0]["dense"] == pytest.approx(40 * sum(p.nbytes for p in jobs.net().parameters()))
    assert "round 3: machine 1 has sent nothing in time" in run.logs[0]
    assert "trained alone" not in run.logs[0]


@pytest.mark.exhaustive
def test_rounds_follow_the_optimizer_inside_a_container(machines) -> None:
    ends = (run := machines((1, 1))).values(jobs.returns, sizes=(1, 1), contained=True)
    one_model(run, ends)
    assert ends[1]["rates"][:24:4] == ends[0]["rates"][15:39:4]


@rare
def test_distributed_checkpoints_hold_the_agreed_model_and_resume(machines) -> None:
    run = machines((2, 1))
    before, after = (run.values(jobs.checkpoints, sizes=(2, 1), resumes=r) for r in (False, True))
    for end in after:
        assert (end["first"], end["end"], end["taken"]) == (before[0]["end"], after[0]["end"], 20)


@pytest.mark.exhaustive
def test_a_site_of_a_bucket_resumes_with_its_residual_and_ends_with_the_mean(machines) -> None:
    run = machines((2, 1))
    before, after = (run.values(jobs.site_of_a_bucket, steps=steps) for steps in (8, 12))
    for old, new in zip(before, after, strict=True):
        assert new["first"] == old["last"] != old["first"]
        assert new["means"] == {0.5}


@pytest.mark.exhaustive
def test_each_optimizer_has_rounds_and_a_write_is_allowed(machines) -> None:
    first, second = machines((1, 1)).values(jobs.two_optimizers)
    assert first == second


@pytest.mark.exhaustive
def test_layers_unfreeze_and_freeze_and_such_a_run_resumes(machines) -> None:
    run = machines((2, 1))
    for steps in (range(14), range(14, 22)):
        ends = run.values(jobs.unfreezes, sizes=(2, 1), steps=steps)
        assert not torch.equal(one_model(run, ends)[0].weight, jobs.net()[0].weight)
        assert {end["position"] for end in ends} == {steps.stop}
    assert [folder.name for folder in run.folder.glob("run/phase-*")] == ["phase-1"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("by", "unfreezes_at"), [(2, 0), (1, 0), (9, 14)])
def test_a_loop_that_is_behind_saves_the_same_model(machines, by, unfreezes_at) -> None:
    ends = (run := machines((1, 1))).values(jobs.behind, by=by, unfreezes_at=unfreezes_at)
    one_model(run, ends)


@pytest.mark.exhaustive
@pytest.mark.parametrize("eval_mode", [False, True])
def test_rollouts_see_what_trains_and_scores_what_is_saved(machines, eval_mode) -> None:
    given = {"sizes": (2, 1), "field": field_jobs.rollouts, "eval_mode": eval_mode}
    assert machines((2, 1)).values(jobs.of_a_field, **given) == [[True] * 12] * 3


@pytest.mark.exhaustive
def test_steps_that_one_machine_skips_count(machines) -> None:
    given = {"sizes": (1, 2), "field": field_jobs.skips, "bad": [4, 15, 19, 20], "sends": False}
    first, *others = machines((1, 2)).values(jobs.of_a_field, **given)
    assert others == [first, first]
    assert first["position"] == 24


@rare
def test_steps_that_a_sharded_machine_skips_count(machines) -> None:
    one_model(run := machines((2, 1)), ends := run.values(ddp_jobs.shards_skip))
    assert [end["taken"] for end in ends] == [18] * 3


def with_and_without(folder, job, flag: str, **given):
    for value in (True, False):
        (folder / str(value)).mkdir()
        yield (run := Run("bucket", 3, folder / str(value))).values(job, **given, **{flag: value})
        assert "differ" not in "".join(run.logs)


@pytest.mark.exhaustive
@pytest.mark.parametrize("H", [4, [[0, 4, 3, 0]]])
def test_a_rank_without_inputs_trains_as_one_without_a_loss(tmp_path, H) -> None:
    joined, even = with_and_without(tmp_path, ddp_jobs.uneven, "joins", H=H)
    assert [end["taken"] for end in joined] == [[33, 33]] * 3
    same = joined == even
    assert same


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", ["lone skip", "sharded optimizer", "new phase"])
def test_uneven_inputs_end_with_one_model(machines, how) -> None:
    one_model(run := machines((2, 2)), ends := run.values(ddp_jobs.in_blocks, how=how))
    assert [end["taken"] for end in ends] == [[26]] * 4
    assert ends[0]["own"] == ends[1]["own"]
    assert all(end["last"] == ends[0]["last"] for end in ends)
    assert "written to" not in "".join(run.logs)


@pytest.mark.exhaustive
def test_the_options_of_join_end_with_its_block(machines) -> None:
    assert machines((2,)).values(ddp_jobs.after_a_block) == [(1.0, 8)] * 2


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("wrappers", "batches", "words"), [(2, 1, "Wrap the models"), (1, 0, "at least one batch")]
)
def test_a_rank_that_cannot_follow_says_why(machines, wrappers, batches, words) -> None:
    given = {"wrappers": wrappers, "batches": batches}
    assert words in machines((2,)).start(ddp_jobs.cannot_follow, enough=1, **given)[0].error


@pytest.mark.exhaustive
def test_one_rank_may_score_through_its_wrapper(tmp_path) -> None:
    looked, plain = with_and_without(tmp_path, ddp_jobs.scores_alone, "looks")
    assert looked[0]["same"] == [True] * 3
    assert all(end["end"] == plain[0]["end"] for end in looked)


@pytest.mark.exhaustive
@pytest.mark.parametrize("centred", [False, True])
def test_the_ranks_of_a_machine_score_alike(machines, centred) -> None:
    first, second = (run := machines((2,))).values(ddp_jobs.all_score, centred=centred)
    assert first == second
    assert "differ" not in run.logs[0]


@pytest.mark.exhaustive
def test_ranks_that_drift_apart_are_named_once(machines) -> None:
    one_model(run := machines((2, 1)), run.values(ddp_jobs.drifts))
    assert [log.count("differ after local steps") for log in run.logs] == [1, 0, 0]
    assert "--ranks-per-worker" not in run.logs[0]


@pytest.mark.exhaustive
def test_a_checkpoint_that_the_run_does_not_continue_is_refused_or_named(machines) -> None:
    run = machines((1, 1))
    run.values(ddp_jobs.resumes, place="a", files=["", ""], steps=5)
    run.values(ddp_jobs.resumes, place="b", files=["a", "a"], steps=5)
    assert "loaded a checkpoint" not in "".join(run.logs)
    run.values(ddp_jobs.resumes, place="c", files=["a", "b"], steps=1)
    assert "machine 1 has loaded a checkpoint of step 10, but" in run.logs[1]
    for own in ("", "d"):
        first, second = run.start(ddp_jobs.resumes, place="d", files=[own, "b"], steps=1)
        assert not first.error
        assert "a checkpoint of another run" in second.error


@pytest.mark.exhaustive
def test_updates_by_hand_that_undo_the_rounds_are_refused(machines) -> None:
    ends = machines((1, 1)).start(jobs.by_hand_from_copies, enough=1)
    assert any("undoes each round" in (end.error or "") for end in ends if end)


@pytest.mark.exhaustive
def test_other_first_weights_give_way_to_those_of_machine_0(machines) -> None:
    assert (run := machines((1, 1))).values(jobs.other_weights) == [[0] * 5] * 2
    assert ["began with other weights" in log for log in run.logs] == [False, True]


@pytest.mark.exhaustive
def test_optimizers_of_inputs_cost_one_search_and_a_caught_exit_is_no_failure(machines) -> None:
    assert machines((1,)).values(jobs.attacks) == [(1, True, False)]


@pytest.mark.exhaustive
@pytest.mark.skipif(find_spec("torchdata") is None, reason="needs torchdata")
def test_a_stateful_loader_resumes_in_a_later_epoch(machines) -> None:
    for first, second in zip(*machines((1, 1)).values(jobs.stateful), strict=True):
        assert (first[1], second[1]) == (first[0], second[0])
        assert sorted(row for batch in first[1][4:] + second[1][4:] for row in batch) == [
            *range(48)
        ]


@pytest.mark.exhaustive
def test_another_model_is_refused_on_its_machine_alone(machines) -> None:
    first, second = machines((1, 1)).start(jobs.other_model)
    assert not first.error
    assert "(34, 32)" in second.error


@pytest.mark.exhaustive
def test_fsdp1_is_refused_at_the_first_step(machines) -> None:
    for ended in machines((2,)).start(jobs.loop, sizes=(2,), inside="fsdp1"):
        assert "Use FSDP2" in ended.error


@pytest.mark.exhaustive
@pytest.mark.parametrize("sizes", [(2, 2), pytest.param((1, 1), marks=rare)])
@pytest.mark.parametrize("trainer", ["Trainer", "Lightning", "Accelerate"])
def test_trainers_divide_an_epoch_and_end_with_one_model(machines, trainer, sizes) -> None:
    job = Job("tests.script.join_trainer_jobs", "trained")
    ends = (run := machines(sizes)).values(job, sizes=sizes, trainer=trainer)
    one_model(run, ends)
    assert sorted(row for end in ends for row in end["seen"]) == list(range(288))
    assert sorted(row for end in ends for row in end["scored"]) == sorted([*range(64)] * 2)
    assert not any(end["running"] for end in ends)
    assert trainer != "Trainer" or ends[0]["logged"]["sent_megabytes"] > 0


@rare
def test_lightning_skips_the_steps_that_the_run_has_taken(machines) -> None:
    job, run = Job("tests.script.join_trainer_jobs", "trained"), machines((1,))
    for epochs in (1, 2):
        (end,) = run.values(job, sizes=(1,), trainer="Lightning", epochs=epochs)
    first, last = map(int, re.search(r"skips from step (\d+) to (\d+)", run.logs[0]).groups())
    assert last - first == 36  # The first epoch.
    assert len(end["seen"]) == 288


@pytest.mark.exhaustive
@pytest.mark.parametrize("split", [False, True])
def test_unequal_machines_divide_a_stream_that_accelerate_dispatches(machines, split) -> None:
    job = Job("tests.script.join_trainer_jobs", "streamed")
    ends = machines((2, 1)).values(job, sizes=(2, 1), split=split)
    assert {len(end) for end in ends} == {30 if split else 20}
    assert sorted(row for end in ends for batch in end for row in batch) == list(range(jobs.ROWS))
