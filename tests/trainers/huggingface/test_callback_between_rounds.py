"""What a `Trainer` evaluates, saves, logs and sends between two rounds."""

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
    pytest.mark.skipif(importlib.util.find_spec("transformers") is None, reason="no transformers"),
]


@pytest.fixture(scope="module")
def ranks(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    found, _ = run("huggingface_cases.py", tmp_path_factory.mktemp("cases"))
    return found


@pytest.mark.parametrize("how", ["called", "evaluated", "saved"])
def test_what_callbacks_evaluate_and_save_amid_a_round_is_the_agreed_model(ranks, how) -> None:
    for rank in ranks:
        assert torch.equal(rank["judged"][how], rank["judged"]["agreed"])
    assert ranks[0]["judged"]["loss"] == ranks[1]["judged"]["loss"]


def test_evaluating_and_saving_changes_no_bit_and_takes_no_round(ranks) -> None:
    for rank in ranks:
        judged = rank["judged"]
        assert torch.equal(judged["end"], judged["end unjudged"])
        assert judged["rounds"] == (3, 3)
    assert torch.equal(ranks[0]["judged"]["end"], ranks[1]["judged"]["end"])


def test_a_run_goes_on_from_amid_a_round_and_from_another_folder_in_the_same_bits(ranks) -> None:
    for rank in ranks:
        assert torch.equal(rank["judged"]["end"], rank["judged"]["end resumed"])


def test_a_checkpoint_at_a_signal_holds_each_ranks_own_state(ranks) -> None:
    assert "thinwire-0.pt" in ranks[0]["judged"]["stopped"]
    assert "thinwire-1.pt" in ranks[1]["judged"]["stopped"]


def test_nothing_crosses_between_two_rounds(ranks) -> None:
    for rank in ranks:
        # Only the loss for the log after step 8.
        assert rank["silent"]["sent"] == [0, 0, 0, 0, 0, 0, 0, 2]
        assert rank["silent"]["read"] > 0, "each rank reads a stream itself"
        assert rank["silent"]["averages tokens"], "the program's arguments are as they were"


def test_reporters_that_come_first_get_rounds_and_bytes(ranks) -> None:
    first, *_, last = ranks[0]["silent"]["logs"]
    assert (first["rounds"], last["rounds"]) == (2, 3)
    assert last["sent_megabytes"] > first["sent_megabytes"] > 0
    assert last["num_input_tokens_seen"] == 2 * 9 * 4 * 8, "ranks, steps, texts, tokens"


def test_a_new_batch_size_ends_the_rounds_of_the_old_one(ranks) -> None:
    assert [rank["batch_size"] for rank in ranks] == [[0, 2], [0, 2]]


def test_each_machine_keeps_as_many_checkpoints_as_are_allowed(ranks) -> None:
    for number, rank in enumerate(ranks):
        assert rank["two_disks"]["best"] == 2
        assert rank["two_disks"]["left"] == [f"checkpoint-2/thinwire-{number}.pt"]
        assert rank["two_disks"]["folders"] == ["checkpoint-2"]


def test_all_ranks_end_with_the_best_model_though_one_disk_has_it(ranks) -> None:
    assert torch.equal(ranks[0]["two_disks"]["end"], ranks[1]["two_disks"]["end"])
