"""Alone, a loop with `connect` is the plain loop, and its mistakes are named."""

import multiprocessing
import random
import re
import socket
import time
from concurrent.futures import ProcessPoolExecutor
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.base.warning import warn_once
from thinwire.sync.common.objects import Objects
from thinwire.sync.common.options import check_command
from thinwire.sync.connect.rng import own_rng
from thinwire.sync.connect.variables import VariableWatch


def training(seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))
    return model, torch.optim.Adam(model.parameters())


def test_it_computes_the_plain_bits_with_shuffling_and_dropout() -> None:
    def trained(is_plain):
        model, optimizer = training()
        loader = torch.utils.data.DataLoader(torch.randn(22, 4), 4, shuffle=True)
        run = None if is_plain else tw.connect(model, optimizer)
        epochs = range(2) if is_plain else run.epochs(2)
        for x in (x for _ in epochs for x in (loader if is_plain else run.batches(loader))):
            model(x).square().mean().backward()
            is_plain or run.all_reduce()
            optimizer.step()
            optimizer.zero_grad()
        return nn.utils.parameters_to_vector(model.parameters())

    assert trained(True).equal(trained(False))


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("passes(); optimizer.step()", "would see only this machine's gradients"),
        ("passes()", "step 0 has ended without run.all_reduce"),
        ("run.all_reduce()", "must follow a complete loop"),
        ("[run.all_reduce() for _ in run.split(range(2))]", "must follow a complete loop"),
        ("passes(); run.all_reduce()", "at step 1, .* has reduced before"),
        ("passes(); run.all_reduce(); run.all_reduce()", "at step 0, .* has reduced before"),
        ("passes(); passes()", "split already"),
        ("list(run.split([]))", "no micro-batch"),
        ("passes(); run.all_reduce(weight=-1)", "the weight -1"),
        ("passes(); run.all_reduce(0.5)", "metrics by name"),
        ("passes(); run.all_reduce({'a': [1, 2]})", "'a' as a single number"),
        ("passes(); run.map(abs, [1])", "before run.split"),
        ("run.map(lambda _: run, [1])", "cannot send this Run"),
        ("list(run.steps(0))", "cannot be nested"),
    ],
)
def test_a_call_in_the_wrong_order_is_named(body, message) -> None:
    model, optimizer = training()

    def passes():
        for x in run.split(torch.randn(2, 3, 4)):
            model(x).sum().backward()

    def loop():
        for _ in run.steps(2):
            exec(body, {"run": run, "passes": passes, "optimizer": optimizer})

    with pytest.raises(tw.ConfigError, match=message), tw.connect(model, optimizer) as run:
        loop()
    optimizer.step()  # No hook is left.


def test_a_break_ends_its_step_and_a_second_call_closes_the_first_run() -> None:
    model, optimizer = training()
    for breaks_early in (False, True):
        run = tw.connect(model, optimizer)
        for x in run.batches(torch.randn(5, 3, 4)):
            if breaks_early and run.step == 2:
                break
            model(x).mean().backward()
            run.all_reduce()
            optimizer.step()
            if run.step == 1 and not breaks_early:
                break
        assert (run.step, run.map(abs, [-1]), run.step) == (2, [1], 2)


def test_wrong_arguments_are_named() -> None:
    model, optimizer = training()
    for objects, options, message in [
        ((optimizer,), {}, "needs a model, with a tensor that trains"),
        ((model[0], optimizer), {}, "every module that trains"),
        ((model, optimizer, 7077), {}, "argument 3 .* options by name"),
        ((model, optimizer), {"machines": 2}, "needs listen"),
        ((model, optimizer), {"listen": 1, "invitation": "x"}, "on one machine"),
        ((model, optimizer), {"invitation": "x"}, "invitation is damaged"),
    ]:
        with pytest.raises(tw.ConfigError, match=message):
            tw.connect(*objects, **options)
    with pytest.raises(tw.ConfigError, match="with --listen"):
        check_command({"join": {"where": "/a/folder"}})


def test_a_state_has_all_that_changes_and_no_frozen_tensor() -> None:
    def objects(seed):
        model, optimizer = training(seed)
        model[0].requires_grad_(False)
        ema = torch.optim.swa_utils.AveragedModel(model).requires_grad_(False)
        return model, optimizer, ema, torch.Generator().manual_seed(seed)

    sender, receiver = objects(0), objects(1)
    sender[0](torch.randn(5, 4)).sum().backward()
    sender[1].step()
    Objects(receiver).load(Objects(sender).entries())
    torch.testing.assert_close(sender[0][1:].state_dict(), receiver[0][1:].state_dict())
    torch.testing.assert_close(sender[1].state_dict()["state"], receiver[1].state_dict()["state"])
    torch.testing.assert_close(sender[2].state_dict(), receiver[2].state_dict())
    assert receiver[3].get_state().equal(sender[3].get_state())
    why = Objects(sender).mismatch(Objects(receiver).signature(), "here", "there")
    assert why.startswith("the frozen parameter '0.weight' of argument 1 has other values there")


