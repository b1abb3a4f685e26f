"""What the default asks of a machine's cards: bytes, waits, memory, and the order of streams."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw
from tests.integration.groups import card_jobs as jobs
from tests.integration.groups.contract import variant
from tests.integration.groups.ways import Job, run_of
from thinwire.trainers.start import _judge_start

pytestmark = pytest.mark.network
rare = pytest.mark.exhaustive


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("dtype", "late"), [(torch.float32, 0), (torch.float32, 3), (torch.bfloat16, 2)]
)
def test_ranks_that_divide_a_round_resume_to_the_bits_of_a_simulation(tmp_path, dtype, late):
    seats = [tw.Seat(rank, 2, shard, 2) for rank in (0, 1) for shard in (0, 1)]
    models, workers = zip(*(jobs.replica(dtype, group=s, late=late) for s in seats), strict=True)
    cluster = tw.LockStep(workers)
    for step in range(16):
        for seat, model in zip(seats, models, strict=True):
            jobs.gradients(model, seat.rank, step)
        cluster.step()
    with run_of(variant(2), tmp_path) as run:
        found = run.values(jobs.trains_and_resumes, dtype=dtype, late=late)
    assert [each.pop("rows") for each in found] == [[True] * bool(late)] * 2
    same = found == [jobs.both_models(model) for model in models[::2]]
    assert same


@pytest.mark.exhaustive
@pytest.mark.parametrize("way", ["process group", "bucket"])
@pytest.mark.parametrize(("late", "copied", "held"), [(0, 0.2, 13), (2, 0.2, 13.5)])
def test_the_model_stays_on_the_cards_and_no_local_step_waits(tmp_path, way, late, copied, held):
    pytest.importorskip("triton", minversion="3.6")
    with run_of(variant(2, way), tmp_path) as run:
        found, _ = run.values(jobs.counts, late=late)
    assert (found["races"], found["streams"]) == ([], 1 + bool(late))
    assert (found["step_waits"], found["step"], found["evened"]) == ([0, 0, 0], 0.25, 0.5)
    assert found["compressed"] == 0.5
    assert found["to_device"] < copied, found
    assert found["waits"] <= 30, found
    assert found["held"] < held, found


@rare
@pytest.mark.parametrize(("way", "each"), [("bucket", 1), ("elastic", 2)])
def test_late_rounds_have_their_own_stream_outside_a_process_group(tmp_path, way, each) -> None:
    pytest.importorskip("triton", minversion="3.6")
    with run_of(variant(each, way), tmp_path) as run:
        found, _ = run.values(jobs.counts, late=2)
    assert (found["races"], found["streams"], found["step_waits"]) == ([], 2, [0, 0, 0])
    assert found["evened"] == 1 / each
    assert found["to_device"] < 0.2, found


@rare
@pytest.mark.slow
def test_ranks_divide_the_evening_of_a_state_on_the_host(tmp_path) -> None:
    pytest.importorskip("triton", minversion="3.6")
    with run_of(variant(2), tmp_path) as run:
        found, _ = run.values(jobs.counts, late=2, outer_on="cpu")
    assert (found["evened"], found["races"]) == (0.5, [])


@pytest.mark.in_ci("bucket-dtype2-settings2")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "dtype", "settings"),
    [
        ("bucket", torch.bfloat16, {}),
        ("bucket", torch.float32, {"late": 2}),
        ("bucket", torch.bfloat16, {"late": 3, "residual": "bfloat16"}),
        pytest.param("elastic", torch.float32, {"late": 2}, marks=rare),
    ],
)
def test_a_machines_engine_gives_the_bits_that_frames_give(tmp_path, way, dtype, settings) -> None:
    found = []
    for engine in ("gloo", "other"):
        (tmp_path / engine).mkdir()
        with run_of(variant(2, way), tmp_path / engine) as run:
            found.append(run.values(jobs.trains_over, engine=engine, dtype=dtype, **settings)[0])
    assert [f.pop("framed") for f in found] == [(True, False), (False, False)]
    same = found[0] == found[1]
    assert same


def sharded(folder, shards: int, job: str = "trains", **given):
    (folder := folder / str(shards)).mkdir()
    with run_of(variant(shards), folder) as run:
        return run.values(Job("tests.integration.groups.shard_jobs", job), **given)[0]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("joins", "late"), [(False, 2), (True, 0)])
def test_shards_are_evened_out_as_whole_matrices(tmp_path, joins, late) -> None:
    # Each rank compresses its own part, which would hide the difference.
    given = {"joins": joins, "seeds": 1, "steps": 9, "method": {"compressor": None, "late": late}}
    one, two = (torch.tensor(sharded(tmp_path, n, **given)["moved"]) for n in (1, 2))
    assert (one - two).norm() < 0.05 * one.norm()


@rare
@pytest.mark.slow
def test_a_matrix_moves_alike_along_whichever_axis_it_is_sharded(tmp_path) -> None:
    ends = (map(torch.tensor, sharded(tmp_path, n, "layouts")["end"]) for n in (1, 2))
    apart = [float((one - two).norm() / one.norm()) for one, two in zip(*ends, strict=True)]
    assert max(apart) < 0.02, apart


@rare
@pytest.mark.parametrize("joins", [False, True])
def test_the_loss_depends_on_the_shards_less_than_on_the_seed(tmp_path, joins) -> None:
    each = [sharded(tmp_path, n, joins=joins, seeds=3, steps=64)["losses"] for n in (1, 2, 4)]
    means = [sum(losses) / 3 for losses in each]
    assert max(means) - min(means) < max(each[0]) - min(each[0]), each


@pytest.mark.exhaustive
def test_a_forward_pass_reads_the_weights_only_after_a_load(tmp_path) -> None:
    with run_of("process group", tmp_path) as run:
        assert run.values(jobs.reads_in_forward_passes) == [[False] * 4 + [True]] * 2


@pytest.mark.exhaustive
def test_first_weights_go_machine_by_machine() -> None:
    infos = [{"tensors": [], "loaded": [], "machine": [name, ""]} for name in "abab"]
    assert _judge_start(infos)["chain"] == [0, 2, 1, 3]
    infos[3]["loaded"] = [1, 0]
    assert _judge_start(infos)["chain"] == [3, 1, 0, 2]


@rare
@pytest.mark.slow
@pytest.mark.parametrize(
    ("late", "sends", "passes"),
    [(2, False, 1), (2, True, 1), (0, False, 2), pytest.param(4, True, 2, marks=rare)],
)
def test_a_step_that_one_rank_of_a_machine_skips_counts_on_all(tmp_path, late, sends, passes):
    with run_of(variant(2), tmp_path) as run:
        first, second = run.values(jobs.skips_alone, late=late, sends=sends, passes=passes)
    assert first == second
    assert [first["position"], *(mate.value["position"] for mate in run.mates)] == [24] * 3


@pytest.mark.exhaustive
def test_a_rank_of_a_joined_machine_may_skip_a_step_alone(tmp_path) -> None:
    with run_of("bucket", tmp_path, N=3) as run:
        ends = run.values(jobs.skips_alone_when_joined)
    assert [end["taken"] for end in ends] == [18] * 3
    assert ends[0] == ends[1] == ends[2]


@pytest.mark.exhaustive
@pytest.mark.parametrize("job", [jobs.loads_alone, jobs.freezes_after_a_resume])
def test_no_rank_drops_or_applies_its_machines_round_alone(tmp_path, job) -> None:
    with run_of(variant(2), tmp_path) as run:
        first, second = run.values(job)
    assert first == second


@pytest.mark.exhaustive
@pytest.mark.parametrize("late", [0, 1])
def test_copies_stay_equal_if_one_rank_finds_a_write_before_the_others(tmp_path, late) -> None:
    with run_of(variant(2), tmp_path) as run:
        first, second = run.values(jobs.scores_alone, late=late)
    assert first["saved"] == second["saved"]
    assert "differ" not in run.logs[0]
