"""One contract for all four ways to train: a program changes `group=`, and nothing else."""

from __future__ import annotations

import logging
import re
from pathlib import Path

import pytest
import torch

import thinwire as tw
from tests.integration.groups import loop_jobs as jobs
from tests.integration.groups.contract import REFUSED, TABLE, YES, cell, markdown
from tests.integration.groups.ways import H, net, run_of
from tests.local_steps.store_rounds.with_minio import bucket_for
from thinwire.base.store import open_store
from thinwire.local_steps.store_rounds.reader import newest_model

pytestmark = pytest.mark.usefixtures("evened_net")
START, LOADED = (jobs.values(net(seed).parameters()) for seed in (0, 7))


def apart(one: list[float], other: list[float]) -> float:
    return float((torch.tensor(one) - torch.tensor(other)).norm())


def check_one_model(way: str, models: list[list[float]]) -> None:
    """Replicas are bit-identical; workers of a hub hold its model of different moments."""
    assert way == "hub" or all(model == models[0] for model in models)


def check_learned(way: str, models: list[list[float]]) -> None:
    check_one_model(way, models)
    assert max(map(jobs.loss_of, models)) < 0.5 * jobs.loss_of(START)


def check_refused_at_start(run, way_out: str, **settings) -> None:
    for ended in run.start(jobs.is_made, **settings):
        assert re.match(rf"ConfigError: .*{way_out}", ended.error), ended


def check_preset(way: str, promise: str, folder: Path, preset) -> None:
    with run_of(way, folder) as run:
        if promise == REFUSED:
            check_refused_at_start(run, "leave (it )?out", **preset)
            return
        check_learned(way, [each["agreed"] for each in run.values(jobs.trains, **preset)])
    assert re.search("workers (of 2 ranks each )?train 610 parameters", run.logs[0])
    assert "identical" not in "".join(run.logs)


@cell("`isoloco()`, the default")
def test_the_default_preset_trains(way, promise, tmp_path) -> None:
    check_preset(way, promise, tmp_path, tw.isoloco(H))


@pytest.mark.in_ci("process group", "hub")
@cell("`qsparse_local_sgd()`")
def test_qsparse_local_sgd_trains(way, promise, tmp_path) -> None:
    check_preset(way, promise, tmp_path, tw.qsparse_local_sgd(H))


@pytest.mark.exhaustive
@cell("no `exchange=`, with a compressor or without")
@pytest.mark.parametrize("more", [{}, {"compressor": None}], ids=["compressed", "exact"])
def test_a_program_that_names_no_exchange_trains(way, promise, more, tmp_path) -> None:
    with run_of(way, tmp_path, N=3) as run:
        ended = run.values(jobs.names_no_exchange, **more)
    check_learned(way, [each["agreed"] for each in ended])
    assert {each["exchange"] for each in ended} == {"Auto" if promise == YES else "Hub"}


