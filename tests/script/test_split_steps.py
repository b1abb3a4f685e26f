"""With `--batch split`, machines together take the very steps of the script on one machine."""

from __future__ import annotations

import re
from itertools import chain

import pytest

from tests.integration.groups.ways import Job, Run
from tests.script import split_jobs
from thinwire.coordination.plans.timer import MIN_STEPS

pytestmark = pytest.mark.network
slow = pytest.mark.slow
exhaustive = pytest.mark.exhaustive


def of_trainers(name: str) -> Job:
    return Job("tests.script.split_trainer_jobs", name)


def together(ranks) -> list[list[int]]:
    """Returns the rows that these ranks have had in each step."""
    steps = [[*chain(*step)] for step in zip(*(each["seen"] for each in ranks), strict=True)]
    repeated = [rows for rows in steps if len({*rows}) < len(rows)]
    assert len(repeated) <= MIN_STEPS, "machines share rows only in the steps that are timed whole"
    assert all(len({*map(rows.count, rows)}) == 1 for rows in repeated)
    return [sorted({*rows}) for rows in steps]


def assert_one_training(ranks, alone) -> None:
    assert together(ranks) == together([alone])
    assert all(each["end"] == ranks[0]["end"] for each in ranks)
    assert ranks[0]["end"] == pytest.approx(alone["end"], abs=1e-5)


@pytest.mark.parametrize(
    ("speeds", "workers"), [((1, 1), 0), pytest.param((1, 0.5, 0.25), 2, marks=slow)]
)
def test_a_plain_loop_trains_and_evaluates_as_alone(tmp_path, speeds, workers) -> None:
    run = Run("bucket", len(speeds) + 1, tmp_path)
    sizes = (1,) * len(speeds)
    *machines, alone = run.values(split_jobs.plain, sizes=sizes, workers=workers, speeds=speeds)
    assert_one_training(machines, alone)
    for machine, speed in zip(machines, speeds, strict=True):
        assert (machine["length"], machine["scored"]) == (alone["length"], alone["scored"])
        assert machine["ratio"] == 1
        pairs = zip(machine["seen"], alone["seen"], strict=True)
        own, whole = zip(*((len(a), len(b)) for a, b in pairs if a != b), strict=True)
        # A machine has the same number of samples in every full batch.
        (rows,) = {part for part, size in zip(own, whole, strict=True) if size == 15}
        assert rows == pytest.approx(15 * speed / sum(speeds), abs=0.5)
    assert run.logs[0].count("the machines split the 15 samples of each batch") == 1


@pytest.mark.in_ci("tokens-1-4-3")
@pytest.mark.parametrize(
    ("kind", "ranks", "batch", "window"),
    [
        pytest.param("tokens", 1, 4, 3, marks=slow),
        pytest.param("a stream of tokens, by a worker", 1, 9, 1, marks=slow),
        pytest.param("Lightning", 1, 1, 3, marks=slow),
        pytest.param("Accelerate", 1, 1, 3, marks=slow),
        pytest.param("stream", 2, 4, 3, marks=slow),
        pytest.param("Trainer", 1, 1, 5, marks=exhaustive),
        pytest.param("Trainer", 1, 7, 1, marks=exhaustive),
        pytest.param("tokens", 2, 4, 3, marks=exhaustive),
        pytest.param("stream", 2, 8, 1, marks=exhaustive),
        pytest.param("Lightning", 2, 4, 3, marks=exhaustive),
        pytest.param("Lightning", 1, 7, 1, marks=exhaustive),
        pytest.param("Accelerate", 2, 4, 3, marks=exhaustive),
        pytest.param("Accelerate", 1, 7, 1, marks=exhaustive),
    ],
)
def test_a_trainer_ends_with_the_weights_of_one_machine(
    tmp_path, kind, ranks, batch, window
) -> None:
    run = Run("bucket", 2 * ranks + 1, tmp_path)
    job = of_trainers("trained")
    *joined, alone = run.values(job, size=ranks, kind=kind, batch=batch, window=window)
    assert_one_training(joined, alone)
    assert joined[0]["loss"] == pytest.approx(alone["loss"], rel=0.2)
    assert ("micro-batches of each step" in run.logs[0]) == (window > 1)
    assert not re.search(r"\[(loader-guess|machines-differ|whole-steps)\]", run.logs[0])


