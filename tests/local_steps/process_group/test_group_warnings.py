"""Programs that run and save nothing hear so: once, on one rank, with the way out."""

from __future__ import annotations

import pickle

import pytest
import torch

from tests.local_steps.runtime.two_ranks_of import two_ranks_of
from thinwire.local_steps.worker.unsent import SaveHook, Unsent


@pytest.fixture(scope="module")
def told() -> list[dict]:
    """What each of two ranks of `programs.py` heard, and its last lines."""
    return two_ranks_of("programs.py")


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("programs")
def test_a_group_made_after_the_optimizer_is_found(told: list[dict]) -> None:
    assert [rank["late weight"] for rank in told] == [-1.0, -1.0]
    assert [rank["late group"] for rank in told] == [[], []]


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("programs")
@pytest.mark.parametrize(
    ("program", "way_out"),
    [
        ("wrapped", "model.module"),
        ("wrapped_later", "model.module"),
        ("wrapped_and_frozen", "model.module"),
        ("saves_amid", "optimizer.agreed_model()"),
    ],
)
def test_what_saves_nothing_says_so_once_on_one_rank(told, program: str, way_out: str) -> None:
    first, second = (rank[program] for rank in told)
    assert len(first) == 1
    assert way_out in first[0]
    assert second == []


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("programs")
def test_each_rank_that_steps_the_inner_optimizer_hears_so_once(told: list[dict]) -> None:
    for (warning,) in (rank["steps_inner"] for rank in told):
        assert "Call step() of the optimizer that LocalSGD returned" in warning


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("programs")
def test_who_saves_the_optimizer_too_is_not_warned(told: list[dict]) -> None:
    assert [rank["saves_all_amid"] for rank in told] == [[], []]


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("programs")
def test_a_state_read_amid_a_round_is_the_agreed_one_and_needs_no_warning(told: list[dict]) -> None:
    assert [rank["saves_agreed_amid"] for rank in told] == [[], []]
    # Rank 1 has learned -1 since.
    assert [rank["read amid a round"] for rank in told] == [0, 0]


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("programs")
def test_a_program_that_ends_amid_a_round_says_so(told: list[dict]) -> None:
    first, second = (rank["last words"] for rank in told)
    assert "1 local steps that no round has sent" in first
    assert "no round has sent" not in second


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("programs")
def test_rank_0_says_what_a_run_will_send_and_what_it_has_sent(told: list[dict]) -> None:
    first, second = (rank["last words"] for rank in told)
    # One line when training starts, one when it ends; the program has set up no logging.
    assert "thinwire: 2 workers train 4 parameters. After every 2 local steps each sends" in first
    assert "thinwire: training ended after 1 round: sent" in first
    assert "start-up included. This worker's link carried" in first
    assert "2 workers train" not in second


def test_a_model_with_the_hook_is_pickled_without_thinwire() -> None:
    model = torch.nn.Linear(2, 1)
    model.register_state_dict_pre_hook(SaveHook(Unsent()))
    data = pickle.dumps(model)
    assert b"thinwire" not in data
    assert pickle.loads(data).state_dict().keys() == {"weight", "bias"}
