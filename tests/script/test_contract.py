"""What a script takes for granted under DDP holds under `thinwire run` and with the changed line.

Each claim about models is also checked for torch's own DDP, so the scripts are known to be right.
With "machines" there are four ranks, and the claims are about the first and the last. So it is with
"joined DDP". That and "joined", with one process and no DDP on each machine, run under `--join`.
"""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.integration.groups.ways import Run
from tests.script import joined
from tests.script.ddp_runs import two_machines, two_ranks

pytestmark = [pytest.mark.exhaustive, pytest.mark.network, pytest.mark.xdist_group("ddp")]
WAYS = ["ddp", "run", "line", "machines"]
JOINED = {"joined": 1, "joined DDP": 2}
SCRIPTED = pytest.param(
    "scripted", marks=pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="no TorchScript")
)


def in_ways(*ways: str) -> pytest.MarkDecorator:
    """Each way runs all idioms once, which takes minutes."""
    return pytest.mark.parametrize("way", ways)


all_ways, also_late = in_ways(*WAYS, *JOINED), in_ways(*WAYS, "late", *JOINED)
with_rounds, in_one_world = in_ways(*WAYS[1:], *JOINED), in_ways(*WAYS[1:])
ROUNDS_FROM_A_CHECKPOINT = {
    "a_file_for_each_rank", "files_of_a_run_that_unfreezes_and_saves_at_its_start",
    "checkpoints_of_different_runs", "a_checkpoint_on_one_machine",
    "a_checkpoint_on_one_machine_after_wrapping", "an_older_checkpoint_on_one_machine",
}  # fmt: skip
"""Under `--join` the run's folder holds the model and the rounds, and overrules a checkpoint."""
OF_THE_WRAPPER = {
    "two_wrappers_and_a_table", "a_second_model_is_not_wrapped", "a_wrapped_teacher",
    "half_precision_hook", "uneven_inputs",
}  # fmt: skip
"""These cannot be written without DDP."""
LEFT_OUT = {
    "joined": ROUNDS_FROM_A_CHECKPOINT | OF_THE_WRAPPER,
    "joined DDP": ROUNDS_FROM_A_CHECKPOINT,
}


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    return {way: tmp_path_factory.mktemp(way.split()[0]) for way in (*WAYS, "late", *JOINED)}


@pytest.fixture(scope="module")
def ran(folders: dict[str, Path]) -> Any:
    """Returns a function that returns what both ranks found in an idiom."""

    @functools.cache
    def everything(way: str) -> list[dict[str, Any]]:
        if size := JOINED.get(way):
            assert not any(folders[way].iterdir()), "this run has failed in an earlier test"
            run = Run("bucket", 2 * size, folders[way], patience=800)
            return run.values(joined.run, size=size, left_out=LEFT_OUT[way])
        if way == "machines":
            return two_machines("idioms.py", folders[way])
        return two_ranks("idioms.py", folders[way], way)

    def of(way: str, idiom: str) -> list[dict[str, Any]]:
        if idiom in LEFT_OUT.get(way, ()):
            pytest.skip("it needs DDP, or resumes the rounds from a checkpoint")
        ranks = [rank[idiom] for rank in everything(way)]
        assert not (failures := [rank["failed"] for rank in ranks if "failed" in rank]), failures[0]
        for name in ("saved", "gradient") if len(ranks) == 4 else ():
            assert name not in ranks[0] or torch.equal(ranks[0][name], ranks[1][name]), name
        return [ranks[0], ranks[-1]]

    return of


@all_ways
def test_the_wrapper_is_there_and_ranks_start_alike(ran, way: str) -> None:
    first, second = ran(way, "wrapper")
    assert (first["is"], first["copy"], first["key"]) == (way != "joined", True, "module.0.weight")
    assert first["flags"] == (True, None, True)
    assert torch.equal(first["start"], second["start"])
    assert torch.equal(first["start"], ran("ddp", "wrapper")[0]["start"])
    assert torch.equal(first["weights"], second["weights"])


@all_ways
def test_no_flag_makes_the_wrapper_send_a_gradient(ran, way: str) -> None:
    first, second = ran(way, "wrapper")
    assert torch.equal(first["gradient"], second["gradient"]) == (way == "ddp")
    assert first["rounds"] == ([] if way == "ddp" else [3])  # The third follows step 17.