@pytest.mark.exhaustive
@slow
def test_a_checkpoint_passes_between_any_numbers_of_machines(tmp_path) -> None:
    ends = []
    for machines, source in (
        (0, None),
        (2, "0-0/checkpoint-5"),
        (3, "2-1/checkpoint-10"),
        (0, "3-2/checkpoint-15"),
    ):
        (folder := tmp_path / f"run-{len(ends)}").mkdir()
        run = Run("bucket", max(1, machines), folder)
        path = source and str(tmp_path / source)
        ends += run.values(of_trainers("resumed"), machines=machines, top=tmp_path, source=path)
        assert "partial-resume" not in run.logs[0]
    assert all(end == pytest.approx(ends[0], abs=1e-5) for end in ends)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("kind", "sizes", "words"),
    [
        ("one sample", [1] * 24, "not split, since its loader takes one item"),
        pytest.param("BatchNorm", [8] * 3, "not split, since BatchNorm", marks=slow),
        pytest.param("one flag", [8] * 3, "machine 1 has begun this run without", marks=slow),
        pytest.param("other sizes", [8] * 2, "1 x 16 x 1 on machine 1", marks=exhaustive),
        pytest.param("skips", [8] * 6, "as if it skipped short ones", marks=slow),
        pytest.param("sum", [4] * 6, "split the 8 samples", marks=exhaustive),
        pytest.param("stream", [4] * 14, "split the 8 samples", marks=exhaustive),
    ],
)
def test_the_log_says_what_was_chosen_and_why(tmp_path, kind, sizes, words) -> None:
    run = Run("bucket", 2, tmp_path)
    assert run.values(split_jobs.unusual, kind=kind)[0] == sizes
    assert run.logs[0].count(words) == 1


@pytest.mark.exhaustive
def test_a_script_without_a_loader_is_told_that_it_ends_no_sooner(tmp_path) -> None:
    run = Run("bucket", 2, tmp_path)
    run.values(split_jobs.draws_its_batches)
    assert run.logs[0].count("each machine takes all 60. It ends sooner") == 1


@pytest.mark.exhaustive
def test_a_sweep_that_only_looks_like_training_loses_no_sample(tmp_path) -> None:
    run = Run("bucket", 2, tmp_path)
    for seen in run.values(split_jobs.looks_like_training):
        assert sorted(chain(*seen)) == list(range(split_jobs.SIZE))
    assert "was expected to train" in run.logs[0]


@pytest.mark.exhaustive
def test_a_machine_cannot_return_to_a_split_run_without_the_option(tmp_path) -> None:
    run = Run("bucket", 2, tmp_path)
    run.values(split_jobs.unusual, kind="plain")
    (ended,) = run.start(split_jobs.unusual, [1], kind="one flag")
    assert "Add --batch split" in ended.error


@pytest.mark.exhaustive
def test_shares_follow_the_speeds_and_each_sample_trains_once(tmp_path) -> None:
    run = Run("bucket", 2, tmp_path)
    machines = run.values(split_jobs.paced, fixed=0.0, each=(0.004, 0.016), steps=80)
    assert together(machines) == [sorted(rows.tolist()) for rows in split_jobs.shuffled(16, 1280)]
    assert len(machines[1]["seen"][-1]) <= 4
    assert machines[0]["end"] == machines[1]["end"]


@pytest.mark.exhaustive
def test_the_first_steps_stay_whole_so_the_last_line_is_measured(tmp_path) -> None:
    run = Run("bucket", 2, tmp_path)
    first, _ = run.values(split_jobs.paced, fixed=0.06, each=(0, 0), steps=60)
    assert [len(rows) for rows in first["seen"]] == [8, *[16] * MIN_STEPS, *[8] * (59 - MIN_STEPS)]
    # Half of a batch sleeps as long as a whole one, so doubling its time would claim nearly 2.
    assert float(re.search(r"was ([\d.]+) times as fast", first["last"])[1]) < 1.3
    assert "have trained on 960 samples" in run.logs[0]
    assert re.search(r"saves almost none.*--batch keep", run.logs[0], re.DOTALL)


@exhaustive
@pytest.mark.parametrize("kind", ["Trainer", "Lightning"])
def test_a_machine_that_was_too_slow_returns_at_the_data_of_its_step(tmp_path, kind) -> None:
    run = Run("bucket", 3, tmp_path)
    fast, late, alone = run.values(of_trainers("slow_for_a_while"), kind=kind)
    assert "take all samples, and do not wait for it" in run.logs[0]
    assert len(late["seen"]) < len(fast["seen"]) == 208
    for step in range(180, 200):
        assert sorted(fast["seen"][step] + late["seen"][step]) == sorted(alone["seen"][step])
    assert fast["end"] == late["end"]
