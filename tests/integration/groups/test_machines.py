"""The ranks of a machine are one worker: DDP among them, and rounds between machines."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.integration.groups import machine_jobs as jobs
from tests.integration.groups.contract import variant
from tests.integration.groups.loop_jobs import values
from tests.integration.groups.ways import H, Run, net, run_of
from thinwire.local_steps.worker.site import Site
from thinwire.trainers.sites import divided

BY_MACHINE = (None,) * 4
network = pytest.mark.network


@pytest.fixture
def run(tmp_path) -> Iterator[Run]:
    with run_of(variant(2), tmp_path) as run:
        yield run


@network
def test_machines_train_as_two_workers_with_the_batches_of_their_ranks(run) -> None:
    models = [net(), net()]
    inner = [torch.optim.SGD(model.parameters(), lr=0.5) for model in models]
    cluster = tw.LockStep(
        [tw.LocalSGD(models[n], inner[n], group=tw.Seat(n, 2), **tw.local_sgd(H=H)) for n in (0, 1)]
    )
    for step in range(6):
        for n, model in enumerate(models):
            model.zero_grad()
            # The scaler of the second machine leaves one step out.
            for part in range(2) if (step, n) != (3, 1) else ():
                jobs.loss_of(model, jobs.rows(2 * step + part, slice(2 * n, 2 * n + 2))).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        cluster.step()
    first, second = run.values(jobs.accumulates_clips_and_scales)
    assert first["end"] == second["end"] == pytest.approx(values(models[0].parameters()), abs=1e-5)
    assert first["unsynced"] != run.mates[0].value["unsynced"]
    assert first["size"] == 4
    assert run.logs[0].count("2 workers of 2 ranks, each with DDP inside") == 1


@pytest.mark.exhaustive
@network
def test_layers_may_be_unfrozen_and_frozen_after_the_ddp_line(run) -> None:
    first, second = run.values(jobs.freezes_and_unfreezes)
    assert first["saved"] == second["saved"] != first["own"]
    assert "differ" not in run.logs[0]


@pytest.mark.exhaustive
@network
def test_unused_parameters_and_buffers_are_as_under_ddp(run) -> None:
    first, _ = run.values(jobs.has_unused_parameters_and_a_buffer)
    assert first["seen"] == {False: 2, True: 2}
    assert run.mates[0].value["seen"] == {False: 4, True: 2}


@pytest.mark.exhaustive
@network
def test_ranks_that_drift_apart_inside_a_machine_are_named_once(run) -> None:
    run.values(jobs.calls_the_module)
    assert [log.count("Call the DDP wrapper and not its module") for log in run.logs] == [1, 1]


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize("late", [0, 1])
def test_a_rank_without_inputs_follows_its_machine(run, late: int) -> None:
    first, second = run.values(jobs.has_uneven_inputs, late=late)
    assert first["saved"] == second["saved"]
    assert "differ" not in "".join(run.logs)


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize(
    "settings",
    [{}, {"late": 1, "fragments": 2}, {"buffers": "average", "dtype": torch.bfloat16}],
    ids=["default", "late fragments", "averaged buffers in bfloat16"],
)
def test_one_rank_alone_reads_the_agreed_model_and_changes_nothing(run, settings: dict) -> None:
    _, second = run.values(jobs.reads_alone, **settings)
    last = run.mates[1].value
    assert second["unchanged"]
    assert last["unchanged"]
    assert len(last["read"]) == 7
    for number, rank in enumerate((second, last)):
        piece = Site(number, 2).piece
        assert [values(map(piece, model)) for model in last["read"]] == rank["rows"]


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize(
    ("nodes", "sizes", "given", "N", "sites", "told"),
    [
        ((0, 1, 1, 0), BY_MACHINE, {}, 2, [(0, 3), (1, 2)], "2 workers of 2 ranks"),
        ((0, 0, 0, 1), BY_MACHINE, {}, 4, [(), ()], "the machines have 3, 1 ranks"),
        ((0, 0, 0, 0), BY_MACHINE, {}, 4, [(), ()], ""),
        ((0, 0, 0, 0), (2,) * 4, {}, 2, [(0, 1), (2, 3)], "2 workers of 2 ranks"),
        ((0, 0, 1, 1), (1,) * 4, {}, 4, [(), ()], ""),
        ((0, 1, 2, 3), (2,) * 4, {}, 2, [(0, 1), (2, 3)], "a worker spans several machines"),
        (
            (0, 0, 1, 1),
            BY_MACHINE,
            {"H": tw.Timed(9), "late": "auto"},
            4,
            [(), ()],
            "Leave out late",
        ),
    ],
)
def test_which_ranks_are_one_worker(run, nodes, sizes, given, N, sites, told) -> None:
    first, second = run.values(jobs.is_placed, nodes=nodes, sizes=sizes, **given)
    assert [first[:2], second[:2]] == [(N, site) for site in sites]
    assert first[2] == second[2] == run.mates[1].value[2]
    usual = " parameters. After", "training ended", "the exchange is"
    lines = [line for line in run.logs[0].splitlines() if not any(part in line for part in usual)]
    assert [told in line for line in lines] == [True] * bool(told), lines


@pytest.mark.exhaustive
@network
def test_ranks_that_ask_for_different_sizes_all_raise(run) -> None:
    for ended in run.start(jobs.is_placed, nodes=(0, 0, 1, 1), sizes=(None, None, 1, 1)):
        assert "rank 2 differs from rank 0 in ranks_per_worker: 1 against None" in ended.error


@pytest.mark.parametrize("size", [3, 4, 8])
def test_a_size_that_makes_no_equal_workers_is_refused(size: int) -> None:
    with pytest.raises(tw.ConfigError, match=f"ranks_per_worker={size}: 4 ranks .* from 1, 2,"):
        divided((0, 0, 1, 1), size)


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize("loads", [1, 2, 4])
def test_training_ends_with_the_weights_that_the_first_ranks_have_loaded(run, loads: int) -> None:
    for each in run.values(jobs.finishes_with_loaded_weights, loads=loads):
        assert each["end"] == values(net(7).parameters())
        # Weights that all ranks have are not sent; a rank's part of them has 1,220 bytes.
        assert loads < 4 or each["sent"] < 1000


@pytest.mark.exhaustive
@network
def test_attach_forms_sites_in_a_loop_that_asks_for_them(run) -> None:
    first, second = run.values(jobs.attaches)
    assert first["saved"] == second["saved"]
    assert first["own"] != second["own"]
    assert first["N"] == 2


@pytest.mark.exhaustive
@network
def test_a_compiled_wrapper_compiles_its_module_once_and_averages_its_gradients(run) -> None:
    assert [each["graphs"] for each in run.values(jobs.is_compiled)] == [1, 1]


@pytest.mark.exhaustive
@network
def test_localsgd_logs_the_line_to_change(run) -> None:
    run.values(jobs.uses_localsgd)
    assert "4 workers run on 2 machines" in run.logs[0]
    assert "model = thinwire.DistributedDataParallel(model, ...)" in run.logs[0]
    assert "machines" not in run.logs[1]


@pytest.mark.exhaustive
@network
@pytest.mark.parametrize(
    "preset", [pytest.param("qsparse_local_sgd", marks=pytest.mark.exhaustive), "diloco"]
)
@pytest.mark.parametrize(
    ("before", "after", "one_file"),
    [(None, None, False), (None, None, True), (1, None, False), (1, None, True), (None, 1, True)],
)
def test_a_run_resumes_whatever_its_workers_were(run, before, after, one_file, preset) -> None:
    given = {"before": before, "after": after, "one_file": one_file, **tw.PRESETS[preset](H=H)}
    first, second = run.values(jobs.resumes, **given)
    assert first["saved"] == second["saved"]
    assert [each.value["began"] for each in run.mates] == [first["began"]] * 2 == [(True, 9, 4)] * 2
    exact = before == after and not one_file
    assert first["exact"] == exact
    assert run.logs[0].count("resumed after round 2") == (not exact)
    in_parts = before is None and one_file and preset == "diloco"
    assert ("part of the outer step's state" in run.logs[0]) == in_parts
    assert "differ" not in run.logs[0]
    assert "was not used" not in run.logs[0]


@pytest.mark.exhaustive
@network
def test_a_machine_on_which_only_one_rank_has_loaded_gets_the_state_of_another(run) -> None:
    first, second = run.values(jobs.some_load, loads=(0, 2, 3))
    assert first == second
    assert first["round"] == 3


@pytest.mark.exhaustive
@network
def test_a_checkpoint_that_only_rank_0_has_loaded_is_an_error_on_all(run) -> None:
    for ended in run.start(jobs.some_load, loads=(0,)):
        assert "no site has loaded the newest on all its ranks" in ended.error


@pytest.mark.exhaustive
@network
def test_gossip_resumes_from_its_own_files_without_a_warning(run) -> None:
    assert run.values(jobs.resumes_gossip) == [True, True]
    assert "different weights" not in run.logs[0]
