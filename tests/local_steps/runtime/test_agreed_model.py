"""What a program reads, saves and judges between two rounds is the model that all agree on."""

from __future__ import annotations

import copy
import queue
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
import torch
from torch import nn

import thinwire as tw
from tests.helpers.waiting import until
from tests.local_steps.runtime.agreed_program import PROGRAMS
from tests.local_steps.runtime.runtime_cases import Run, backward, momentum, net, same_bits, vector
from tests.local_steps.runtime.two_ranks_of import two_ranks_of
from thinwire.local_steps.runtime import agreed_reads
from thinwire.local_steps.runtime.finish import judge

SETTINGS = {
    "plain": {},
    "half": {"model": lambda: net(dtype=torch.bfloat16)},
    "late": {"late": 1},
    "fragments": {"late": 1, "fragments": 2, "residual": "bfloat16"},
    "anchor on the host": {"outer_on": "cpu"},
}


@pytest.fixture(scope="module")
def ranks() -> list[dict]:
    return two_ranks_of("agreed_program.py")


@pytest.mark.exhaustive
@pytest.mark.network
@pytest.mark.xdist_group("agreed")
@pytest.mark.parametrize("program", PROGRAMS)
def test_two_ranks(ranks: list[dict], program: str) -> None:
    assert ranks[0][program]
    assert ranks[0][program] == ranks[1][program]


@pytest.mark.in_ci("plain")
@pytest.mark.parametrize("name", SETTINGS)
def test_judging_shows_one_model_and_changes_nothing(name: str) -> None:
    method = {"H": 4, "inner": momentum, **SETTINGS[name]}
    once, again = Run(2, **method).steps(11), Run(2, **method)
    for _ in range(11):
        again.step()
        seen = []
        for model, optimizer in zip(again.nets, again.shells, strict=True):
            with optimizer.agreed_model(), optimizer.agreed_model():
                seen.append(vector(model))
        same_bits(*seen)
    for one, other in zip(once.nets, again.nets, strict=True):
        same_bits(vector(other), vector(one))


def test_what_is_loaded_inside_stays() -> None:
    run = Run(2, H=4).steps(2)
    with run.shells[0].agreed_model():
        run.nets[0].load_state_dict(net(seed=5).state_dict())
    same_bits(vector(run.nets[0]), vector(net(seed=5)))


def test_training_inside_is_refused() -> None:
    model = net()
    optimizer = tw.LocalSGD(model, momentum(model.parameters()))
    with optimizer.agreed_model():
        for call in (optimizer.step, optimizer.sync, optimizer.finish):
            with pytest.raises(tw.ConfigError, match="leave the `with` block first"):
                call()
    optimizer.sync()


def test_an_optimizer_with_two_modes_goes_on_in_the_same_bits() -> None:
    class TwoModes(torch.optim.SGD):
        """Shows its weights times 1.1 in an evaluation."""

        def scale(self, factor: float) -> None:
            with torch.no_grad():
                for p in self.param_groups[0]["params"]:
                    p.mul_(factor)

        def eval(self) -> None:
            self.scale(1.1)

        def train(self) -> None:
            self.scale(1 / 1.1)

    method = {"H": 2, "inner": lambda params: TwoModes(params, lr=0.1)}
    once, again = Run(2, **method).steps(7), Run(2, **method)
    for _ in range(7):
        again.step()
        for model, optimizer in zip(again.nets, again.shells, strict=True):
            before = vector(model)
            optimizer.eval()
            assert not torch.equal(before, vector(model))
            with optimizer.agreed_model():
                pass
            optimizer.train()
            same_bits(vector(model), before)
    same_bits(vector(again.nets[1]), vector(once.nets[1]))
    run = Run(2, **method)
    run.shells[0].eval()
    run.nets[0].load_state_dict(net(seed=5).state_dict())
    run.shells[0].train()
    torch.testing.assert_close(vector(run.nets[0]), vector(net(seed=5)) / 1.1)
    assert not hasattr(Run(2).shells[0], "eval")


@pytest.mark.parametrize(
    ("wrote", "way"),
    [((0, 0), "round"), ((1, 1), "mean"), ((1, 0), "first"), ((0, 1), "differ")],
)
def test_all_ranks_end_training_in_one_way(wrote: tuple[int, int], way: str) -> None:
    heard = [{"written": bool(each), "sum": rank} for rank, each in enumerate(wrote)]
    assert judge(heard) == {"way": way}


def test_a_model_that_holds_no_values_yet_is_refused_with_the_way_out() -> None:
    with torch.device("meta"):
        model = torch.nn.Linear(4, 1)
    with pytest.raises(tw.ConfigError, match=r"call model.to_empty\(device="):
        tw.LocalSGD(model, torch.optim.SGD(model.parameters(), lr=0.1))


@pytest.mark.parametrize("model_first", [True, False])
@pytest.mark.parametrize("saves_agreed", [True, False])
@pytest.mark.parametrize("as_module", [True, False])
def test_a_single_worker_resumes_with_its_local_steps(as_module, saves_agreed, model_first) -> None:
    def single() -> tuple[nn.Module, tw.LocalSGD]:
        model = nn.Linear(3, 1, bias=False)
        nn.init.zeros_(model.weight)
        model.weight.grad = torch.ones(1, 3)
        given = model if as_module else model.parameters()
        return model, tw.LocalSGD(given, torch.optim.SGD(model.parameters(), lr=1), H=2)

    model, optimizer = single()
    for _ in range(3):
        optimizer.step()
    with optimizer.agreed_model() if saves_agreed else nullcontext():
        weights = copy.deepcopy(model.state_dict())
    state, (model, optimizer) = optimizer.state_dict(), single()
    loads = [lambda: model.load_state_dict(weights), lambda: optimizer.load_state_dict(state)]
    for load in loads if model_first else reversed(loads):
        load()
    optimizer.step()
    assert (optimizer.round, model.weight.tolist()) == (2, [[-4, -4, -4]])