@with_rounds
def test_it_learns_as_ddp_does_from_far_fewer_bytes(ran, way: str) -> None:
    (dense, _), (first, second) = ran("ddp", "learns"), ran(way, "learns")
    assert first["first"] == dense["first"]
    assert first["last"] == second["last"] < 0.05 * first["first"]
    assert way in JOINED or first["stats"]["fewer_than_ddp"] > 20


@in_ways(*WAYS[1:], "late", *JOINED)
def test_it_ends_within_15_percent_of_ddps_loss(ran, way: str) -> None:
    (dense, _), (first, second) = ran("ddp", "classifies"), ran(way, "classifies")
    assert first["loss"] == second["loss"] < 1.15 * dense["loss"] < 1


def test_the_prefix_and_the_changed_line_give_the_same_bits(ran) -> None:
    for idiom in ("a_second_stage", "two_optimizers", "uneven_inputs"):
        assert torch.equal(ran("run", idiom)[0]["saved"], ran("line", idiom)[0]["saved"])


@also_late
@pytest.mark.parametrize(
    "idiom",
    [
        "static_graph", "two_optimizers", "two_wrappers_and_a_table", "frozen_during_the_step",
        "a_second_stage", "lookahead", SCRIPTED, "uneven_inputs",
        "a_penalty_before_the_forward_pass", "sparse_gradients", "two_wrappers_with_a_tied_weight",
        "a_bare_tensor_is_stepped_first",
    ],
)  # fmt: skip
def test_all_ranks_save_one_model_without_a_warning(ran, way: str, idiom: str) -> None:
    first, second = ran(way, idiom)
    assert torch.equal(first["saved"], second["saved"])
    assert way == "ddp" or first["told"] == second["told"] == []


@with_rounds
@pytest.mark.parametrize(
    ("idiom", "rounds"),
    [
        ("scaler_overflows_at_first", 2), ("frozen_during_the_step", 3), ("lookahead", 4),
        ("a_bare_tensor_is_stepped_first", 2), ("one_rank_skips_a_step_before_a_collective", 2),
    ],
)  # fmt: skip
def test_every_step_counts_on_every_rank(ran, way: str, idiom: str, rounds: int) -> None:
    first, second = ran(way, idiom)
    assert first["rounds"] == second["rounds"] == [rounds]
    assert torch.equal(first["saved"], second["saved"])


@with_rounds
def test_an_optimizer_gets_rounds_when_its_layers_begin_to_train(ran, way: str) -> None:
    first, second = ran(way, "an_optimizer_of_layers_that_thaw_later")
    assert first["rounds"] == [3, 2]
    assert torch.equal(first["saved"], second["saved"])


@all_ways
def test_only_what_is_wrapped_is_shared(ran, way: str) -> None:
    assert [rank["own"] for rank in ran(way, "two_wrappers_and_a_table")] == [(0, 0), (1, 1)]
    assert [rank["own"] for rank in ran(way, "a_second_model_is_not_wrapped")] == [0, 1]


@also_late
def test_a_script_without_an_optimizer_trains_and_is_told_of_a_better_way(ran, way: str) -> None:
    first, second = ran(way, "no_optimizer")
    assert torch.equal(first["saved"], second["saved"])
    assert len({*first["scores"], *second["scores"]}) == 1
    assert first["fall"] < 0.2
    assert way == "ddp" or all(name in " ".join(first["told"]) for name in ("Keras", "fastai"))


@with_rounds
def test_equal_batches_are_named(ran, way: str) -> None:
    assert "train on the same batches" in " ".join(ran(way, "equal_batches")[0]["told"])


@all_ways
@pytest.mark.parametrize(
    "how",
    [
        "by_the_module", "by_its_parts", "with_gradients", "without_eval", "by_the_parameters",
        "in_inference_mode",
    ],
)  # fmt: skip
def test_one_rank_alone_scores_what_it_saves_and_changes_nothing(ran, way: str, how: str) -> None:
    first, second = ran(way, f"evaluated_{how}")
    assert len(first["pairs"]) == 4
    assert [scored for scored, _ in first["pairs"]] == [saved for _, saved in first["pairs"]]
    assert first["unchanged"]
    assert second["unchanged"]
    assert way == "ddp" or first["told"] == []


@also_late
@pytest.mark.parametrize(
    "idiom", ["two_optimizers", SCRIPTED, "weights_are_clipped_after_each_step"]
)
def test_other_models_score_what_they_save_too(ran, way: str, idiom: str) -> None:
    first, second = ran(way, idiom)
    assert (
        len({*first["scores"], *second["scores"], first.get("exported", first["scores"][0])}) == 1
    )


