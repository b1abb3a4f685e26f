"""Synchronous steps: all members hold one model, with each sample once, whatever happens."""

from collections import Counter
from itertools import product
from statistics import mode

import pytest
import torch

from tests.integration.simulator.cluster import Cluster, play
from tests.integration.simulator.invariants import check
from tests.integration.simulator.machine import Machine
from tests.integration.simulator.scenario import (
    BadSpells,
    Fault,
    Hardware,
    Scenario,
    low_rank_from_seed,
    many_from_seed,
    synchronous_from_seed,
    unlike_from_seed,
)
from tests.integration.simulator.synchronous import SynchronousScript
from thinwire.sync.membership.review import Reviewer
from thinwire.sync.state import writer

QUICK_SEEDS = 24
SEEDS = 500
FOUND_A_FAULT = (33, 37, 43, 134, 147, 154, 244, 272, 531, 553, 1033, 1230, 1297)


def run_of(*machines: Hardware, steps: int = 100, sync: str = "auto", **more) -> Cluster:
    return play(Scenario(14e6, machines, steps, window=8, is_elastic=True, sync=sync, **more))


def seconds_of(cluster: Cluster) -> float:
    script = cluster.machines[0].scripts[-1]
    return script.exited_at - script.first_step_at


@pytest.mark.quick(*map(str, range(8)))
@pytest.mark.parametrize("seed", [*range(QUICK_SEEDS), *FOUND_A_FAULT])
def test_a_seed_keeps_all_invariants(seed: int) -> None:
    check(play(synchronous_from_seed(seed)))


@pytest.mark.exhaustive
@pytest.mark.parametrize("first", range(QUICK_SEEDS, SEEDS, 40))
def test_further_seeds_keep_all_invariants(first: int) -> None:
    for seed in range(first, first + 40):
        check(play(synchronous_from_seed(seed)))
        check(play(unlike_from_seed(seed)))


@pytest.mark.quick("0")
@pytest.mark.in_ci(*map(str, range(8)), "103", "111", "315")
@pytest.mark.parametrize("seed", [*range(100), 103, 111, 167, 315])
def test_a_seed_with_low_rank_gradients_keeps_all_invariants(seed: int) -> None:
    check(play(low_rank_from_seed(seed)))


@pytest.mark.quick("seconds0-1.85")
@pytest.mark.parametrize(("seconds", "least"), [((4, 4), 1.85), ((4, 12), 1.2), ((4, 4, 4), 2.4)])
def test_machines_take_each_sample_once_and_gain_by_their_speeds(seconds, least) -> None:
    cluster = run_of(*(Hardware(1000, each) for each in seconds))
    check(cluster)
    every = Counter(product(range(100), range(8)))
    assert all(machine.scripts[-1].windows.in_model == every for machine in cluster.machines)
    assert 100 * 4 / seconds_of(cluster) > least


@pytest.mark.parametrize(
    ("mbit", "tolerated", "bits"),
    [
        (20_000, 0.5, 16),
        (2000, 4, 8),
        (200, 0.5, 1),
        (45, 0.5, 0.5),
        (45, 1, 1),
        (110, 3, 3),
        (110, 4, 4),
        (500, 8, 8),
    ],
)
def test_the_link_chooses_among_the_bits_that_the_loss_allows(mbit, tolerated, bits) -> None:
    steps = 120 if bits < 4 else 60
    cluster = run_of(
        *[Hardware(mbit, 4)] * 2, steps=steps, sync="gradients", tolerated_bits=tolerated
    )
    first, second = scripts_of(cluster)
    assert first.bits == second.bits
    assert min(first.bits[:32]) >= 4
    assert mode(first.bits) == bits
    assert sum(each < tolerated for each in first.bits) <= 10


@pytest.mark.parametrize("min_bits", [0.25, 2, 8])
def test_the_users_minimum_replaces_the_guard(min_bits) -> None:
    machines = [Hardware(5, 4)] * 2
    cluster = run_of(*machines, steps=50, sync="gradients", min_bits=min_bits, tolerated_bits=16)
    check(cluster)
    first, _ = scripts_of(cluster)
    assert min(first.bits) == mode(first.bits) == min_bits


def test_a_link_that_is_too_slow_for_the_necessary_bits_leaves_one_machine() -> None:
    cluster = run_of(*[Hardware(20, 4)] * 2, steps=400, tolerated_bits=4)
    check(cluster)
    first, _ = scripts_of(cluster)
    assert sum(bits < 4 for bits in first.bits) <= 10
    assert "stands by" in str(cluster.timeline)
    assert seconds_of(cluster) < 1.06 * 400 * 4


