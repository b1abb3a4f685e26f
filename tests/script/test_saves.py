"""However a script reads its model, all machines get the same, complete one; the run checks it."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import cycle, product

import pytest

from tests.helpers import forked
from tests.integration.groups.ways import Job, Run
from tests.script import save_jobs as jobs
from tests.script.ddp_runs import THINWIRE_RUN
from thinwire.base.store import open_store
from thinwire.coordination.machine.channel import FolderChannel
from thinwire.coordination.state.trainings import Training, begin_training, find_training
from thinwire.coordination.store.driver import Driver

pytestmark = [pytest.mark.exhaustive, pytest.mark.network]
both_modes = pytest.mark.parametrize("mode", ["join", "ddp"])


def run_in(mode: str, folder) -> Run:
    return Run("bucket", sum(jobs.SIZES[mode]), folder)


@pytest.mark.parametrize("pairs", ["few", "some", "all"])
@pytest.mark.parametrize("H", [8, jobs.LATE], ids=["blocking", "overlapped"])
@pytest.mark.parametrize("mode", jobs.SIZES)
def test_each_way_to_read_gets_the_global_model_with_all_steps(tmp_path, mode, H, pairs) -> None:
    cases = list(product(jobs.LOOPS, jobs.WAYS))
    if pairs != "all":
        cases = list(zip(jobs.LOOPS, cycle(jobs.WAYS)))[:: 8 if pairs == "few" else 1]
    ranks = (run := run_in(mode, tmp_path)).values(jobs.scripts, mode=mode, H=H, cases=cases)
    for case, first, *others in zip(cases, *ranks, strict=True):
        assert first[0] != 0, case
        assert all(other == first for other in others), case
    assert "[unsent-steps]" not in "".join(run.logs)


@both_modes
@pytest.mark.parametrize("trainer", ["Trainer", "Lightning"])
def test_a_trainers_epoch_ends_with_one_complete_model(tmp_path, mode, trainer) -> None:
    job = Job("tests.script.join_trainer_jobs", "after_an_epoch")
    first, second = (run := run_in(mode, tmp_path)).values(job, mode=mode, trainer=trainer)
    assert first == second
    assert first[0] != 0
    assert "eps is 1e-08 and 2e-08" in run.logs[0]


@pytest.mark.parametrize("H", [8, jobs.LATE], ids=["blocking", "overlapped"])
def test_lightning_ends_with_one_average_of_any_kind(tmp_path, H) -> None:
    job = Job("tests.script.join_trainer_jobs", "averages")
    (alone, first), (_, second) = run_in("join", tmp_path).values(job, H=H)
    for kind in ("EMA", "SWA", "own"):
        assert first[kind][0] == second[kind][0] != first["none"][0], kind
        # An average lags behind the last weights, and not much more than alone.
        lags = [each[kind][1] / each["none"][1] for each in (first, alone)]
        assert 1 < lags[0] < 1.3 * lags[1], (kind, lags)
        assert first[kind][2] == second[kind][2], kind


def test_a_trainer_is_told_what_sharding_does_to_its_count_of_steps(tmp_path) -> None:
    job = Job("tests.script.join_trainer_jobs", "resumes_from_one_machine")
    (run := run_in("join", tmp_path)).values(job)
    assert "the trainer resumes at step 4 from a checkpoint that was not" in run.logs[0]
    assert "as with max_steps, and each machine takes all 18" in run.logs[0]
    assert "one machine alone would take" not in run.logs[0]


@both_modes
def test_short_epochs_cost_no_round_and_still_show_one_model(tmp_path, mode) -> None:
    first, second = (run := run_in(mode, tmp_path)).values(jobs.short_epochs, mode=mode)
    assert first == second
    assert first[1] == 6  # 45 steps
    assert "rank's alone" not in "".join(run.logs)
    assert run.logs[0].count("epochs of 3 steps") == 1


def test_ranks_whose_epochs_differ_close_only_their_last_step(tmp_path) -> None:
    first, second = run_in("ddp", tmp_path).values(jobs.unequal_loaders)
    assert first == second
    assert first[1] == 6  # 43 steps


@both_modes
@pytest.mark.parametrize(
    ("kind", "words"),
    [
        ("settings", "have saved the same model, from step 26 of 39"),
        ("best", "different models in best-*.pt: from steps 13 and 26"),
        ("average", "each has weights that were never shared"),
    ],
)
def test_the_last_line_compares_the_files(tmp_path, mode, kind, words) -> None:
    (run := run_in(mode, tmp_path)).values(jobs.files, mode=mode, kind=kind)
    log = run.logs[0]
    assert words in log.splitlines()[-1]
    assert ("[different-saves]" in log) == (kind != "settings")
    assert ("weight_decay is 0 and 0.1" in log) == (kind == "settings")
    assert ("have chosen different epochs" in log) == ((mode, kind) == ("join", "best"))
    assert ("% of their norm" in log) == (kind != "settings")


@both_modes
def test_optimizers_in_a_backward_pass_train_and_resume_as_one(tmp_path, mode) -> None:
    first, second = run_in(mode, tmp_path).values(jobs.steps_in_backward, mode=mode)
    assert first == second
    (usual, rounds), (in_backward, shared_rounds) = first
    assert rounds == shared_rounds == [4]
    assert in_backward == usual


@pytest.mark.parametrize(
    ("kind", "told", "batches"),
    [
        (jobs.CountsItself, 12, 12),
        (jobs.PassesOn, 12, 12),
        (jobs.Twice, 24, 24),
        (jobs.Miscounts, 15, 12),
    ],
)
def test_the_length_of_a_subclass_is_true_or_named(tmp_path, kind, told, batches) -> None:
    run = run_in("join", tmp_path)
    assert run.values(jobs.lengths, kind=kind) == [(told, batches)] * 2
    assert ("but its length was" in run.logs[0]) == (told != batches)


TRAINING = """
import sys, torch
model, target = torch.nn.Linear(1, 2), float(sys.argv[1])
optimizer = torch.optim.SGD(model.parameters(), 0.2)
for x in torch.utils.data.DataLoader(torch.randn(800, 1), 4, shuffle=True):
    optimizer.zero_grad()
    (model(x) - target).square().mean().backward()
    optimizer.step()
