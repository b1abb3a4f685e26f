"""Today's code opens what earlier versions stored, and continues from it: see samples/README.md."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import torch

import thinwire as tw
from tests.compatibility.released.hook_program import one_rank
from tests.compatibility.released.programs import (
    SIGNTOPK,
    Run,
    checksum,
    figures,
    gradients,
    in_bucket,
    key_for,
    net,
)
from tests.helpers import forked
from tests.integration.groups import ways
from tests.script import join_jobs, split_jobs
from thinwire.base.store import open_store
from thinwire.cli.overview import overview
from thinwire.cli.status import open_run
from thinwire.coordination.store import layout
from thinwire.coordination.store.driver import Driver
from thinwire.local_steps.runtime import state_dict
from thinwire.local_steps.store_rounds.reader import newest_model
from thinwire.snapshots import content
from thinwire.sync.connect.export import exported_state
from thinwire.sync.gradients import hook_state
from thinwire.sync.state.states import read_newest_state

SAMPLES = Path(__file__).with_name("samples")


def samples(kind: str) -> Any:
    found = sorted(path.relative_to(SAMPLES).as_posix() for path in SAMPLES.glob(f"*/{kind}"))
    assert found, f"{SAMPLES} has no {kind}"
    return pytest.mark.parametrize("sample", found, indirect=True)


@pytest.fixture
def sample(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A copy of the sample, since a run that resumes writes into its folder."""
    return Path(shutil.copytree(SAMPLES / request.param, tmp_path / request.param))


def read(folder: Path, name: str = "expected.json") -> Any:
    return json.loads((folder / name).read_text(encoding="utf-8"))


def near(expected: list[float]) -> Any:
    return pytest.approx(expected, abs=1e-4)


def test_a_new_format_needs_a_new_sample() -> None:
    assert (state_dict.FORMAT, content.FORMAT, content.LAST_ROUND) == (1, 4, 5)
    hooks = (torch.load(file, weights_only=True) for file in SAMPLES.glob("*/hook/state.pt"))
    assert {state["format"] for state in hooks} == {*range(1, hook_state.STATE_FORMAT + 1)}
    runs = [*SAMPLES.glob("*/bucket-*plain/run"), *SAMPLES.glob("*/machines/run")]
    buckets = [read(run, "run.json") for run in runs]
    assert {run.get("format", 1) for run in buckets} == set(range(1, layout.FORMAT + 1))


@samples("snapshot-*")
def test_a_snapshot_is_restored_exactly_and_training_continues_as_it_did(sample: Path) -> None:
    expected, run = read(sample), Run(sample, start=9)
    try:
        assert {**run.state(), "after": expected["after"]} == expected
        assert run.train(4) == [near(model) for model in expected["after"]]
    finally:
        run.close()


@samples("bucket-*")
def test_a_worker_rejoins_a_bucket_and_the_model_can_be_exported(sample: Path) -> None:
    rounds, model = read(sample)
    done, exported = newest_model(open_store(sample / "run", key=key_for(sample, sample.parent)))
    loaded = net(9)
    loaded.load_state_dict(exported)
    assert [done, figures(loaded)] == [rounds, near(model)]
    found, after = in_bucket(sample, 2)
    assert found == [rounds, near(model)]
    assert after[0] == rounds + 2


@pytest.mark.quick("cbb46e2/hub-killed")
@samples("hub-*")
def test_a_hub_restarts_from_its_state_and_its_worker_resumes(sample: Path) -> None:
    pytest.importorskip("grpc")
    from tests.hub.live_hub import join, live
    from thinwire.hub.settings import HubSettings

    expected, model = read(sample), net(9)
    settings = HubSettings.from_dict(read(sample, "settings.json"))
    saved = torch.load(sample / "worker.pt", weights_only=True)
    with live(sample / "state", settings=settings, model=net()) as hub:
        optimizer, _ = join(hub, model=model, worker="one", resume=saved)
        assert optimizer.round == expected["round"]
        assert checksum([optimizer.anchor]) == expected["model"]
        while optimizer.round < expected["round"] + 3:
            gradients(model, optimizer.round)
            optimizer.step()
        optimizer.leave()
    assert figures(model) == near(expected["after"])


@samples("bucket-statistics-*")
def test_a_worker_that_joins_a_bucket_gets_its_statistics(sample: Path) -> None:
    model, group = net(), tw.Bucket(sample / "run", rank=1, N=2, wait=0.1, every=3)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    tw.LocalSGD(model, inner, group=group, **tw.sparseloco(H=2)).leave()
    assert model[1].running_mean.tolist() == [10 * 0.25] * 5


@pytest.mark.network
@pytest.mark.parametrize("ranks", [[2], [0, 1]], ids=["one rank", "two ranks"])
@samples("machines")
def test_a_machine_gets_the_model_and_the_schedule_of_its_run(sample: Path, ranks) -> None:
    *_, found = ways.Run("bucket", 3, sample).values(join_jobs.comes_after_the_end, ranks=ranks)
    assert found["end"][::40] == near(read(sample)["model"])
    assert found["stages"] == read(sample)["stages"]


@pytest.mark.network
@samples("shares")
def test_a_machine_gets_its_share_of_a_run_with_split_steps(sample: Path) -> None:
    first, second = ways.Run("bucket", 2, sample).values(split_jobs.looks_like_training)
    # Which rows of a batch a machine takes is not stored, but the batches and the shares are.
    for stored, rows_of_first, rows_of_second in zip(read(sample), first, second, strict=False):
        batch = {*rows_of_first, *rows_of_second}
        assert (len(rows_of_second), len(batch)) == (len(stored), 8)
        assert {*stored} <= batch
    assert min(len(first), len(second)) >= len(read(sample))