def test_a_link_that_is_too_slow_for_any_width_leaves_one_machine_at_once() -> None:
    cluster = run_of(Hardware(1, 4), Hardware(1, 4))
    first, _ = scripts_of(cluster)
    assert (first.step, first.bits) == (100, [])


@pytest.mark.parametrize("host_seconds", [0.0, 2.0], ids=["no share", "no gain"])
def test_the_listener_takes_every_step_beside_a_faster_machine(host_seconds) -> None:
    cluster = run_of(Hardware(10_000, 3, host_seconds=host_seconds), Hardware(10_000, 0.1))
    check(cluster)
    assert [*scripts_of(cluster)[0].taken] == [*range(100)]


@pytest.mark.slow
@pytest.mark.parametrize("tolerated", [0.5, 4])
def test_one_machine_rehearses_the_bits_that_a_slow_link_needs(tolerated) -> None:
    machines = Hardware(12, 4), Hardware(12, 4, starts_at=20)
    cluster = run_of(*machines, steps=300, tolerated_bits=tolerated)
    first, _ = scripts_of(cluster)
    assert first.rehearsed >= 32
    if tolerated < 1:
        assert max(first.bits) <= 1
        assert seconds_of(cluster) < 300 * 4 / 1.1
    else:
        assert first.bits == []
        assert first.rehearsed < 130


def test_a_slow_link_gets_one_suggestion_of_local_steps_within_a_minute() -> None:
    for mbit, count in (3, 1), (20, 1), (2000, 0):
        cluster = run_of(
            Hardware(mbit, 4),
            Hardware(mbit, 4),
            steps=11,
            sync="gradients" if mbit == 20 else "auto",
        )
        assert str(cluster.timeline).count("start a new run with --sync updates") == count


def test_scripts_that_differ_in_their_notes_do_not_wait_for_each_other() -> None:
    cluster = run_of(*[Hardware(1000, 4)] * 3, steps=40, swaps_notes=True)
    check(cluster)
    assert all(machine.scripts[-1].notes >= 9 for machine in cluster.machines)
    assert 40 * 4 / seconds_of(cluster) > 2


def test_a_dead_machine_holds_up_the_others_for_seconds() -> None:
    machines = [Hardware(1000, 4)] * 3
    cluster = run_of(*machines, steps=40, faults=(Fault("departure", 2, step=20, counts="all"),))
    check(cluster)
    assert seconds_of(cluster) < seconds_of(run_of(*machines[:2], steps=40)) + 10


# Machines that are slower together than one.


def slowed_by_the_exchange(steps: int, sync: str = "auto") -> Cluster:
    """Each machine computes 0.5 s instead of 1 s, and spends 0.7 s on each exchange."""
    return run_of(*[Hardware(10_000, 1, host_seconds=0.7)] * 2, steps=steps, sync=sync)


def test_a_run_that_is_slower_than_one_machine_drops_to_one_and_tries_again() -> None:
    cluster = slowed_by_the_exchange(steps=700)
    check(cluster)
    first, _ = scripts_of(cluster)
    assert "2 machines are slower than one for this job (0.8" in str(cluster.timeline)
    # It has tried twice, each time for less than a minute.
    assert 50 < len(first.bits) < 100
    assert seconds_of(cluster) < 1.05 * 700


def test_a_run_with_sync_gradients_keeps_its_machines_and_warns() -> None:
    cluster = slowed_by_the_exchange(steps=60, sync="gradients")
    assert "All machines train on" in str(cluster.timeline)
    assert len(scripts_of(cluster)[0].bits) >= 59


def test_a_steady_group_reviews_its_plan_only_now_and_then(monkeypatch) -> None:
    reviews = []
    review = Reviewer.review
    monkeypatch.setattr(Reviewer, "review", lambda *given: reviews.append(1) or review(*given))
    cluster = run_of(Hardware(20_000, 0.2), Hardware(20_000, 0.2), steps=160)
    assert len(scripts_of(cluster)[0].bits) > 150
    assert len(reviews) / 2 < 30


# Three machines and more.


@pytest.mark.quick("1")
@pytest.mark.parametrize("seed", range(1, 200))
@pytest.mark.in_ci(*map(str, range(1, 9)))
def test_the_survivors_of_faults_amid_an_exchange_take_the_same_steps(seed: int) -> None:
    check(play(many_from_seed(seed)))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["departure", "failed call"])
