"""What a Lightning `Trainer` validates, averages, saves and sends between two rounds."""

from __future__ import annotations

import importlib.util
from typing import Any

import pytest
import torch

from tests.trainers.two_ranks import run

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.network,
    pytest.mark.xdist_group("trainers"),
    pytest.mark.skipif(importlib.util.find_spec("lightning") is None, reason="no lightning"),
]


@pytest.fixture(scope="module")
def ranks(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    found, _ = run("lightning_cases.py", tmp_path_factory.mktemp("cases"))
    return found


def all_equal(tensors: list[torch.Tensor]) -> bool:
    return all(torch.equal(tensor, tensors[0]) for tensor in tensors)


def test_validating_and_saving_changes_no_bit_and_takes_no_round(ranks) -> None:
    for rank in ranks:
        assert torch.equal(rank["judged"]["end"], rank["judged"]["unjudged"])
        assert rank["judged"]["rounds"] == [10, 10], "39 steps, and H=4"


def test_all_ranks_validate_one_model_and_the_last_steps_are_in_the_last(ranks) -> None:
    one, other = (rank["judged"] for rank in ranks)
    assert len(one["judged"]) == 4
    assert all(map(torch.equal, one["judged"], other["judged"]))
    assert all_equal([one["judged"][-1], one["saved"], one["end"], other["end"]])


@pytest.mark.parametrize("how", ["ema", "swa", "swa and norm"])
def test_an_average_of_weights_is_validated_and_handed_back_alike_on_all_ranks(ranks, how) -> None:
    one, other = (rank["averaged"][how] for rank in ranks)
    assert all(map(torch.equal, one["judged"], other["judged"]))
    assert all_equal([one["end"], one["average"], other["end"], other["average"]])
    assert not torch.equal(one["judged"][0], one["end"])


def test_a_finder_of_learning_rates_leaves_no_trace(ranks) -> None:
    for rank in ranks:
        assert rank["several_fits"]["lr"] != 0.05
        assert torch.equal(rank["several_fits"]["end"], rank["several_fits"]["without a finder"])


def test_a_trainer_tests_fits_again_and_is_resumed_from_a_link(ranks) -> None:
    for rank in ranks:
        found = rank["several_fits"]
        assert torch.equal(found["tested"], found["end"])
        assert (found["rounds of"], found["steps"]) == (1, 6 * 13)
        assert found["rounds"] == [14, 21]
        # Lightning keeps the one that it went on from.
        kept, own = (
            ("epoch=1.ckpt", "epoch=3.ckpt", "last.ckpt"),
            ("", ".thinwire-0", ".thinwire-1"),
        )
        assert found["files"] == [f"{name}{end}" for name in kept for end in own]
    assert torch.equal(ranks[0]["several_fits"]["resumed"], ranks[1]["several_fits"]["resumed"])


def test_two_optimizers_are_judged_as_one_model_and_resumed_in_the_same_bits(ranks) -> None:
    one, other = (rank["two_optimizers"] for rank in ranks)
    assert all(map(torch.equal, one["judged"], other["judged"]))
    assert all_equal([one["end"], other["end"], one["resumed"], other["resumed"]])


def test_what_is_kept_by_a_metric_of_each_rank_has_the_files_of_all(ranks) -> None:
    files = ranks[0]["metrics_apart"]
    kept = [name for name in files if name.endswith(".ckpt")]
    assert len(kept) == 2
    assert files == sorted(f"{k}{own}" for k in kept for own in ("", ".thinwire-0", ".thinwire-1"))


def test_no_rank_waits_for_another_between_two_rounds(ranks) -> None:
    for rank in ranks:
        assert rank["between_rounds"]["plain"] == [0] * 12


def test_what_waits_at_every_step_is_named_once(ranks) -> None:
    assert min(ranks[0]["between_rounds"]["logged"]) > 0
    (told,) = ranks[0]["between_rounds"]["told"]
    assert "sync_dist=True" in told
    assert "training_step" in told
    assert ranks[1]["between_rounds"]["told"] == []