@pytest.mark.exhaustive
@cell("`Evened`, `Isotropic`")
@pytest.mark.parametrize("outer", [tw.Isotropic(), tw.Evened()], ids=repr)
def test_even_singular_values_keep_replicas_equal(way, promise, outer, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        if promise == REFUSED:
            check_refused_at_start(run, "leave (it )?out", outer=outer)
            return
        first, second = run.values(jobs.trains_a_hidden_matrix, outer=outer)
    assert first == second
    # Compression follows where each worker evens out its own update.
    assert first["spread"] < (3 if outer == tw.Isotropic() else 5)
    if way == "bucket":
        _, model = newest_model(open_store(*bucket_for(tmp_path / "bucket")))
        assert model["1.weight"].tolist() == first["weight"]


@pytest.mark.exhaustive
@cell('`H="auto"`')
def test_h_is_chosen_where_all_workers_take_part_in_every_round(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        if promise == REFUSED:
            check_refused_at_start(run, "needs a process group", H="auto")
            return
        check_learned(way, [each["agreed"] for each in run.values(jobs.trains, H="auto")])


@pytest.mark.exhaustive
@cell("`attach`")
def test_attach_trains(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        check_learned(way, [each["agreed"] for each in run.values(jobs.trains, attach=True)])


@pytest.mark.exhaustive
@cell("`tw.DistributedDataParallel`: it scores what it saves, and resumes")
def test_a_script_for_ddp_trains_and_resumes(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        first = run.values(jobs.has_the_changed_line, steps=41)
        second = run.values(jobs.has_the_changed_line, steps=4)
    for found in (first, second):
        check_learned(way, [each["saved"] for each in found])
    assert all(each["scored"] == each["saved"] != each["own"] for each in first)
    assert [each["moments"] for each in second] == [45, 45]


@pytest.mark.exhaustive
@cell("`agreed_model()` and `model.state_dict()` between rounds")
def test_between_rounds_a_program_reads_the_agreed_model(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        read = run.values(jobs.reads_between_rounds)
    check_one_model(way, [each["state"] for each in read])
    for each in read:
        assert each["state"] == each["shown"] == each["agreed"] != each["own"] == each["after"]


@pytest.mark.exhaustive
@pytest.mark.network
def test_with_two_optimizers_on_one_model_a_save_holds_the_agreed_one(tmp_path) -> None:
    with run_of("process group", tmp_path) as run:
        first, second = run.values(jobs.has_two_optimizers)
    assert first["saved"] == second["saved"] == first["agreed"] != first["own"]


@pytest.mark.exhaustive
@cell("export of the global model")
def test_an_export_holds_the_agreed_model(way, promise, tmp_path) -> None:
    pytest.importorskip("safetensors")
    with run_of(way, tmp_path) as run:
        for each in run.values(jobs.exports):
            assert each["exported"] == [each["agreed"]] * 2


def check_change(way: str, promise: str, run, after: int, **how) -> list[dict]:
    ended = run.values(jobs.changes, after=after, **how)
    if promise == YES:
        check_one_model(way, [each["end"] for each in ended])
    for each, log in zip(ended, run.logs, strict=True):
        if promise == REFUSED:
            assert each["steps"] == 0
            assert re.search(r"tensor '0\.weight'.*before", each["error"])
        elif promise != YES:
            assert "counts as learned" in log
    return ended


@pytest.mark.exhaustive
@cell("the same weights loaded before step 1")
def test_weights_loaded_before_the_first_step(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        ended = check_change(way, promise, run, after=0)
    assert promise != YES or apart(ended[0]["end"], LOADED) < 0.01


@pytest.mark.exhaustive
@cell("the same weights loaded between rounds")
def test_weights_loaded_between_rounds(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        ended = check_change(way, promise, run, after=3)
    assert promise != YES or apart(ended[0]["end"], LOADED) < 0.01


@pytest.mark.exhaustive
@cell("a layer frozen between rounds")
def test_a_layer_frozen_between_rounds(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        check_change(way, promise, run, after=3, freezes=True)


@pytest.mark.exhaustive
@cell("weights loaded on one worker alone")
@pytest.mark.parametrize("after", [0, 3])
def test_weights_loaded_on_one_worker_split_no_replicas(way, promise, after, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        # In an elastic group or a bucket the other worker waits for this one to come back.
        enough = 1 if way in ("elastic", "bucket") else 2
        odd, _ = run.start(jobs.changes, enough=enough, after=after, who=[0])
    if promise == REFUSED or not after:
        assert "tensor '0.weight' (and 3 more) was written to" in odd.value["error"]
    else:
        assert "counts as learned" in odd.log


@pytest.mark.exhaustive
@pytest.mark.network
def test_an_elastic_group_goes_on_without_the_worker_that_loaded_weights(tmp_path) -> None:
    with run_of("elastic", tmp_path, N=3, there=2) as run:
        odd, *others = run.values(jobs.goes_on_without_one)
    assert "Load weights before LocalSGD is made" in odd
    assert others[0] == others[1]
    assert apart(others[0], START) < 0.1 * apart(LOADED, START)


@pytest.mark.exhaustive
@cell("frozen weights that differ")
def test_frozen_weights_that_differ(way, promise, tmp_path) -> None:
    trained = list(net()[2].named_parameters(prefix="2"))
    with run_of(way, tmp_path, model=trained) as run:
        ended = run.start(jobs.has_frozen_weights, enough=1 if way == "elastic" else 2)
    if promise == REFUSED:
        (error,) = [each.error for each in ended if each and each.error]
        assert re.match(r"(ConfigError|HubRefused): .*frozen", error)
    else:
        assert ended[0].value == ended[1].value == jobs.values(net()[0].parameters())


@pytest.mark.in_ci("process group", "bucket")
@cell("`finish()` with local steps left")
def test_finish_sends_the_last_steps(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        ended = run.values(jobs.finishes)
    check_one_model(way, [each["end"] for each in ended])
    for each in ended:
        assert (each["round"], each["state"]) == (4, each["end"])
        # A hub's stream moves once for all its workers' updates.
        assert each["end"] != each["last"] or way == "hub"


@pytest.mark.exhaustive
@cell("`finish()` after all loaded the same weights")
def test_finish_keeps_loaded_weights_exactly(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        for each in run.values(jobs.finishes, loads=[7, 7]):
            assert each["end"] == each["state"] == LOADED


@pytest.mark.exhaustive
@cell("`finish()` after each loaded other weights")
def test_finish_compresses_no_loaded_weights(way, promise, tmp_path) -> None:
    own = [jobs.values(net(seed).parameters()) for seed in (7, 8)]
    mean = (torch.tensor(own).sum(0) / 2).tolist()
    with run_of(way, tmp_path) as run:
        ended = [each["end"] for each in run.values(jobs.finishes, loads=[7, 8])]
    assert ended == ([mean, mean] if promise == "their mean" else own)


def check_resume(way: str, job, folder: Path) -> None:
    for name in ("stopped", "whole"):
        (folder / name).mkdir()
    with run_of(way, folder / "stopped") as run:
        first, second = run.values(job, rounds=6), run.values(job, rounds=20)
    assert [each["began"] for each in second] == [each["ended"] for each in first]
    assert any(first[0]["ended"]["residual"])
    check_learned(way, [each["model"] for each in second])
    if way != "hub":
        with run_of(way, folder / "whole") as run:
            assert run.values(job, rounds=20)[0]["model"] == second[0]["model"]


@pytest.mark.in_ci("process group", "bucket")
@cell("stop, and resume by `Snapshots`")
def test_a_run_resumes_from_snapshots(way, promise, tmp_path) -> None:
    check_resume(way, jobs.resumes_by_snapshots, tmp_path)


@pytest.mark.exhaustive
@cell("stop, and resume by `state_dict`")
def test_a_run_resumes_from_state_dicts(way, promise, tmp_path) -> None:
    check_resume(way, jobs.resumes_by_state_dict, tmp_path)


@pytest.mark.exhaustive
@cell("`Timed`")
def test_workers_take_the_steps_that_fit_the_time(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        fast, slow = run.values(jobs.by_the_clock)
    check_one_model(way, [fast["end"], slow["end"]])
    assert fast["steps"] > slow["steps"] >= 4


@pytest.mark.exhaustive
@cell("`outer_on`, `residual`")
def test_the_state_may_be_on_the_host_and_halved(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        ended = run.values(jobs.trains, outer_on="cpu", residual="bfloat16")
    check_learned(way, [each["agreed"] for each in ended])
    assert {each["residual"] for each in ended} == {"torch.bfloat16"}


def bounded(way: str, folder: Path, rates: list[float], bound):
    from tests.hub.live_hub import Limits

    folder.mkdir()
    limits = Limits(bound=getattr(bound, "times", bound))
    with run_of(way, folder, len(rates), limits=limits) as run:
        return run.start(jobs.is_bounded, rates=rates, bound=bound)


@pytest.mark.exhaustive
@cell("a bound, with three workers")
def test_a_bound_holds_one_of_three_workers_back(way, promise, tmp_path) -> None:
    rates = [0.01, 0.01, 1.0]
    held, free = (bounded(way, tmp_path / str(b), rates, b)[0].value for b in (1.0, None))
    assert apart(held, START) < 0.2 * apart(free, START)


@pytest.mark.exhaustive
@cell("a bound, with two workers")
def test_a_bound_never_drops_the_healthy_one_of_two(way, promise, tmp_path) -> None:
    rates = [0.05, 1e-5]
    ended = bounded(way, tmp_path / "bound", rates, tw.DropAbove(2.0))
    if promise == REFUSED:
        assert all("a bound needs three or more" in each.error for each in ended)
        return
    assert ended[0].value == bounded(way, tmp_path / "free", rates, None)[0].value
    assert ("the bound does nothing" in ended[0].log) == ("warning" in promise)


@pytest.mark.in_ci("process group", "bucket")
@cell("a NaN on one worker")
def test_a_nan_is_named_and_never_applied(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        healthy, broken = run.values(jobs.meets_a_nan)
    assert re.search(r"NaN or infinity in round 2: rank \d, tensor '0.weight'", broken["error"])
    assert broken["kept"]
    if promise == "all raise":
        assert healthy == broken
    else:
        assert jobs.loss_of(healthy["end"]) < jobs.loss_of(START)


@pytest.mark.exhaustive
@cell('`Watch(nonfinite="skip")`')
def test_a_round_with_a_nan_is_skipped(way, promise, tmp_path) -> None:
    watch = tw.Watch(nonfinite="skip")
    with run_of(way, tmp_path) as run:
        if promise == REFUSED:
            check_refused_at_start(run, "use 'raise'", watch=watch)
        else:
            check_one_model(way, [e["end"] for e in run.values(jobs.meets_a_nan, watch=watch)])


def check_option(way: str, promise: str, folder: Path, **option) -> None:
    with run_of(way, folder) as run:
        if promise == REFUSED:
            check_refused_at_start(run, f"{next(iter(option))}.*(use|[Ll]eave)", **option)
        else:
            ended = run.values(jobs.trains, rounds=40, **option)
            check_learned(way, [each["agreed"] for each in ended])


@pytest.mark.exhaustive
@cell("`late`")
def test_rounds_are_late(way, promise, tmp_path) -> None:
    check_option(way, promise, tmp_path, late=1)


@pytest.mark.exhaustive
@cell("`fragments`")
def test_fragments_take_turns(way, promise, tmp_path) -> None:
    check_option(way, promise, tmp_path, fragments=2)


@pytest.mark.exhaustive
@cell("BatchNorm statistics: saved with their weights, equal after `sync()`")
def test_statistics_belong_to_their_weights_and_end_equal(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path, model=jobs.normed()) as run:
        first, second = run.values(jobs.has_statistics)
    for each in (first, second):
        assert each["at round"] == each["state"] == each["shown"]
        assert each["shown buffers"] != each["own"] == each["own again"]
        assert each.get("loaded", [0.5] * 16) == [0.5] * 16
    check_one_model(way, [first["state"], second["state"]])
    assert first["end"] == second["end"]
    assert first["end"]["0.running_mean"] != [0.0] * 16
    assert "training changes" not in "".join(run.logs)
    if way == "bucket":
        _, model = newest_model(open_store(*bucket_for(tmp_path / "bucket")))
    elif way == "hub":
        from thinwire.hub.reader import hub_model

        _, model = hub_model(tmp_path / "hub")
    else:
        return
    assert {name: model[name].tolist() for name in first["end"]} == first["end"]


@pytest.mark.exhaustive
@cell("BatchNorm statistics: saved with their weights, equal after `sync()`")
def test_workers_that_resume_or_catch_up_have_the_statistics(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path, model=jobs.normed()) as run:
        before, after = (run.values(jobs.resumes_statistics) for _ in range(2))
    assert after[0]["first"] == after[0]["later"] == after[1]["later"] == before[0]["first"]


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.parametrize("N", [3, 5])
def test_statistics_beside_long_updates_end_in_the_bits_of_a_simulation(N, tmp_path) -> None:
    exchanges = [tw.Gather(), tw.Sharded(), tw.Server()]
    with run_of("process group", tmp_path, N) as run:
        real = run.values(jobs.has_wide_statistics, exchanges=exchanges)
    for number, exchange in enumerate(exchanges):
        made = [jobs.wide(rank, tw.Seat(rank, N), exchange) for rank in range(N)]
        cluster = tw.LockStep([optimizer for _, optimizer, _ in made])
        for step in range(2):
            for model, _, batches in made:
                model(batches[step])[0].sum().backward()
            cluster.step()
        assert [jobs.ended(*each[:2]) for each in made] == [each[number] for each in real]


@pytest.mark.exhaustive
@cell("other buffers that training changes")
def test_another_buffer_that_changes_is_named_once(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        assert run.values(jobs.has_a_codebook) == [[6.0] * 2, [12.0] * 2]
    assert [log.count("training changes the buffers 'codebook'") for log in run.logs] == [1, 1]


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.parametrize("way", ["process group", "elastic"])
def test_with_parameters_alone_each_worker_saves_its_statistics_of_the_round(way, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        for each in run.values(jobs.gives_parameters):
            assert each["at round"] == each["state"]
    assert [log.count("given parameters and not their module") for log in run.logs] == [1, 1]


@pytest.mark.exhaustive
@cell('`buffers="average"`')
def test_buffers_are_shared(way, promise, tmp_path) -> None:
    with run_of(way, tmp_path) as run:
        if promise == REFUSED:
            check_refused_at_start(run, "use buffers='local'", buffers="average")
        else:
            first, second = run.values(jobs.shares_buffers)
            assert first == second != [0.0] * 16


@pytest.mark.exhaustive
@cell("a warning if workers train on the same batches")
def test_identical_first_updates_are_named(way, promise, tmp_path, caplog) -> None:
    with caplog.at_level(logging.WARNING, "thinwire.hub"), run_of(way, tmp_path) as run:
        run.values(jobs.trains, rounds=3, data=0)
    log = run.logs[0] if promise == YES else caplog.text
    assert len(re.findall(r"updates of workers \[\S*[01]\S*, \S*[01]\S*\] are identical", log)) == 1


def test_the_docs_print_the_table_and_each_row_has_a_test() -> None:
    here = Path(__file__).parent
    page = (here.parents[2] / "docs" / "python" / "groups.md").read_text(encoding="utf-8")
    assert markdown() in page, "paste what `python -m tests.integration.groups.contract` prints"
    tests = "".join(file.read_text(encoding="utf-8") for file in here.glob("test_*.py"))
    assert set(re.findall(r"^@cell\(.(.*).\)$", tests, re.MULTILINE)) == set(TABLE)
