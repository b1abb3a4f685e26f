"""The rules of split steps: who takes which samples, what is split, and what a whole step takes."""

from __future__ import annotations

import random
import re
from dataclasses import replace
from itertools import chain

import pytest

from thinwire.cli.join.options import JoinOptions, check, parse_join_options
from thinwire.cli.script_options import ScriptOptions
from thinwire.coordination.plans.cut import Cut, assigned_indices
from thinwire.coordination.plans.plan import Plan, Slot
from thinwire.coordination.plans.shares import shares_for
from thinwire.coordination.plans.step_sampler import StepSampler
from thinwire.coordination.plans.timer import StepTimes, TimedStep
from thinwire.errors import ConfigError
from thinwire.script.join_mode.split.cuts import Recipe, choose_cut
from thinwire.script.join_mode.split.policy import Loop
from thinwire.script.join_mode.watch import advice
from thinwire.script.libraries.windows.accelerate import COUNTS_MICRO_BATCHES, loop_in

COUNTS = Loop(why_no_window=COUNTS_MICRO_BATCHES)


def test_each_item_goes_to_one_machine_and_each_machine_gets_enough() -> None:
    draw = random.Random(0)
    for _ in range(2000):
        shares = [draw.randint(1, 20) for _ in range(draw.randint(1, 6))]
        multiple = draw.choice((1, 2))
        least = multiple * draw.randint(1, 4)
        items = least * len(shares) + draw.randrange(40)
        cut = Cut("sample", items, least, multiple)
        parts = [cut.taken(shares, machine, items) for machine in range(len(shares))]
        assert sorted(chain(*parts)) == list(range(items))
        assert min(map(len, parts)) >= least
        assert items % multiple or not any(len(part) % multiple for part in parts)


@pytest.mark.parametrize("shares", [(1, 1), (1, 1, 1), (5, 3), (7, 4, 2)])
def test_the_remainder_rotates_with_two_sizes_for_each_machine(shares) -> None:
    for machine, share in enumerate(shares):
        sizes = [
            len(assigned_indices(11, shares, machine, step)) for step in range(5, 5 + sum(shares))
        ]
        assert sum(sizes) == 11 * share
        assert max(sizes) - min(sizes) == 1


def test_no_machine_steps_on_nothing() -> None:
    assert [assigned_indices(2, (1, 1, 1), machine) for machine in range(3)] == [[0, 1]] * 3
    assert [assigned_indices(4, (1, 0, 1), machine) for machine in range(3)] == [
        [0, 1],
        [0],
        [2, 3],
    ]


@pytest.mark.parametrize("shares", [(1, 1), (1, 1, 1), (3, 1), (5, 0, 2, 1)])
def test_each_machine_gets_the_mean_length_of_a_sorted_batch(shares) -> None:
    for machine in (machine for machine, share in enumerate(shares) if share):
        rows = Cut("sample", 48).taken(shares, machine, 48)
        assert len(rows) == 48 * shares[machine] // sum(shares)
        assert sum(rows) / len(rows) == pytest.approx(23.5, abs=0.5)


def test_a_machine_keeps_its_rows_from_step_to_step() -> None:
    step_sampler = StepSampler(1)
    step_sampler.follow([Plan.of_all("sample", (1, 1, 1))])
    rows = {tuple(step_sampler.assign(Cut("sample", 8), Slot(0, at, 9))[0](8)) for at in range(9)}
    assert len(rows) == 1


@pytest.mark.parametrize(
    ("recipe", "unit"),
    [
        (Recipe(1, 8), "micro-batch"),
        (Recipe(4, 2, has_batch_norm=True), "micro-batch"),
        (Recipe(1, 4), "micro-batch"),
        (Recipe(16, has_batch_norm=True), "sample"),
        (Recipe(15, has_batch_norm=True), "batch"),
        (Recipe(16, 2, has_groups=True), "batch"),
        (Recipe(1), "batch"),
        (Recipe(0), "batch"),
    ],
)
def test_two_machines_split_only_what_keeps_the_loss(recipe, unit) -> None:
    cut = choose_cut(recipe, 2)
    assert (cut.unit, bool(cut.reason)) == (unit, unit == "batch")


