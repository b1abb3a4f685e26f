"""No step is lost, whatever a script does during it; and the run notices if one would be."""

from __future__ import annotations

import random
from contextlib import suppress
from functools import partial
from unittest import mock

import pytest
import torch
from torch.utils.data import DataLoader

from tests.integration.groups.ways import Run
from tests.script.join_jobs import X, net, saved, step
from tests.script.save_jobs import LATE, Script, begin, end
from tests.script.step_scripts import OutOfMemory, attempt, drawn_step
from thinwire.local_steps.optimizer import rounds_of
from thinwire.local_steps.runtime.step_cycle import StepCycle
from thinwire.script.closing import vote
from thinwire.script.libraries.torch import follower
from thinwire.trainers import evaluation

pytestmark = [pytest.mark.exhaustive, pytest.mark.network]
both_modes = pytest.mark.parametrize("mode", ["join", "ddp"])


def loss_in(script, number):
    return partial(script.wrapped, torch.arange(4) + 4 * number + 300 * script.rank)


def trained(me, mode, seed):
    script = Script(me, mode)
    # Joined machines weigh their updates by their forward passes, so they must fail equally often.
    rng = random.Random(f"{seed} {me.rank}" if mode == "ddp" else seed)
    for number in range(27):
        given = script.wrapped, script.optimizer, loss_in(script, number)
        # The first step tells the rounds which weights train.
        if seed is None or not number:
            attempt(*given, False, None, None)
        else:
            drawn_step(rng, *given)
    weights = script.read()
    follower().end(60.0)
    return weights


def drawn_trainings(me, mode, H):
    begin(me, mode, H)
    return [trained(me, mode, seed) for seed in (None, *range(6))]


@both_modes
@pytest.mark.parametrize("H", [8, LATE], ids=["blocking", "overlapped"])
def test_closures_mode_switches_and_failed_attempts_change_no_bit(tmp_path, mode, H) -> None:
    first, second = Run("bucket", 2, tmp_path).values(drawn_trainings, mode=mode, H=H)
    assert [each == first[0] for each in (*first, *second)] == [True] * 14


def swaps_in_a_closure(me, mode):
    begin(me, mode)
    script = Script(me, mode)
    with (
        mock.patch.object(evaluation._Trained, "may_swap", property(lambda t: not t.in_graph)),
        mock.patch.object(StepCycle, "is_stepping", False),
    ):
        for number in range(4):
            loss_of = loss_in(script, number)
            attempt(script.wrapped, script.optimizer, loss_of, True, "after backward", None)


@both_modes
def test_a_step_of_the_global_model_ends_the_run(tmp_path, mode) -> None:
    for ended in Run("bucket", 2, tmp_path).start(swaps_in_a_closure, mode=mode):
        assert "has stepped while the parameters held the global model" in ended.trace


def after_a_failed_trial(me, mode, notices):
    begin(me, mode)
    if not notices:
        mock.patch.object(StepCycle, "notice_exception").start()
    script = Script(me, mode)
    script.step()
    with suppress(OutOfMemory):
        attempt(script.wrapped, script.optimizer, loss_in(script, 1), True, None, "after forward")
    script.optimizer = torch.optim.AdamW(script.model.parameters(), 0.01)
    for _ in range(32):
        script.step()
    return rounds_of(script.optimizer).cycle.steps, script.read()


@both_modes
@pytest.mark.parametrize("notices", [True, False])
def test_the_optimizer_after_a_failed_step_gets_rounds(tmp_path, mode, notices) -> None:
    run = Run("bucket", 2, tmp_path)
    first, second = run.values(after_a_failed_trial, mode=mode, notices=notices)
    assert first == second
    assert first[0] == (32 if notices else 24)
    assert ("no round has counted its last 8 steps" in run.logs[0]) != notices


def steps_bare_tensors(me):
    begin(me, "join")
    script = Script(me, "join")
    lasting, attack = (torch.optim.SGD([torch.ones(n, requires_grad=True)], 0.1) for n in (1, 2))
    for _ in range(70):
        script.step()
        lasting.step()
    for _ in range(70):
        attack.step()


def test_bare_tensors_that_train_beside_the_model_are_named(tmp_path) -> None:
    (run := Run("bucket", 2, tmp_path)).values(steps_bare_tensors)
    assert "tensors of no module, the first of shape (1,)" in run.logs[0]
    assert "shape (2,)" not in run.logs[0]


def guesses_alone(me, mode):
    begin(me, mode)
    vote.MIN_TIMEOUT = 1000.0
    folds = [Script(me, mode) for _ in range(2)]
    found = []
    for epoch in range(3):
        for script in folds:
            for number, _ in enumerate(script.loader()):
                if (me.rank, epoch, number) == (1, 1, 10):
                    follower().evaluation.rollouts.have_trained = True
                script.step()
            found.append((rounds_of(script.optimizer).round, script.read()))
    end()
    return found


@both_modes
def test_one_machines_guess_does_not_decide_a_closing_round(tmp_path, mode) -> None:
    first, second = (run := Run("bucket", 2, tmp_path)).values(guesses_alone, mode=mode)
    assert first == second
    assert "sent 0 B" not in run.logs[0]


def folds_side_by_side(me):
    begin(me, "join")
    models = [net(), net()]
    optimizers = [torch.optim.AdamW(model.parameters(), 0.01) for model in models]
    scores = []
    for _ in range(3):
        for fold, model in enumerate(models):
            for rows in DataLoader(range(1 - fold, 420, 2), 8, shuffle=True):
                step(model, optimizers[fold], rows)
            with torch.no_grad():
                scores.append(model.eval()(X[fold:420:2]).sum().item())
    return scores


def test_folds_that_validate_on_each_others_data_get_the_same_scores(tmp_path) -> None:
    first, second = Run("bucket", 2, tmp_path).values(folds_side_by_side)
    assert first == second


class InHooks(torch.optim.Optimizer):
    def __init__(self, params):
        super().__init__(params, {"lr": 0.01})
        for p in self.param_groups[0]["params"]:
            p.register_post_accumulate_grad_hook(self.update)

    def update(self, p):
        self.state[p]["step"] = self.state[p].get("step", 0) + 1
        p.data.sub_(p.grad, alpha=0.01)

    def step(self):
        pass


def moves_in_hooks(me):
    begin(me, "join")
    optimizer = InHooks((model := net()).parameters())
    for rows in DataLoader(range(320), 8, shuffle=True):
        step(model, optimizer, rows)
    return rounds_of(optimizer).script_steps, saved(model)


def test_steps_in_hooks_are_not_taken_for_a_checkpoint(tmp_path) -> None:
    first, second = (run := Run("bucket", 2, tmp_path)).values(moves_in_hooks)
    assert first == second
    assert first[0] == 20
    assert "loaded a checkpoint" not in run.logs[1]
    assert "from one seed" not in run.logs[1]