@also_late
def test_what_belongs_to_training_sees_the_weights_that_train(ran, way: str) -> None:
    for rank in ran(way, "passes_without_gradients_in_every_step"):
        assert rank["equal"] == [True] * 12
    assert [rank["unchanged"] for rank in ran(way, "trains_in_eval_mode")] == [True, True]


@also_late
def test_what_the_script_wrote_is_what_it_scores_and_saves(ran, way: str) -> None:
    first, second = ran(way, "an_average_is_swapped_in")
    assert first["found"] == [True] * 4
    assert first["unchanged"]
    assert second["unchanged"]


@also_late
def test_tensors_that_are_kept_from_a_state_follow_the_model(ran, way: str) -> None:
    first, second = ran(way, "an_average_keeps_the_tensors_of_one_state")
    untrained, trained = first["scores"]
    assert trained < 0.5 * untrained
    (earlier, _), (last, _) = first["stages"]
    assert not torch.equal(earlier, last)
    # A new state waits for the overlapped round, and a kept one gets it when it is applied.
    assert way == "late" or all(torch.equal(kept, new) for kept, new in first["stages"])
    # Under DDP each rank has the statistics of its own last batch.
    assert way == "ddp" or (torch.equal(last, second["stages"][1][0]) and first["told"] == [])


@also_late
def test_training_continues_from_weights_that_were_loaded_amid_a_round(ran, way: str) -> None:
    for rank in ran(way, "training_continues_from_other_weights"):
        # The last two load the agreed model. Joined machines still add what they had not sent.
        assert max(rank["away"][: 4 if way in JOINED else None]) < 1e-6


@all_ways
@pytest.mark.parametrize(
    "idiom",
    [
        "an_average_is_loaded_and_taken_out", "weights_are_clipped_after_each_step",
        "one_tensor_is_written_after_an_evaluation", "a_part_in_eval_mode_is_recomputed", "a_gan",
        "statistics_are_measured_anew", "files_of_a_run_that_unfreezes_and_saves_at_its_start",
        "an_optimizer_holds_others",
    ],
)  # fmt: skip
def test_what_changes_nothing_under_ddp_changes_nothing(ran, way: str, idiom: str) -> None:
    for rank in ran(way, idiom):
        assert rank["unchanged"]
        assert way == "ddp" or rank["told"] == []


@with_rounds
def test_an_optimizer_that_sends_is_named_resumes_and_is_credited_with_nothing(ran, way) -> None:
    first, second = ran(way, "an_optimizer_that_sends")
    assert torch.equal(first["saved"], second["saved"])
    if way in JOINED:  # There it sends inside a machine.
        assert "sends data" not in " ".join(first["told"])
        return
    assert "ZeroRedundancyOptimizer, sends data between ranks" in first["told"][0]
    # Of a machine's two ranks only the first has the counts from before the checkpoint.
    assert first["stats"]["fewer_than_ddp"] < (1.5 if way == "machines" else 1.1)


@with_rounds
@pytest.mark.parametrize("idiom", ["a_teacher_inside", "a_wrapped_teacher"])
def test_a_teacher_that_follows_local_weights_is_named_once(ran, way: str, idiom: str) -> None:
    first, second = ran(way, idiom)
    (told,) = first["told"]
    assert "0.weight" in told
    assert "teacher" in told
    assert second["told"] == [told] * (way == "joined")  # Each machine has its own log.
    assert torch.equal(first["saved"], second["saved"])


@all_ways
@pytest.mark.parametrize(
    "idiom",
    [
        "one_file_before_wrapping", "one_file_after_wrapping", "a_file_of_plain_training",
        "one_file_that_a_plain_optimizer_has_loaded", "a_file_of_the_other_way",
    ],
)  # fmt: skip
def test_one_file_resumes_all_ranks(ran, way: str, idiom: str) -> None:
    first, second = ran(way, idiom)
    assert len({*first["start"], *second["start"]}) == 1
    assert first["moments"] == second["moments"] == 32
    # Under DDP each rank has the statistics of its own last batch.
    assert way == "ddp" or torch.equal(first["weights"], second["weights"])


