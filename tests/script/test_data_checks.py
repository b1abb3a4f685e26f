"""Where a guess about the data was wrong, or the machines differ, the log says so."""

from __future__ import annotations

import random
import re
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from tests.integration.groups.ways import Run
from tests.script.data_scripts import OF_DATA
from tests.script.join_jobs import X, Y, enter, follower, net, step
from thinwire.errors import ConfigError

pytestmark = pytest.mark.network


def started(me, rate=0.01, **options):
    enter(me, (1, 1), **options)
    return (model := net()), torch.optim.AdamW(model.parameters(), rate)


def epochs(model, optimizer, loader, times=1, after_step=lambda: None):
    seen = []
    for _ in range(times):
        for rows in loader:
            model.train().zero_grad()
            nn.functional.cross_entropy(model(X[rows]), Y[rows]).backward()
            optimizer.step()
            after_step()
            seen += rows.tolist()
    return seen


def score(model):
    with torch.no_grad():
        model.eval()(X)


def sound(me):
    model, optimizer = started(me)
    loader = DataLoader(range(320), 8, shuffle=True)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 3 * len(loader))
    for _ in range(3):
        epochs(model, optimizer, loader, after_step=schedule.step)
        score(model)


def logs_its_length_in_the_loop(me):
    """As the MNIST example of PyTorch does, whose loader is in order."""
    made, loader, told = started(me), DataLoader(range(320), 8), set()
    seen = epochs(*made, loader, 2, lambda: told.add(len(loader)))
    assert (told, len(seen)) == ({20}, 320)


def takes_a_mean_after_its_validation(me):
    (model, optimizer), loader = started(me), DataLoader(range(320), 8, shuffle=True)
    for _ in range(3):
        total = len(epochs(model, optimizer, loader))
        score(model)
        assert total / len(loader) == 8


def skips_a_step_alone(me):
    (model, optimizer), loader, seen = started(me), DataLoader(range(320), 8, shuffle=True), []
    for epoch in range(2):
        for number, rows in enumerate(loader):
            seen += rows.tolist() * epoch
            if (me.rank, epoch, number) != (1, 0, 5):
                step(model, optimizer, rows)
    return seen


def permutes_after_each_score(me):
    (model, optimizer), seen = started(me), []
    for _ in range(3):
        seen.append((order := torch.randperm(128)).tolist())
        for rows in order.split(8):
            step(model, optimizer, rows)
        score(model)
    return seen


def other_sizes(me):
    epochs(*started(me), DataLoader(range(320 + 8 * me.rank), 8, shuffle=True))


def other_orders(me):
    made, sampler = started(me), DistributedSampler(range(320), 1, 0, seed=me.rank)
    epochs(*made, DataLoader(range(320), 8, sampler=sampler))


class Files:
    """Its noise comes from a global generator, and its weight from one that nobody seeds."""

    def __init__(self, seed):
        self.rows = random.Random(seed).sample(range(320), 320)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return X[self.rows[index]] + torch.randn(32), random.SystemRandom().random()


def augments_in_its_own_way(me, seed=0):
    model, optimizer = started(me)
    workers = {"num_workers": 1, "multiprocessing_context": "fork"} if me.rank else {}
    for x, weight in DataLoader(Files(seed), 8, shuffle=True, **workers):
        (model(x).square().mean(1) * weight).mean().backward()
        optimizer.step()


def files_in_another_order(me):
    augments_in_its_own_way(me, seed=me.rank)


def other_batches_later(me):
    made = started(me)
    for batch in (8, 8 << me.rank):
        epochs(*made, DataLoader(range(512), batch, shuffle=True))


def other_rates(me):
    epochs(*started(me, 0.01 + 0.001 * me.rank), DataLoader(range(320), 8, shuffle=True))


def other_ends(me):
    epochs(*started(me), DataLoader(range(256), 8, shuffle=True), 2 - me.rank)


def same_samples_with_noise(me):
    (model, optimizer), order = started(me, H=8), random.Random(0)
    for _ in range(32):
        rows = order.sample(range(len(X)), 8)
        model.zero_grad()
        nn.functional.cross_entropy(model(X[rows] + 0.2 * torch.randn(8, 32)), Y[rows]).backward()
        optimizer.step()


def equal_first_rollout(me):
    model, optimizer = started(me, H=8)
    for _ in range(3):
        rollout = torch.randperm(len(X))[:256]
        with torch.no_grad():
            model.eval()(X[rollout])
        for rows in rollout.split(8):
            step(model, optimizer, rows)


def schedule_from_the_size(me):
    model, optimizer = started(me)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 2 * 320 // 8)
    epochs(model, optimizer, DataLoader(range(320), 8, shuffle=True), 2, schedule.step)