@pytest.mark.filterwarnings("ignore:Optimizer.load_state_dict currently casts")
@pytest.mark.parametrize(
    ("sender_dtype", "state_dtype"),
    [(torch.bfloat16, torch.float32), (torch.float32, torch.bfloat16)],
)
def test_wide_optimizer_state_is_cast_only_with_its_weights(sender_dtype, state_dtype) -> None:
    def objects(dtype):
        model = nn.Linear(4, 1, bias=False, dtype=dtype)
        return torch.optim.SGD(model.parameters(), momentum=0.9), model

    sender = objects(sender_dtype)
    optimizer, model = objects(torch.bfloat16)
    momentum = torch.randn(1, 4)
    sender[0].state[sender[1].weight]["momentum_buffer"] = momentum
    Objects((optimizer, model)).load(Objects(sender).entries())
    loaded = optimizer.state[model.weight]["momentum_buffer"]
    torch.testing.assert_close(loaded, momentum.to(state_dtype), rtol=0, atol=0)


@pytest.mark.parametrize("with_frozen", [False, True])
def test_a_tied_weight_is_stored_once_and_a_frozen_one_only_for_an_export(with_frozen) -> None:
    model = nn.Sequential(*(nn.Linear(4, 4, bias=False) for _ in range(3)))
    model[1].weight = model[0].weight
    model[2].requires_grad_(False)
    entries = Objects((model, torch.optim.SGD(model.parameters()))).entries(with_frozen)
    assert "model/0/0.weight" in entries
    assert "model/0/1.weight" not in entries
    assert ("model/0/2.weight" in entries) == with_frozen
    assert entries["export/0"] == [{}, {"1.weight": "0.weight"}, with_frozen]


def test_a_loop_without_an_optimizer_updates_by_hand_but_may_not_hide_one() -> None:
    model, optimizer = training()
    with tw.connect(model) as run:
        for x in run.batches(torch.randn(2, 3, 4)):
            model(x).mean().backward()
            run.all_reduce()
        assert run.step == 2
        with pytest.raises(tw.ConfigError, match="was not given this Adam"):
            [optimizer.step() for _ in run.steps(3)]


def test_loops_have_a_length_and_epochs_a_start() -> None:
    with tw.connect(*training()) as run:
        assert list(run.epochs(1, 4)) == [1, 2, 3]
        loops = run.epochs(3), run.steps(2, 7), run.batches(torch.ones(4, 2, 4))
        assert [len(each) for each in loops] == [3, 5, 4]
        with pytest.raises(TypeError):
            len(run.batches(iter([])))
        assert run.share(20) == 20


def test_the_rest_of_an_accumulation_can_follow_its_loop() -> None:
    model, optimizer = training()
    with tw.connect(model, optimizer) as run:
        for index, x in enumerate(run.batches(torch.randn(5, 3, 4))):
            model(x).mean().backward()
            if index % 2:
                run.all_reduce()
                optimizer.step()
        run.all_reduce()
        optimizer.step()
        assert run.step == 3


def test_an_evaluation_over_the_batches_is_refused() -> None:
    for context in (torch.no_grad(), torch.enable_grad()):
        refusal = pytest.raises(tw.ConfigError, match=r"Evaluate with run\.map")
        with tw.connect(*training()) as run, context, refusal:
            list(run.batches(torch.randn(5, 3, 4)))


def test_a_loop_can_be_taken_in_chunks_with_evaluations_between_them() -> None:
    model, optimizer = training()
    indices = []
    with tw.connect(model, optimizer) as run:
        batches = run.batches(torch.randn(6, 3, 4))
        for _ in range(3):
            for x in islice(batches, 2):
                indices.append(run.index)
                model(x).mean().backward()
                run.all_reduce()
                optimizer.step()
            run.map(abs, [-1])
    assert (indices, run.step) == ([*range(6)], 6)


@pytest.mark.parametrize(
    ("metric", "is_count"),
    [
        (lambda step: torch.tensor([True, False]).sum(), True),
        (lambda step: 7, True),
        (float, True),
        (lambda step: 20.0, False),
        (lambda step: step % 2 * 1.0, False),
        (lambda step: step / 3, False),
    ],
)
def test_a_count_is_not_averaged_in_silence(metric, is_count, caplog) -> None:
    warn_once.cache_clear()
    with tw.connect(*training()) as run:
        for _ in run.batches(torch.randn(8, 3, 4)):
            assert run.all_reduce({"hits": metric(run.step)}, sums={"rows": 3})["rows"] == 3
    assert ("sums={'hits': ...} [averaged-count]" in caplog.text) == is_count