@pytest.mark.parametrize("step", [6, 8], ids=["amid", "last"])
@pytest.mark.parametrize("mbit", [1000, 20], ids=["dense", "low rank"])
@pytest.mark.in_ci("dense-last-departure", "dense-amid-failed call", "low rank-amid-departure")
def test_a_fault_at_any_message_leaves_one_model_without_a_new_state(kind, step, mbit) -> None:
    # From its last low-rank step on, a machine sends only eight messages.
    for message in range(8 if (step, mbit) == (8, 20) else 10):
        fault = Fault(kind, 2, step, message, "writes")
        machines = [Hardware(mbit, 4, latency) for latency in (0.0, 0.02, 0.0)]
        cluster = run_of(
            *machines, steps=9, faults=(fault,), sync="gradients", min_bits=4 if mbit > 20 else 1
        )
        assert (scripts_of(cluster)[0].bits[-1] < 2) == (mbit == 20)
        check(cluster)
        first, *others = scripts_of(cluster)[: 2 if kind == "departure" else 3]
        assert cluster.struck
        assert all(each.saved["trained"].equal(first.saved["trained"]) for each in others)
        assert all(each.last_exchange == first.last_exchange for each in others)


@pytest.mark.quick("4-1.5")
@pytest.mark.parametrize(("reachable", "gradients"), [(4, 1.5), (3, 1.5), (2, 2.0), (1, 3.0)])
def test_machines_that_cannot_connect_own_no_shard(reachable, gradients) -> None:
    machines = (Hardware(1000, 8, is_reachable=number < reachable) for number in range(4))
    cluster = run_of(*machines, steps=12, min_bits=16)
    check(cluster)
    first = scripts_of(cluster)[0]
    sent = cluster.machines[0].link.sent - first.link_at_first_step.sent
    assert sent / 11 / (14e6 * 16.25 / 8) == pytest.approx(gradients * 1.07, rel=0.05)
    assert ("cannot all connect" in str(cluster.timeline)) == (reachable < 3)


# Machines that differ.