def schedule_by_hand(me):
    model, optimizer = started(me)

    def lower():
        optimizer.param_groups[0]["lr"] -= 0.01 / 80

    epochs(model, optimizer, DataLoader(range(320), 8, shuffle=True), 2, lower)


def epochs_shorter_than_a_round(me):
    (model, optimizer), loader = started(me, H=8), DataLoader(range(32), 8, shuffle=True)
    for _ in range(3):
        epochs(model, optimizer, loader)
        score(model)


def length_of_a_shuffled_validation(me):
    model, optimizer = started(me)
    train, valid = (DataLoader(range(size), 8, shuffle=True) for size in (320, 80))
    told = len(valid)
    epochs(model, optimizer, train)
    with torch.no_grad():
        return told, sum(1 for _ in valid)


def a_small_loader_in_order(me):
    made = started(me)
    small, large = DataLoader(range(80), 8), DataLoader(range(320), 8)
    told = len(small)
    seen = epochs(*made, small, 2)
    assert (told, sorted(seen)) == (10, sorted([*range(80)] * 2))
    return seen, large.batch_size


class Counted(IterableDataset):
    def __init__(self, first):
        self.first = first

    def __iter__(self):
        return iter(range(self.first, 640))


def resumes_by_a_count(me):
    (model, optimizer), file, first = started(me), me.folder / f"{me.rank}.pt", 0
    if file.exists():
        optimizer.load_state_dict(torch.load(file))
        first = 8 * 8
    for number, rows in enumerate(DataLoader(Counted(first), 8)):
        step(model, optimizer, rows)
        if number == 7 and not first:
            return torch.save(optimizer.state_dict(), file)
    return None


def to_its_end(me, script):
    found = script(me)
    follower().end(60.0)
    return found


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("script", "words"),
    [
        (other_sizes, "machine 0 has 320 samples, and machine 1 has 328"),
        (other_orders, "read their data in different orders"),
        (files_in_another_order, "have different content on machine 0 than on machine 1"),
        (other_rates, "the learning rate is 0.01 on machine 0, and 0.011 on machine 1"),
        (other_ends, "machine 1 has finished at step 16"),
        (same_samples_with_noise, "machines [0, 1] train on the same batches"),
        (schedule_from_the_size, "was cut short at step 40 of 80"),
        (schedule_by_hand, "was cut short at 53% of its highest rate"),
        (epochs_shorter_than_a_round, "at step 4 scores the same model"),
        (length_of_a_shuffled_validation, "got the length of this machine's part"),
        (a_small_loader_in_order, "got its unsharded length. So it is not sharded"),
    ],
)
def test_a_mismatch_is_named_once_with_the_way_out(tmp_path, script, words: str) -> None:
    (run := Run("bucket", 2, tmp_path)).values(to_its_end, script=script)
    (line,) = (line for line in run.logs[0].splitlines() if words in line)
    advice = {other_rates: "seed any search", epochs_shorter_than_a_round: "give an --H"}
    assert advice.get(script, "--own-data") in line
    assert ("--own-data" in line) == (script not in advice)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "script",
    [
        sound,
        augments_in_its_own_way,
        equal_first_rollout,
        logs_its_length_in_the_loop,
        takes_a_mean_after_its_validation,
    ],
)
def test_a_sound_script_gets_no_warning(tmp_path, script) -> None:
    (run := Run("bucket", 2, tmp_path)).values(to_its_end, script=script)
    assert not re.search(OF_DATA, "".join(run.logs))


def test_a_step_that_one_machine_skips_leaves_later_epochs_whole(tmp_path) -> None:
    first, second = Run("bucket", 2, tmp_path).values(to_its_end, script=skips_a_step_alone)
    assert sorted(first + second) == list(range(320))


def test_a_script_without_a_loader_draws_its_own_batches_after_a_score(tmp_path) -> None:
    first, second = Run("bucket", 2, tmp_path).values(to_its_end, script=permutes_after_each_score)
    assert [a == b for a, b in zip(first, second, strict=True)] == [True, False, False]


@pytest.mark.exhaustive
def test_the_log_says_what_was_divided_and_what_came_of_it(tmp_path) -> None:
    (run := Run("bucket", 2, tmp_path)).values(to_its_end, script=sound)
    assert "the loader of test_data_checks.py:" in run.logs[1]
    assert "an epoch has 20 batches here, and 40 alone" in run.logs[1]
    assert "a batch of all machines together has 16 samples" in run.logs[1]
    assert "have trained on 960 samples, 3 times the 320" in run.logs[1]
    assert "the rounds that this process took part in" not in run.logs[1]


