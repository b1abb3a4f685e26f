"""Machines take equally many steps, and between them every sample, whatever their sizes."""

from __future__ import annotations

import math
from collections import Counter, deque
from itertools import count, islice

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from thinwire.coordination.plans.shards import Shard, groups_fit
from thinwire.script.join_mode.data.sampler import ShardingSampler
from thinwire.script.join_mode.watch.source import rotated

MACHINES = st.lists(st.tuples(st.integers(1, 6), st.integers(1, 2)), min_size=2, max_size=4)
"""For each, the size of its batches and how many it reads for a step."""


def splits(machines):
    samples = [size * batches for size, batches in machines]
    assume(groups_fit(samples))
    return [Shard(m, samples, batches) for m, (_, batches) in enumerate(machines)]


@given(MACHINES, st.integers(1, 400), st.booleans())
def test_machines_take_equal_steps_and_leave_out_only_what_drop_last_does(machines, size, drop):
    counts, steps = Counter(), set()
    for split, (batch, each) in zip(splits(machines), machines, strict=True):
        batches = size // batch if drop else math.ceil(size / batch)
        assume(not drop or batches >= split.batches_per_group)
        numbers = split.batch_indices(batches, drop)
        assert len(numbers) == split.length(batches, drop)
        steps.add(len(numbers) / each)
        counts.update(s for n in numbers for s in range(n * batch, min(size, (n + 1) * batch)))
    assert len(steps) == 1
    step = sum(samples := [batch * each for batch, each in machines])
    # At the end, machines know the size of the data only in whole blocks of all their batches.
    slack = math.lcm(*samples) + 2 * step
    assert size - len(counts) <= (slack if drop else 0)
    assert sum(counts.values()) - len(counts) <= slack


@given(st.integers(2, 5), st.integers(1, 60))
def test_equal_machines_are_padded_as_by_a_distributed_sampler(N, batches):
    numbers = [Shard(m, [3] * N).batch_indices(batches) for m in range(N)]
    assert {len(own) for own in numbers} == {math.ceil(batches / N)}
    assert sorted({n for own in numbers for n in own}) == list(range(batches))


def read(split, source, expected, ahead, trains_after):
    """Returns what a script gets from a loader whose workers are so many batches ahead."""
    sharding_sampler = ShardingSampler(
        lambda n: list(islice(source, n)), lambda _: split, False, expected
    )
    loading, found = deque(), []
    while len(found) < 1000:
        if len(found) == trains_after and not sharding_sampler.trains:
            sharding_sampler.confirm()
        loading += islice(sharding_sampler, 1 + ahead - len(loading))
        if not loading:
            break
        batch = loading.popleft()
        found += [batch] * sharding_sampler.delivers_next()
    return found


@given(MACHINES, st.integers(0, 80), st.booleans(), st.integers(0, 8))
def test_a_sweep_that_does_not_train_gets_each_batch_once(machines, batches, expected, ahead):
    for split in splits(machines):
        found = read(split, iter(range(batches)), expected, ahead, None)
        assert (sorted(found) if expected else found) == list(range(batches))


@given(st.integers(2, 4), st.integers(8, 80), st.booleans(), st.integers(0, 12))
def test_a_sweep_that_trains_has_its_length_however_far_workers_are_ahead(
    N, batches, expected, ahead
):
    for split in (Shard(m, [1] * N) for m in range(N)):
        found, own = (
            read(split, iter(range(batches)), expected, ahead, 1),
            split.batch_indices(batches),
        )
        assert found == (own if expected else [0, *own[1:]])


@pytest.mark.parametrize("expected", [False, True])
def test_a_source_without_an_end_is_divided_without_a_hang(expected) -> None:
    assert read(Shard(1, (1, 1)), count(), expected, 2, 1)[1:4] == [3, 5, 7]
    assert list(islice(rotated(count(), 1 << 60, 0.5), 2)) == [32767, 32768]


@pytest.mark.parametrize(("samples", "reads"), [((1, 1), 1), ((1, 1, 1), 2), ((1, 2, 4), 1)])
def test_in_turn_each_machine_gets_all_batches_and_all_still_cover_each_once(samples, reads):
    """A batch of a machine has as many samples as its number in `samples`."""

    def rows(machine: int, turn: int) -> list[int]:
        split, size = Shard(machine, samples, reads, turn), samples[machine]
        return [size * n + i for n in split.batch_indices(total // size) for i in range(size)]

    total, machines, turns = 12 * reads * sum(samples), range(len(samples)), range(sum(samples))
    for turn in turns:
        assert sorted(row for machine in machines for row in rows(machine, turn)) == [*range(total)]
    for machine in machines:
        assert {row for turn in turns for row in rows(machine, turn)} == {*range(total)}