@samples("late-machine")
def test_a_run_that_a_machine_has_joined_late_gives_its_model_and_shares(sample: Path) -> None:
    rounds, model = newest_model(open_store(sample / "run"))
    expected = read(sample)
    assert [rounds, model["weight"][0].tolist()] == [expected["rounds"], near(expected["weight"])]
    now = overview(open_run(str(sample / "run"), None))
    assert [now.heartbeats[m].shares for m in range(now.machines)] == expected["shares"]


@samples("states")
def test_the_state_of_synchronous_steps_gives_its_model_and_its_optimizer(sample: Path) -> None:
    expected = read(sample)
    store = open_store(sample / "run")
    steps, model = exported_state(store)
    assert [steps, model["3.bias"].tolist()] == [expected["steps"], near(expected["bias"])]
    state = Driver(store, 0.0).drive(read_newest_state(-1, lambda *_: None))
    assert state.entries["state/0/0"]["step"] == steps
    assert state.entries["state/0/0"]["exp_avg"].shape == model["0.weight"].shape


@pytest.mark.network
@samples("hook")
def test_the_hook_sends_its_stored_residual_with_the_next_gradient(sample: Path) -> None:
    stored = torch.load(sample / "state.pt", weights_only=True)
    with one_rank(bits=16) as (model, state):
        state.load_state_dict(stored)
        model(torch.ones(64)).sum().backward()
        assert state.state_dict()["steps"] == 6
    for name, p in model.module.named_parameters():
        residual = stored["tensors"][name]["residual"].float()
        assert (p.grad.flatten() - 1 - residual).norm() < 0.02 * residual.norm()


@samples("records")
def test_the_records_of_a_run_give_its_status_and_its_history(sample: Path) -> None:
    now = overview(registry := open_run(str(sample / "run"), None))
    assert now.headline() == "finished, at step 100, round 12"
    assert [*now.remarks()] == [
        "machine 1: last error: MemoryError: the card is full (exit code 1)"
    ]
    assert [point.step for point in registry.histories([0])[0]] == [1, 40, 53, 89, 100]


def test_the_brake_continues_from_the_factors_that_a_site_of_a_bucket_has_stored() -> None:
    def made() -> tw.LocalSGD:
        inner = torch.optim.SGD((model := net()).parameters(), lr=0.1)
        return tw.LocalSGD(model, inner, **tw.isoloco(H=1))

    saved, optimizer = made().state_dict(), made()
    names = [f"{name} 1" for name in optimizer.worker.spans.names]
    saved["monitor"] = {"aside": {name: {"factors": torch.tensor([0.5])} for name in names}}
    optimizer.load_state_dict(saved)
    optimizer.worker.count_workers(2)
    optimizer.step()
    assert optimizer.worker.monitor.factors.tolist() == [0.5] * len(names)


@samples("statistics-of-a-hub")
def test_a_hub_restarts_with_its_statistics(sample: Path) -> None:
    pytest.importorskip("grpc")
    from tests.hub.live_hub import join, live

    with live(sample / "state", model=net()) as hub:
        optimizer, model = join(hub, model=net(9))
        optimizer.leave()
    assert model[1].running_mean.tolist() == read(sample)["running_mean"] == [8 * 0.25] * 5


@samples("state_dict")
def test_a_state_dict_is_loaded_and_training_continues_as_it_did(sample: Path) -> None:
    expected, model = read(sample), net(5)
    inner = torch.optim.AdamW(model.parameters(), lr=0.01)
    optimizer = tw.LocalSGD(model, inner, **tw.qsparse_local_sgd(H=2, compressor=SIGNTOPK))
    model.load_state_dict(torch.load(sample / "model.pt", weights_only=True))
    optimizer.load_state_dict(torch.load(sample / "optimizer.pt", weights_only=True))
    assert (optimizer.round, checksum(model.parameters())) == (expected["round"], expected["model"])
    for step in range(5, 8):
        gradients(model, step)
        optimizer.step()
    assert figures(model) == near(expected["after"])


@pytest.mark.slow
@pytest.mark.xdist_group("trainers")
@samples("trainer-*")
def test_a_trainer_resumes_mid_round_from_an_old_and_a_new_checkpoint(sample: Path) -> None:
    pytest.importorskip(sample.name.removeprefix("trainer-").replace("huggingface", "transformers"))
    new = sample.parent / "new" / sample.name
    # In a process of its own, since trainers leave a process group and variables behind.
    program = (
        "import json, pathlib, sys; "
        "from tests.compatibility.released.trainer_programs import train; "
        "print(json.dumps([train(pathlib.Path(folder)) for folder in sys.argv[1:]]))"
    )
    done = subprocess.run(
        [forked.python(*forked.TRAINERS), "-c", program, sample, new, new],
        capture_output=True, text=True, timeout=300, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    old, uninterrupted, resumed = json.loads(done.stdout.splitlines()[-1])
    assert old == near(read(sample))
    assert resumed == uninterrupted


@samples("settings")
def test_settings_are_read_from_their_json_and_written_the_same_way(sample: Path) -> None:
    rows = read(sample, "values.json")
    assert len(rows) == 34
    for row in rows:
        value = tw.TopK.from_json(row["json"])
        assert repr(value) == row["repr"]
        assert json.loads(json.dumps(value.to_json())) == row["json"]


@samples("logs")
def test_a_log_is_read_without_a_note(sample: Path) -> None:
    (run,), notes = tw.runs.read_runs([sample])
    assert (len(run.rounds), len(run.evaluations), run.status, notes) == (4, 4, "done", [])
    assert run.result["error"] == 0.125