def test_shares_come_to_whole_items_in_every_step() -> None:
    assert 64 % sum(shares_for([1, 0.43], Cut("sample", 64))) == 0
    assert shares_for([1, 0.6], Cut("micro-batch", 4)) == (3, 1)
    assert shares_for([1, 0.1, 1], Cut("sample", 32, least=8)) == (1, 0, 1)


@pytest.mark.parametrize(
    ("line", "loop"),
    [
        ("if n % 10 == 0: print(loss)", Loop(4)),
        ("if accelerator.sync_gradients: done += 1", Loop(4)),
        ("total += loss / args.gradient_accumulation_steps", Loop(4)),
        ("if n % args.gradient_accumulation_steps == 0: done += 1", COUNTS),
        ("if n % 100 == 0: evaluate()", COUNTS),
        ("latents = cache[n]", COUNTS),
        ("set_rate(optimizer, n)", COUNTS),
        ("bar.set_postfix(step=n)", Loop(4)),
        ("done += 1", COUNTS),
    ],
)
def test_a_loop_that_counts_micro_batches_keeps_them_all(tmp_path, line, loop) -> None:
    file = tmp_path / "train.py"
    file.write_text(
        "for n, batch in enumerate(loader):\n    with accelerator.accumulate(model): train()\n"
        f"    {line}\n    if done == 99: break\n"
    )
    assert loop_in(str(file), 4) == loop


def test_a_whole_window_has_more_micro_batches_and_the_same_rest() -> None:
    times = StepTimes()
    for seconds in (3.0, 3.0, 3.0, 20.0, 3.0):
        times.add(TimedStep(0.25, seconds=seconds, in_micro_batches=2.0))
    assert (times.whole(), times.paused) == ((9.0, True), 17.0)


def test_a_whole_batch_is_only_bounded_unless_the_machine_has_trained_alone() -> None:
    times = StepTimes()
    times.add(TimedStep(0.5, seconds=6.0))
    assert times.whole() == (12.0, False)
    times = StepTimes()
    for fraction, seconds in ((1.0, 11.0), (1.0, 11.0), (1.0, 11.0), (0.5, 7.0)):
        times.add(TimedStep(fraction, seconds=seconds, own=1.0))
    assert times.whole() == (10.0, True)
    assert times.quick() == (7.0, 0.5)


@pytest.mark.parametrize(
    ("batch", "own_data", "words"),
    [("32", False, "give --batch split"), ("split", True, "--own-data")],
)
def test_an_option_that_cannot_work_is_refused(batch, own_data, words) -> None:
    options = JoinOptions("run", None, 0, 2, own_data, batch=batch)
    with pytest.raises(ConfigError, match=words):
        check(options, ["python"], ScriptOptions())


@pytest.mark.parametrize("option", ["--batch keep", "--own-data"])
@pytest.mark.parametrize(
    ("join", "machine", "machines"),
    [({"elastic": True}, None, None), ({"awaits_all": True}, None, 2), ({}, "0/2", None)],
)
def test_the_first_machine_accepts_each_advice(
    monkeypatch, option, join, machine, machines
) -> None:
    monkeypatch.setattr(advice, "command_options", lambda: {"join": join})
    words = advice.as_option(option)
    if named := re.search(r"--machines (\S+)", words):
        machines = int(named[1])
    own_data = "--own-data" in words
    options = parse_join_options(None, "7077", machine, own_data, ["python"], machines=machines)
    options = replace(options, batch="keep")
    check(options, ["python"], ScriptOptions())
    assert option in words
    assert not options.is_elastic