def normed() -> nn.Module:
    return nn.Sequential(nn.BatchNorm1d(6), net())


@pytest.mark.in_ci("plain")
@pytest.mark.parametrize("name", [*SETTINGS, "statistics", "fully overlapped"])
def test_tensors_that_are_kept_from_a_state_follow_the_rounds(name: str) -> None:
    more = {"statistics": {"model": normed}, "fully overlapped": {"late": 4}}
    run = Run(2, H=4, **(SETTINGS | more)[name]).steps(1)
    with torch.inference_mode(name == "plain"):
        views = [t.detach().view(-1) for t in run.nets[0].state_dict().values()]
    seen = [torch.cat(views)]
    for _ in range(12):
        before, rounds = torch.cat(views), len(run.reports[0])
        agreed = torch.cat([t.flatten() for t in run.nets[0].state_dict().values()])
        run.step()
        if len(run.reports[0]) == rounds:
            assert name == "statistics" or torch.equal(torch.cat(views), before)
            continue
        if "late" not in (SETTINGS | more)[name]:  # Else a state has a round before it is applied.
            agreed = torch.cat([t.flatten() for t in run.nets[0].state_dict().values()])
        assert torch.equal(torch.cat(views), agreed)
        assert not torch.equal(agreed, seen[-1])
        seen.append(agreed)
    assert len(seen) > 2


def test_a_state_that_is_dropped_is_freed_at_once() -> None:
    run = Run(2, H=4).steps(1)
    state = run.nets[0].state_dict()
    memory = [weakref.ref(t.untyped_storage()) for t in state.values()]
    run.steps(4)
    assert all(each() is not None for each in memory)
    del state
    assert [each() for each in memory] == [None] * 4


def test_a_kept_state_has_the_weights_that_training_ends_with() -> None:
    model = net()
    optimizer = tw.LocalSGD(model, momentum(model.parameters()), H=4)
    # A single worker's state is the model itself, so these are the copies of an earlier run.
    kept = (run := Run(2, H=4, model=iter([model, net()]).__next__).steps(1)).nets[0].state_dict()
    del run
    model.load_state_dict(net(seed=5).state_dict())
    optimizer.finish(written=True)
    same_bits(torch.cat([t.flatten() for t in kept.values()]), vector(net(seed=5)))


def by_a_thread(save, state):
    (thread := threading.Thread(target=save, args=(state,))).start()
    return thread.join


def behind_another_job(save, state):
    pool = ThreadPoolExecutor(1)
    pool.submit(save, {})
    pool.submit(save, {"model": state})
    return pool.shutdown


@pytest.mark.parametrize("start", [by_a_thread, behind_another_job])
def test_a_state_stays_while_another_thread_saves_it(start, monkeypatch) -> None:
    run, go, files = Run(2, H=4).steps(1), threading.Event(), []
    state, beside = run.nets[0].state_dict(), run.nets[0].state_dict()
    before = copy.deepcopy(state)
    wait = start(lambda state: go.wait(60) and files.append(copy.deepcopy(state)), state)
    try:
        run.steps(4)
        monkeypatch.setattr(agreed_reads, "LONG_SAVE", 1)
        with pytest.warns(UserWarning, match="the thread 'Thread.*has held tensors"):
            run.steps(1)
    finally:
        go.set()
        wait()
    torch.testing.assert_close(files[-1].get("model", files[-1]), before, rtol=0, atol=0)
    assert not torch.equal(beside["0.weight"], before["0.weight"])
    run.steps(1)
    torch.testing.assert_close(state, beside, rtol=0, atol=0)


def test_a_thread_that_waits_for_work_holds_no_state() -> None:
    def saves() -> None:
        while (last := jobs.get()) is not None:
            saved.append(len(last))

    run, jobs, saved = Run(2, H=4).steps(1), queue.Queue(), []
    jobs.put(state := run.nets[0].state_dict())
    (thread := threading.Thread(target=saves)).start()
    try:
        until(lambda: saved and jobs.not_empty._waiters)
        run.steps(3)
    finally:
        jobs.put(None)
        thread.join()
    torch.testing.assert_close(state, run.nets[0].state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("shards", [1, 2])
def test_right_after_a_snapshot_is_resumed_the_state_is_the_agreed_model(tmp_path, shards) -> None:
    def saved_after(steps: int) -> list[dict[str, torch.Tensor]]:
        seats = [tw.Seat(rank, 2, shard, shards) for rank in range(2) for shard in range(shards)]
        models = [net() for _ in seats]
        workers = [
            tw.LocalSGD(model, momentum(model.parameters()), group=seat, **tw.isoloco(H=4))
            for model, seat in zip(models, seats, strict=True)
        ]
        every, keepers = tw.LockStep(workers), [tw.Snapshots(tmp_path, signals=()) for _ in seats]
        every.run(list(map(tw.Snapshots.resume_talk, keepers, models, workers)))
        for step in range(steps):
            for model, seat in zip(models, seats, strict=True):
                backward(model, seat.rank, step)
            every.step()
            every.run([keeper.after_step_talk() for keeper in keepers])
        states = [model.state_dict() for model in models]
        every.run([keeper.take_talk() for keeper in keepers])
        for keeper in keepers:
            keeper.close()
        return states

    first, *others = saved_after(6) + saved_after(0)
    torch.testing.assert_close(others, [first] * len(others), rtol=0, atol=0)