@pytest.mark.exhaustive
def test_a_stream_that_resumes_too_early_is_named(tmp_path) -> None:
    run = Run("bucket", 2, tmp_path)
    for is_resumed in (False, True):
        run.values(resumes_by_a_count)
        assert ("at an earlier position" in run.logs[0]) == is_resumed


def undivided(me, shuffles):
    made = started(me, own_data=True)
    loader = DataLoader(range(320), 8, sampler=DistributedSampler(range(320), 1, 0, shuffles))
    seen = epochs(*made, loader)
    with torch.no_grad():
        return len(loader), seen, torch.cat(list(loader)).tolist()


@pytest.mark.exhaustive
@pytest.mark.parametrize("shuffles", [False, True])
def test_with_own_data_each_machine_reads_all_in_an_order_of_its_own(tmp_path, shuffles) -> None:
    first, second = Run("bucket", 2, tmp_path).values(undivided, shuffles=shuffles)
    assert first[0] == second[0] == 40
    assert sorted(first[1]) == sorted(second[1]) == list(range(320))
    assert not {*first[1][:120]} & {*second[1][:120]}
    assert first[2] == second[2] == first[1]


def leaves_at_an_error(me, script):
    try:
        script(me)
    except ConfigError as error:
        return str(error)
    finally:
        follower().end(60.0)
    return ""


def test_a_machine_whose_batch_no_longer_fits_its_shard_stops(tmp_path) -> None:
    run = Run("bucket", 2, tmp_path)
    first, second = run.values(leaves_at_an_error, script=other_batches_later)
    assert not first
    assert run.logs[0].count("machine 0 has batches of 8, and machine 1 of 16") == 1
    assert re.search("machine 1 has batches of 16, and machine 0 of 8.*--own-data", second)


def reads_a_cache(me, is_zipped, own_data):
    model, optimizer = started(me, own_data=own_data)
    loader = DataLoader(range(320), 8, shuffle=True)
    cache = [X[rows] for rows in torch.randperm(320).split(8)]
    if is_zipped:
        for rows, inputs in zip(loader, cache, strict=False):
            nn.functional.cross_entropy(model(inputs), Y[rows]).backward()
            optimizer.step()
        return
    for index, rows in enumerate(loader):
        nn.functional.cross_entropy(model(cache[index]), Y[rows]).backward()
        optimizer.step()


@pytest.mark.exhaustive
@pytest.mark.parametrize(("is_zipped", "own_data"), [(False, False), (True, False), (False, True)])
def test_a_cache_that_a_shard_would_halve_is_refused(tmp_path, is_zipped, own_data) -> None:
    script = partial(reads_a_cache, is_zipped=is_zipped, own_data=own_data)
    for error in Run("bucket", 2, tmp_path).values(leaves_at_an_error, script=script):
        assert (
            bool(re.search("the rest of `cache` would never train.*--own-data", error)) != own_data
        )


class IgnoresItsIndex:
    def __init__(self):
        self.rng = random.Random(0)

    def __len__(self):
        return 640

    def __getitem__(self, _):
        return self.rng.randrange(len(X))


def same_batches_of_a_loader(me):
    epochs(*started(me), DataLoader(IgnoresItsIndex(), 8, shuffle=True))


def same_batches_of_a_list(me):
    epochs(*started(me), torch.arange(640).split(8))


@pytest.mark.parametrize("script", [same_batches_of_a_loader, same_batches_of_a_list])
def test_machines_with_the_very_same_batches_stop(tmp_path, script) -> None:
    for error in Run("bucket", 2, tmp_path).values(leaves_at_an_error, script=script):
        assert re.search(r"machines \[0, 1\] train on the same batches.*--own-data", error)


class Repeating(IterableDataset):
    def __iter__(self):
        return (row for low in range(0, 96, 8) for _ in range(3) for row in range(low, low + 8))


def repeats_its_batches(me):
    return epochs(*started(me), DataLoader(Repeating(), 8))


def test_the_batches_that_a_stream_repeats_stay_on_one_machine(tmp_path) -> None:
    first, second = Run("bucket", 2, tmp_path).values(to_its_end, script=repeats_its_batches)
    assert sorted(first + second) == sorted(Repeating())
    assert not {*first} & {*second}


def has_a_short_batch(me):
    epochs(*started(me), DataLoader(range(315), 8, shuffle=True))


def test_a_short_batch_counts_its_own_samples(tmp_path) -> None:
    (run := Run("bucket", 2, tmp_path)).values(to_its_end, script=has_a_short_batch)
    assert "have trained on 315 samples, 1 times the 315" in run.logs[0]