def test_map_returns_a_model_output_without_its_cache() -> None:
    outputs = pytest.importorskip("transformers.modeling_outputs")
    given = outputs.CausalLMOutputWithPast(torch.ones(()), torch.zeros(2), past_key_values=object())
    with tw.connect(*training()) as run:
        ((output, number),) = run.map(lambda n: (given, n), [3])
    assert (type(output), [*output], number) == (type(given), ["loss", "logits"], 3)
    assert output.loss == 1


@pytest.mark.parametrize("library", ["accelerate", "lightning.fabric"])
def test_the_optimizer_inside_a_wrapper_is_watched_and_sent(library) -> None:
    module = pytest.importorskip(library)
    model, inner = training()
    if library == "accelerate":
        model, optimizer = module.Accelerator(cpu=True).prepare(model, inner)
    else:
        model, optimizer = module.Fabric(accelerator="cpu").setup(model, inner)
    with tw.connect(model, optimizer) as run:
        for x in run.batches(torch.randn(1, 3, 4)):
            sum(p.sum() for p in model.parameters()).mul(x.sum()).backward()
            with pytest.raises(tw.ConfigError, match="only this machine's gradients"):
                optimizer.step()
            run.all_reduce(optimizer=optimizer)
            optimizer.step()
    entries = Objects([model, optimizer]).entries()
    assert entries["object/1/0"]["step"] == 1
    assert "model/0/0.weight" in entries
    Objects([model, optimizer]).load(entries)


def test_variables_and_generators_are_part_of_the_state() -> None:
    def objects(seed):
        progress = SimpleNamespace(best=seed, other=seed)
        generators = np.random.default_rng(seed), random.Random(seed)
        return progress, [*training(), tw.Variables(progress, "best"), *generators]

    (_, sender), (progress, receiver) = objects(1), objects(2)
    Objects(receiver).load(Objects(sender).entries())
    assert (progress.best, progress.other) == (1, 2)
    assert [each.random() for each in receiver[3:]] == [each.random() for each in sender[3:]]
    with pytest.raises(tw.ConfigError, match="finds no 'worst'"):
        tw.Variables(progress, "worst")
    with pytest.raises(tw.ConfigError, match="local variables of a function"):
        tw.Variables(locals(), "progress")


def test_the_variables_that_a_newcomer_lacks_are_named(caplog) -> None:
    def variables(steps):
        watch = VariableWatch()
        counter, device, began = 0, steps, time.time() - steps
        watch.loop_begins()
        for index in range(steps):
            counter, began = index + 1, time.time() - 5
        if steps:
            return watch.changed()
        return watch.compare(of_run, 25), counter, device, began

    of_run = variables(25)
    variables(0)
    assert "earlier steps: counter is 0 instead of 25. If they matter" in caplog.text


def test_a_share_draws_its_own_numbers_and_leaves_the_shared_ones() -> None:
    before = torch.get_rng_state()
    draws = set()
    for machine in range(2):
        with own_rng(torch.device("cpu"), machine):
            draws.add(torch.rand(1 + machine)[0].item())
    assert len(draws) == 2
    assert torch.get_rng_state().equal(before)


@pytest.mark.slow
def test_the_compiler_does_not_trace_an_exchange(monkeypatch) -> None:
    model, optimizer = training()
    run = tw.connect(model, optimizer)
    is_traced = []
    check_open = run._check_open
    monkeypatch.setattr(
        run, "_check_open", lambda: is_traced.append(torch.compiler.is_compiling()) or check_open()
    )

    @torch.compile(backend="eager")
    def step(x):
        model(x).sum().backward()
        run.all_reduce()

    for x in run.batches(torch.randn(3, 4, 4)):
        step(x)
        optimizer.step()
        optimizer.zero_grad()
    assert run.step == 3
    assert not any(is_traced)


@pytest.mark.slow
def test_the_compiler_traces_none_of_a_runs_loops(tmp_path) -> None:
    # The compiler's stance and caches belong to the process, and other tests change them.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        files = process.submit(files_traced_in_loops, tmp_path / "run").result()
    assert files
    assert [file for file in files if Path(tw.__file__).parent in Path(file).parents] == []


def files_traced_in_loops(folder):
    model, optimizer = training()
    traced_files = set()

    @torch.compiler.disable
    def update() -> None:
        run.all_reduce()
        optimizer.step()
        optimizer.zero_grad()

    def loss_of(x):
        return model(x).sum()

    def backend(graph, inputs):
        for node in graph.graph.nodes:
            traced_files.update(re.findall(r'File "(.*?)"', node.stack_trace or ""))
        return graph

    @torch.compile(backend=backend)
    def train(batches):
        for _ in run.steps(2):
            for x in run.split(batches):
                loss_of(x).backward()
            update()
        for _ in run.epochs(1):
            for x in run.batches(batches):
                loss_of(x).backward()
                update()

    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    with tw.connect(model, optimizer, listen=address, folder=folder) as run:
        train(torch.randn(3, 4, 4))
    assert run.step == 5
    return traced_files
