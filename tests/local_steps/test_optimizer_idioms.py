"""What programs do around their loop works with `LocalSGD` and `attach`, or is named once."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw
from tests.local_steps.runtime.two_ranks_of import two_ranks_of


@pytest.fixture(scope="module")
def ranks() -> list[dict]:
    return two_ranks_of("around_program.py")


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("around")
@pytest.mark.parametrize(
    ("program", "result"),
    [
        ("scores_the_agreed_model", None),
        ("saves_and_ends_with_an_average", True),
        ("ends_with_the_best_checkpoint", [True] * 3),
        ("trains_in_bfloat16", 2 + 8 * 2),
        ("attaches_to_any_wrapper", [True] * 4),
    ],
)
def test_it_works_without_a_word(ranks: list[dict], program: str, result: object) -> None:
    assert [rank[program] for rank in ranks] == [[result, []]] * 2


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("around")
@pytest.mark.parametrize(
    ("program", "words", "result"),
    [
        ("scores_its_own_model", "with optimizer.agreed_model():", None),
        ("saves_last_before_the_closing_round", "lacks the last 3 of 7 steps", None),
        ("reads_the_state_beside_late_rounds", "late= overlaps nothing", None),
        ("starts_from_a_seed_of_its_own", "such as a teacher or an average", None),
        ("averages_gradients_itself", "If it averages gradients, remove it", [8 * 4 * 49, True]),
        ("has_sync_batchnorm", "1 SyncBatchNorm layer over ranks of other workers", None),
        ("keeps_ddp_beside_localsgd", "LocalSGD saves nothing", [None, True]),
        ("attaches_beside_a_table_of_its_own", "DDP leaves 'table.weight' to each rank", None),
        ("perturbs_in_place_and_loads_a_backup", "steps since the last round are lost", None),
        ("writes_through_the_state", "the write has not reached the model", None),
    ],
)
def test_it_is_named_once(ranks: list[dict], program: str, words: str, result: object) -> None:
    found, (told,) = ranks[0][program]
    assert words in told
    assert found == ranks[1][program][0] == result


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("around")
def test_the_others_end_alike_on_both_ranks(ranks: list[dict]) -> None:
    def result(program: str):
        assert ranks[0][program][0] == ranks[1][program][0]
        return ranks[0][program][0]

    assert result("decays_its_weights_after_each_step")[0] == 2
    assert result("clamps_one_tensor")[0] == 3
    assert "the frozen tensor '1.0.weight' was written to" in result(
        "has_a_teacher_in_the_optimizer"
    )
    assert result("joins_with_uneven_inputs")[0] == 3
    assert result("resumes_attached_from_one_plain_file")[0] == 4
    (line,) = ranks[0]["resumes_attached_from_one_plain_file"][1]
    assert "resumed after round 2" in line


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("around")
def test_ranks_in_different_rounds_raise_and_are_not_aborted(ranks: list[dict]) -> None:
    found = [rank["loads_on_one_rank_amid_the_run"][0] for rank in ranks]
    assert None not in found
    assert any(found)


def test_a_single_worker_ends_with_what_the_program_wrote() -> None:
    model = torch.nn.Linear(40, 1)
    method = tw.qsparse_local_sgd(H=4, density=0.1)
    optimizer = tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1), **method)
    model(torch.ones(1, 40)).sum().backward()
    optimizer.step()
    for p in model.parameters():
        p.data.fill_(0.5)
    optimizer.finish()
    assert model.weight.eq(0.5).all()


@pytest.mark.parametrize("attached", [False, True])
def test_an_optimizer_around_another_trains_and_keeps_its_own_names(attached: bool) -> None:
    class Around(torch.optim.Optimizer):
        is_second_order = True

        def __init__(self, base: torch.optim.Optimizer) -> None:
            self.base, self.param_groups = base, base.param_groups
            self.defaults, self.state = base.defaults, base.state

        def step(self) -> None:
            self.base.step()

    model = torch.nn.Linear(4, 1)
    inner = Around(torch.optim.SGD(model.parameters(), lr=0.1))
    rounds = (tw.attach if attached else tw.LocalSGD)(model, inner)
    stepped = inner if attached else rounds
    model(torch.ones(1, 4)).sum().backward()
    stepped.step()
    assert (rounds.round, stepped.is_second_order) == (1, True)
    assert not hasattr(rounds, "is_third_order")
