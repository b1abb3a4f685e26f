"""Machines with DeepSpeed inside train one model.

DeepSpeed is no part of the dev extra: Accelerate imports it if it is there, which would slow every
test of a trainer. To run these, `pip install deepspeed`; they need no compiler and no GPU.
"""

from __future__ import annotations

from functools import partial
from importlib.util import find_spec
from itertools import count

import pytest
import torch

from tests.integration.groups.ways import Job, Run
from thinwire.base.store import open_store
from thinwire.local_steps.store_rounds.reader import newest_model

pytestmark = [
    pytest.mark.network,
    pytest.mark.skipif(find_spec("deepspeed") is None, reason="needs DeepSpeed"),
]
job = partial(Job, "tests.script.join_zero_jobs")
BF16 = {"bf16": {"enabled": True}}


@pytest.fixture
def machines(tmp_path):
    numbers = count()

    def run_of(sizes):
        (folder := tmp_path / str(next(numbers))).mkdir()
        return Run("bucket", sum(sizes), folder)

    return run_of


def agreed(run, ends, dtype=torch.float32) -> None:
    state = newest_model(open_store(run.folder / "run"))[1]
    exported = torch.cat([state[name].flatten() for name in sorted(state)]).to(dtype).tolist()
    for end in ends:
        assert end["end"] == exported
        assert end.get("seen") == ends[0].get("seen")


def test_all_stages_train_evaluate_and_save_one_model_beside_ddp(machines) -> None:
    sizes, stages = (3, 2, 1, 1, 1), (3, 2, 1, 0, None)
    ends = (run := machines(sizes)).values(job("loop"), sizes=sizes, stages=stages)
    agreed(run, ends)
    assert ends[0]["loss"] < 0.8 * ends[0]["seen"][0][1]
    assert not any("writes to" in log or "plain mean" in log for log in run.logs)


def test_zero_takes_the_steps_of_ddp(machines) -> None:
    zero, ddp = (
        machines((2, 1)).values(job("loop"), sizes=(2, 1), stages=stages)[0]["end"]
        for stages in ((2, 3), (None, None))
    )
    assert zero == pytest.approx(ddp, abs=1e-5)


def test_saving_and_evaluating_change_no_bit_of_training(machines) -> None:
    given = {"sizes": (2, 2, 1), "stages": (3, 2, 0), **BF16}
    ends = (run := machines((2, 2, 1))).values(job("loop"), looks=(3, 5), **given)
    agreed(run, ends, torch.bfloat16)
    assert machines((2, 2, 1)).values(job("loop"), looks=(), **given)[0]["end"] == ends[0]["end"]


def test_steps_that_bfloat16_cannot_show_add_up(machines) -> None:
    given = {"sizes": (1, 1), "stages": (1, 3), "lr": 3e-5, "steps": 90, "looks": (0,)}
    given["plain"] = True  # Evening and compression treat rounded updates differently.
    half = {**BF16, "data_types": {"grad_accum_dtype": "fp32"}}
    ends = [machines((1, 1)).values(job("loop"), **given, **more)[0] for more in ({}, half)]
    exact, rounded = (end["seen"][0][1] - end["loss"] for end in ends)
    assert rounded == pytest.approx(exact, rel=0.15)


def test_a_step_that_overflows_counts(machines) -> None:
    half = {"bf16": {"enabled": True, "check_grad_overflow": True}}
    run = machines((1, 1))
    ends = run.values(
        job("loop"), sizes=(1, 1), stages=(2, 3), overflows=(0, 4), looks=(7,), **half
    )
    agreed(run, ends, torch.bfloat16)
    assert [end["skipped"] for end in ends] == [1, 0]


def test_checkpoints_resume(machines) -> None:
    run, given = machines((2, 2)), {"sizes": (2, 2), "stages": (3, 2)}
    before, after = (run.values(job("resumed"), start=start, **given) for start in (0, 10))
    agreed(run, after, torch.bfloat16)
    assert all((end["first"], end["taken"]) == (before[0]["end"], 20) for end in after)


@pytest.mark.parametrize("stage", [2, 3])
def test_a_machine_that_returns_takes_the_rate_and_the_end_of_the_run(machines, stage) -> None:
    ends = (run := machines((1, 2))).values(job("returns"), sizes=(1, 2), stage=stage)
    agreed(run, ends)
    assert ends[1]["rates"][:12:4] == ends[0]["rates"][15:27:4]
    assert ends[1]["next"] == ends[0]["next"]


def test_saving_gathered_weights_is_warned_of(machines) -> None:
    (run := machines((2,))).values(job("gathers"))
    assert run.logs[0].count("inside GatheredParameters") == 1


def test_the_last_round_needs_no_collective_once_the_group_is_destroyed(machines) -> None:
    assert (run := machines((2, 1))).values(job("ends_by_destroying")) == [2] * 3
    assert not any("did not run" in log for log in run.logs)


def test_a_pipeline_is_refused_at_the_first_step(machines) -> None:
    (ended,) = machines((1,)).start(job("pipeline"))
    assert "do not work with DeepSpeed's pipeline parallelism" in ended.error, ended.trace


def test_the_trainer_resumes_and_ends_with_one_model(machines) -> None:
    run, given = machines((2, 2)), {"sizes": (2, 2), "stages": (3, 2)}
    for ended in run.start(job("in_trainer"), stop=7, **given):
        assert "InterruptedError" in ended.error, ended.trace
    ends = run.values(job("in_trainer"), resume=True, **given)
    assert all(end == ends[0] for end in ends)
    assert ends[0]["scores"][-1] < 0.9 * ends[0]["scores"][0]
    files = [run.folder / f"out-{m}/checkpoint-10/model.safetensors" for m in (0, 1)]
    first, second = map(pytest.importorskip("safetensors.torch").load_file, files)
    assert all(torch.equal(first[name], second[name]) for name in first)
    assert b"LlamaForCausalLM" in next(run.folder.glob("run/rest/*")).read_bytes()


@pytest.mark.exhaustive
def test_the_batches_of_an_engine_are_split_and_its_window_stays(machines) -> None:
    run = machines((1, 1))
    first, second = run.values(job("in_trainer"), sizes=(1, 1), stages=(3, 2), batch="split")
    assert first == second
    assert first["scores"][-1] < 0.9 * first["scores"][0]
    assert "the machines split the 8 samples of each batch" in run.logs[0]


def test_a_trainer_that_returns_moves_the_scheduler_of_the_engine(machines) -> None:
    first, late = machines((1, 1)).values(job("in_trainer"), sizes=(1, 1), stages=(3, 3), late=True)
    assert (late["end"], late["rate"]) == (first["end"], first["rate"])