def scripts_of(cluster: Cluster) -> list[SynchronousScript]:
    return [machine.scripts[-1] for machine in cluster.machines]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(QUICK_SEEDS // 2), 84, 164, 409])
def test_a_seed_of_machines_that_differ_keeps_all_invariants(seed: int) -> None:
    check(play(unlike_from_seed(seed)))


@pytest.mark.slow
def test_bad_spells_cost_bits_only_while_they_last() -> None:
    spells = BadSpells(every=400, seconds=300, slowdown=500)
    cluster = run_of(Hardware(20_000, 4), Hardware(20_000, 4, bad_spells=spells), steps=340)
    check(cluster)
    first, _ = scripts_of(cluster)
    before, during, after = (mode(first.bits[at : at + 20]) for at in (150, 255, 320))
    assert (before, after) == (16, 16)
    assert during <= 1
    assert first.step == 340


def test_a_wait_for_a_busy_machine_changes_no_bits() -> None:
    stalls = tuple(Fault("hang", step % 2, step, seconds=12) for step in range(5, 45, 3))
    cluster = run_of(Hardware(20_000, 4), Hardware(20_000, 4), steps=50, faults=stalls)
    assert set(scripts_of(cluster)[0].bits) == {16}


@pytest.mark.slow
@pytest.mark.parametrize(("rounding", "least", "most"), [(2**-20, 1, 1), (2**-4, 3, 8)])
def test_repairs_are_rare_and_cheap_and_end_in_one_model(rounding, least, most) -> None:
    cluster = run_of(Hardware(500, 4), Hardware(500, 4, rounding=rounding), steps=150)
    check(cluster)
    assert least <= scripts_of(cluster)[1].repairs <= most
    alike = run_of(Hardware(500, 4), Hardware(500, 4), steps=150)
    assert seconds_of(cluster) < 1.025 * seconds_of(alike)


@pytest.mark.quick("0-2")
@pytest.mark.parametrize("machines", [2, 3])
@pytest.mark.parametrize("culprit", [0, 1])
def test_a_broken_member_gets_a_sound_state(monkeypatch, machines, culprit) -> None:
    equalize = SynchronousScript._equalize

    def with_damage(script, was_skipped):
        if (script.rank, script.step) == (culprit, 12):
            script._model.trained.data[3, 5] = torch.nan
        equalize(script, was_skipped)

    monkeypatch.setattr(SynchronousScript, "_equalize", with_damage)
    cluster = run_of(*[Hardware(1000, 4)] * machines, steps=40)
    assert f"machine {culprit} gets a new state" in str(cluster.timeline)
    first, *others = scripts_of(cluster)
    assert all(each.saved["trained"].equal(first.saved["trained"]) for each in others)
    assert all(each.last_exchange == first.last_exchange is not None for each in others)
    assert seconds_of(cluster) < 40 * 4 / 1.7


@pytest.mark.slow
def test_a_machine_that_was_slow_for_a_while_gets_a_share_again() -> None:
    slow = Fault("slow steps", 1, step=10, seconds=20)
    cluster = run_of(
        Hardware(1000, 0.5), Hardware(1000, 0.5), steps=1500, straggler=1, faults=(slow,)
    )
    check(cluster)
    assert "machine 1 is slow" in str(cluster.timeline)
    assert scripts_of(cluster)[0].sync.member.assignment.newest.shares[:2] == (1, 1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("epoch", [0, 11], ids=["trainer", "plain loop"])
def test_timing_a_machine_that_stays_slow_costs_the_other_little(epoch) -> None:
    cluster = run_of(Hardware(1000, 0.5), Hardware(1000, 6), steps=3000, epoch=epoch)
    first, second = scripts_of(cluster)
    assert second.sync._candidate.standby.tries > 1
    assert first.windows.in_model == Counter(product(range(3000), range(8)))
    assert seconds_of(cluster) < 1.07 * 3000 * 0.5


def test_a_newcomer_that_comes_in_a_bad_spell_takes_synchronous_steps() -> None:
    late = Hardware(500, 4, starts_at=200, bad_spells=BadSpells(200, 60, 100))
    cluster = run_of(Hardware(500, 4), late, steps=100)
    check(cluster)
    assert "machine 1 stands by" in str(cluster.timeline)
    assert scripts_of(cluster)[1].last_exchange is not None


@pytest.mark.parametrize("epoch", [0, 60], ids=["skips steps", "runs through them"])
def test_a_state_streams_to_a_newcomer_although_the_listeners_disk_is_full(epoch: int) -> None:
    machines = Hardware(1000, 4), Hardware(1000, 4, starts_at=40)
    cluster = run_of(*machines, steps=60, free_bytes=1e7, epoch=epoch)
    first, second = scripts_of(cluster)
    assert second.last_exchange == first.last_exchange is not None
    assert second.saved["trained"].equal(first.saved["trained"])
    assert not cluster.store.names("states")


@pytest.mark.parametrize("kind", ["departure", "failed call"])
@pytest.mark.parametrize("victim", [0, 1], ids=["sender", "newcomer"])
@pytest.mark.parametrize("number", range(3))
def test_a_fault_during_the_stream_of_a_state_leaves_no_torn_model(
    monkeypatch, kind, victim, number
) -> None:
    on_message = Machine.on_message
    struck = []

    def with_fault(machine, process, name, is_after):
        is_due = (
            name == f"STATE (0, 0, 0, {number})" and machine is machine._cluster.machines[victim]
        )
        if is_due and not struck:
            struck.append(name)
            machine._strike(Fault(kind, victim, 0))
            process.check_alive()
        on_message(machine, process, name, is_after)

    monkeypatch.setattr(Machine, "on_message", with_fault)
    cluster = run_of(Hardware(100, 4), Hardware(100, 4, starts_at=8), steps=30, sync="gradients")
    assert struck
    check(cluster)
    survivors = [s for m, s in enumerate(scripts_of(cluster)) if kind != "departure" or m != victim]
    assert all(each.step == 30 for each in survivors)
    assert all(each.saved["trained"].equal(survivors[0].saved["trained"]) for each in survivors)


def test_a_full_disk_refuses_a_newcomer_whose_stream_has_failed(monkeypatch) -> None:
    on_message = Machine.on_message

    def without_streams(machine, process, name, is_after):
        if name.startswith("STATE") and not machine.listens:
            raise ConnectionError
        on_message(machine, process, name, is_after)

    monkeypatch.setattr(Machine, "on_message", without_streams)
    cluster = run_of(Hardware(1000, 4), Hardware(1000, 4, starts_at=40), steps=30, free_bytes=1e7)
    assert "the listener's disk has no room" in str(cluster.machines[1].errors[0])
    assert not cluster.store.names("states")
    assert seconds_of(cluster) < 1.02 * 4 * 30


@pytest.mark.slow
def test_stored_states_write_at_most_50_gb_a_day(monkeypatch) -> None:
    stored = []
    store_state = writer.store_state
    monkeypatch.setattr(writer, "store_state", lambda *a: stored.append(1) or store_state(*a))
    machines = (Hardware(1000, 60),) * 2
    # The simulated state has 4 bytes a parameter, so this is Adam's of 53 M.
    cluster = play(Scenario(160e6, machines, 120, window=8, is_elastic=True, sync="auto"))
    periodic = len(stored) - 2  # Without the first and the last.
    assert 35e9 < periodic * 640e6 * 86_400 / seconds_of(cluster) <= 50e9
