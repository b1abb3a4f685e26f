"""Fine-tuning with PEFT and TRL: what is sent, what a loss means, and what is refused."""

from __future__ import annotations

import re
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from tests.integration.groups.ways import Job, run_of

JOBS = "tests.trainers.finetuning_jobs"
pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.network,
    pytest.mark.xdist_group("fine-tuning"),
    pytest.mark.skipif(not all(map(find_spec, ("peft", "trl", "lightning"))), reason="no trainers"),
]


def ranks(folder: Path, job: str, **given: Any) -> tuple[list[Any], str]:
    """Returns each rank's value, and rank 0's log."""
    with run_of("process group", folder) as run:
        return run.values(Job(JOBS, job), **given), run.logs[0]


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="counts bytes as Linux does")
@pytest.mark.parametrize("adapters", [True, False])
@pytest.mark.parametrize("trainer", ["Trainer", "Lightning", "Accelerate"])
def test_what_both_ranks_have_is_not_sent(tmp_path, trainer, adapters) -> None:
    (first, second), log = ranks(tmp_path, "starts", trainer=trainer, adapters=adapters)
    assert first["model"] == second["model"]
    assert 0 < second["share"] < 0.15
    assert "whole model" not in log


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="counts bytes as Linux does")
def test_an_accelerator_that_has_sent_the_model_is_named(tmp_path) -> None:
    (_, second), log = ranks(tmp_path, "starts", trainer="Accelerate", adapters=True, skips=False)
    assert second["share"] > 1
    assert re.search(r"has sent rank 0's whole model, 2\.8 MB.*skip_broadcast", log)


def test_each_machine_resumes_a_whole_model_from_its_own_disk(tmp_path) -> None:
    (first, second), _ = ranks(tmp_path, "own_disk")
    assert first == second


def test_the_figures_for_trls_logs_wait_for_nobody(tmp_path) -> None:
    found, log = ranks(tmp_path, "sft", weighted=False)
    assert [rank["sent"] for rank in found] == [[0] * 4] * 2
    assert "for rank 0 alone" in log
    assert "sends something" not in log


def test_a_loss_that_gathers_keeps_its_meaning(tmp_path) -> None:
    found, log = ranks(tmp_path, "sft", weighted=True)
    assert [rank["weights"] for rank in found] == [pytest.approx([n / 3] * 4) for n in (1, 2)]
    assert [rank["sent"] for rank in found] == [[1] * 4] * 2
    assert log.count("sends something between ranks at every step, in compute_loss (") == 1
    assert "Counted's compute_loss and training_step" in log


def test_kto_gathers_from_all_ranks(tmp_path) -> None:
    found, log = ranks(tmp_path, "kto")
    assert [set(sizes) for sizes in found] == [{2}, {2}]
    assert "sends something between ranks at every step" in log
    assert "KTOTrainer's compute_loss and training_step" in log


def test_a_reference_model_follows_the_policy_only_after_a_round(tmp_path) -> None:
    job = Job(JOBS, "reference_follows")
    with run_of("process group", tmp_path) as run:
        first, second = run.values(job, every=4)
        refused = run.start(job, every=3)
    assert first == second
    for ended in refused:
        assert re.match(r"ConfigError: .*frozen tensor 'ref_model\..*after a round", ended.error)


@pytest.mark.parametrize("trainer", ["Trainer", "Lightning"])
def test_datasets_of_unequal_length_are_refused(tmp_path, trainer) -> None:
    with run_of("process group", tmp_path) as run:
        for ended in run.start(Job(JOBS, "unequal_data"), trainer=trainer):
            assert re.match(r"ConfigError: rank 0 has 8 steps.* 1 has 14.*max_steps", ended.error)


def test_loaders_of_unequal_length_are_named(tmp_path) -> None:
    _, log = ranks(tmp_path, "unequal_data", trainer="Accelerate")
    assert "rank 0 has 8 batches in its first loader, and rank 1 has 14" in log


def test_the_weights_of_a_loss_are_trained_together(tmp_path) -> None:
    (first, second), _ = ranks(tmp_path, "loss_with_weights")
    assert first == second
    assert first[0] < 1


@pytest.mark.parametrize("turns", ["dooddood", "ddooddoo", "doddddddd"])
def test_adapters_that_take_turns_both_train_and_end_equal(tmp_path, turns) -> None:
    (first, second), _ = ranks(tmp_path, "adapters_in_turns", turns=turns)
    assert first == second
    assert all(map(any, first.values()))


@pytest.mark.parametrize("attach", [False, True])
@pytest.mark.parametrize("kind", ["SGD", "Averaging", "ZeroRedundancyOptimizer"])
def test_an_inner_optimizer_that_sends_is_named_once(tmp_path, kind, attach) -> None:
    _, log = ranks(tmp_path, "inner_optimizer", kind=kind, attach=attach)
    assert log.count(f"the inner optimizer, {kind}, sends data") == (kind != "SGD")


@pytest.mark.parametrize(
    "way", ["process group", pytest.param("bucket", marks=pytest.mark.exhaustive)]
)
def test_the_example_resumes_on_two_disks_and_its_adapter_loads(tmp_path, way) -> None:
    with run_of(way, tmp_path) as run:
        before = run.values(Job(JOBS, "example"), steps=8)
        first, second = run.values(Job(JOBS, "example"), steps=16)
    assert first["saved"] == first["held"] == second["saved"] != before[0]["saved"]
    assert re.search(r"resumed from .*checkpoint-8", run.logs[0])
    assert first["rounds"] == 2
    assert "loaded ['default']" in first["printed"]


@pytest.mark.filterwarnings("ignore:`torch.jit.*deprecated")  # Importing the trainers calls it.
def test_the_example_trains_on_a_hub(tmp_path) -> None:
    from tests.trainers.finetuning_jobs import LoraConfig, base, get_peft_model
    from thinwire.hub.settings import HubSettings

    model = get_peft_model(base(), LoraConfig(r=8, task_type="CAUSAL_LM"))
    with run_of("hub", tmp_path, settings=HubSettings(H=8), model=model) as run:
        found = run.values(Job(JOBS, "example"), steps=16)
    for worker in found:
        assert worker["saved"] == worker["held"]
        assert worker["rounds"] >= 1
        assert "loaded ['default']" in worker["printed"]