@in_one_world
@pytest.mark.parametrize(
    ("how", "whose"),
    [
        ("before_wrapping", "rank 1"),
        ("after_wrapping", "rank 1"),
        ("that_a_plain_optimizer_has_loaded", "all ranks"),
    ],
)
def test_the_rounds_continue_and_one_line_says_what_is_lost(ran, way: str, how, whose) -> None:
    first, second = ran(way, f"one_file_{how}")
    (told,) = first["told"]
    # The file holds only the first rank's part of what its machine had not sent.
    whose = "all ranks" if way == "machines" else whose
    assert f"after round 1, from the saved model. What {whose} had not sent yet is lost" in told
    assert "last 5 local steps" in told
    assert (first["rounds"], second["told"]) == ([4], [])


@with_rounds
def test_a_file_of_the_other_way_says_what_it_loses(ran, way: str) -> None:
    told = ran(way, "a_file_of_the_other_way")[0]["told"][-1]
    assert ("without --join" if way in JOINED else "under --join") in told
    assert "had not sent yet" in told


@in_one_world
def test_a_file_for_each_rank_is_bit_identical(ran, way: str) -> None:
    for rank in ran(way, "a_file_for_each_rank"):
        assert rank["same"] == [True] * 3


def test_the_file_opens_without_thinwire_and_is_not_twice_as_large(ran, folders) -> None:
    ran("run", "one_file_after_wrapping")
    file = folders["run"] / "checkpoint-0.pt"
    state = torch.load(file, weights_only=True)
    model = torch.nn.Sequential(
        torch.nn.Linear(16, 32), torch.nn.BatchNorm1d(32), torch.nn.Tanh(), torch.nn.Linear(32, 1)
    )
    model.load_state_dict(state["model"])
    optimizer = torch.optim.AdamW(model.parameters())
    optimizer.load_state_dict(state["adam"])
    model(torch.randn(4, 16)).sum().backward()
    optimizer.step()
    assert optimizer.state[model[0].weight]["step"] == 14
    assert "anchor" not in state["adam"]["thinwire"]


@with_rounds
def test_the_scripts_collectives_are_counted_and_named_once(ran, way: str) -> None:
    first, second = ran(way, "a_collective_in_every_step")
    if way in JOINED:  # There they stay inside a machine.
        assert (first["stats"]["program"], first["told"]) == (0, [])
        return
    assert first["stats"]["program"] == 16 * 400 * (3 if way == "machines" else 1)
    assert first["stats"]["link"] > first["stats"]["program"]
    (told,) = first["told"]
    assert "at every step, in gather (" in told
    assert "idioms.py, line" in told
    assert second["told"] == []


@with_rounds
def test_no_saving_is_claimed_against_bytes_that_ddp_would_not_send(ran, way: str) -> None:
    half = ran(way, "half_precision_hook")[0]
    if way in JOINED:  # The last line of its log compares with these bytes.
        assert half["stats"]["gradients"] == pytest.approx(16 * 2 * half["d"], rel=0.01)
        return
    assert half["stats"]["ddp_link"] == (4 + 16 * 2) * half["d"]
    # The model, and in each step 4 rows of 8 values with their indices; 5 for a machine's batches.
    rows = 5 if way == "machines" else 4
    assert ran(way, "sparse_gradients")[0]["stats"]["ddp_link"] == 320_000 + 16 * rows * (32 + 8)


@with_rounds
@pytest.mark.parametrize(
    ("idiom", "words"),
    [
        ("an_optimizer_of_copies", ["no torch.optim optimizer steps them"]),
        ("different_models", ["weight (2, 16) float32", "weight (1, 16)"]),
        ("checkpoints_of_different_runs", ["of round 2, and they are of different runs"]),
    ],
)
def test_what_cannot_work_raises_on_all_ranks(ran, way: str, idiom: str, words: list[str]) -> None:
    # A joined run continues without the machine that does not fit.
    for rank in ran(way, idiom)[way in JOINED and idiom == "different_models" :]:
        assert all(each in rank["error"] for each in words), rank["error"]


@in_one_world
@pytest.mark.parametrize(
    "idiom",
    [
        "a_checkpoint_on_one_machine", "a_checkpoint_on_one_machine_after_wrapping",
        "an_older_checkpoint_on_one_machine",
    ],
)  # fmt: skip
def test_the_newest_checkpoint_of_any_rank_wins(ran, way: str, idiom: str) -> None:
    first, second = ran(way, idiom)
    assert torch.equal(first["weights"], second["weights"])
    # The first gradient of rank 0 may be one of other weights, and is not applied.
    assert (first["steps"], second["steps"], first["rounds"]) == (23, 24, [3])
    told = " ".join(first["told"])
    assert "rank 0 loaded no checkpoint or an older one, and received round 2" in told