print(model.state_dict()["bias"].mean().round().item())
"""


def test_a_second_process_of_a_command_is_a_new_training(tmp_path) -> None:
    (script := tmp_path / "train.py").write_text(TRAINING)
    both = f"{forked.python()} {script} 1 && {forked.python()} {script} -1"
    prefix = [*THINWIRE_RUN, "--H", "8", "--join", tmp_path / "run"]
    commands = [[*prefix, "--machine", f"{m}/2", "sh", "-c", both] for m in (0, 1)]
    run = partial(subprocess.run, capture_output=True, text=True, timeout=240)
    with ThreadPoolExecutor() as pool:
        ends = list(pool.map(run, commands))
    assert [end.stdout.split() for end in ends] == [["1.0", "-1.0"]] * 2, ends
    last_line = "thinwire: all 2 machines have saved the same model, from step 100 of 100"
    assert last_line in [end.stderr.splitlines()[-1] for end in ends]


def test_the_files_of_keras_are_compared(tmp_path) -> None:
    """A stand-in has the module through which Keras saves, and also writes without torch."""
    (package := tmp_path / "keras/src/saving").mkdir(parents=True)
    (tmp_path / "keras/__init__.py").touch()
    (package / "saving_lib.py").write_text("def save_model(model, filepath): print(filepath)")
    training = TRAINING.partition("print(")[0]
    saving = "from keras.src.saving import saving_lib\nsaving_lib.save_model(model, 'm.keras')"
    (script := tmp_path / "train.py").write_text(training + saving)
    prefix = [*THINWIRE_RUN, "--H", "8", "--join", tmp_path / "run"]
    commands = [[*prefix, "--machine", f"{m}/2", sys.executable, script, "1"] for m in (0, 1)]
    run = partial(subprocess.run, capture_output=True, text=True, timeout=240)
    with ThreadPoolExecutor() as pool:
        logs = [end.stderr for end in pool.map(run, commands)]
    assert "all 2 machines have saved the same model, from step 100 of 100" in "".join(logs)


def test_a_machine_that_restarts_finds_its_training_by_the_arguments(tmp_path) -> None:
    def found(arguments: int, last: Training | None) -> Training:
        return Driver(open_store(tmp_path), 0.0).drive(find_training(0, arguments, last))

    assert found(7, None) == (0, 7, 0)
    assert found(8, Training(0, 7, 100)) == (1, 8, 100)
    assert found(7, Training(1, 8, 150)) == (2, 7, 150)
    assert found(8, None) == (1, 8, 100)  # It has left out the first.
    assert found(7, None) == (0, 7, 0)


@pytest.mark.parametrize(
    ("second", "steps", "warns"),
    [((0, 8), 0, True), ((0, 8), 40, False), ((0, 7), 0, False), ((1, 8), 0, False)],
)
def test_another_script_after_a_failed_one_is_named(tmp_path, caplog, second, steps, warns) -> None:
    begin_training(FolderChannel(tmp_path), Training(0, 7), 0)
    begin_training(FolderChannel(tmp_path), Training(*second), steps)
    assert ("[old-run]" in caplog.text) == warns
