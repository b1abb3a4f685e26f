"""Reports show a group that is slower than one machine, and a busy host is no slow link."""

from types import SimpleNamespace

import pytest
from thinwire.sync.costs.slowdown import fastest_subset, slowdown_after

from thinwire.algorithm.routes import MeasuredLink
from thinwire.algorithm.step_report import StepReport
from thinwire.algorithm.waits import Wait
from thinwire.coordination.plans.slowdown import MIN_SECONDS, Slowdown
from thinwire.sync.costs.estimates import MIN_STEPS, Choice, StepCosts
from thinwire.sync.costs.link import BURST_SECONDS, KEPT_TIMES, LinkTimer
from thinwire.sync.reducer.frames import Report
from thinwire.transport.peers.messages import Kind, Message, Tag


def reports_of(period, *wholes, **more):
    """Returns the reports of machines that have equal shares, and these times for a whole step."""
    fraction = 1 / len(wholes)
    steps = (StepReport(0, whole * fraction, fraction, whole, True) for whole in wholes)
    return {m: Report(step, period=period, **more) for m, step in enumerate(steps)}


def after(*reviews):
    slowdown = Slowdown()
    for reports in reviews:
        slowdown = slowdown_after(slowdown, reports, steps=MIN_SECONDS / 4)
    return slowdown


def test_only_a_lasting_slowdown_is_proven() -> None:
    slow, fast = reports_of(1.2, 1, 1), reports_of(0.9, 1, 1)
    assert after(*[slow] * 4).is_proven
    assert not after(*[slow] * 3).is_proven
    assert not after(*[slow] * 3, fast, *[slow] * 3).is_proven


def test_machines_on_one_computer_are_compared_with_one_that_has_it_alone() -> None:
    assert after(*[reports_of(1.1, 2, 2, host=7, contention=0.5, solo_steps=3)] * 4).is_proven
    assert not after(*[reports_of(1.1, 2, 2, host=7, contention=0.5, solo_steps=1)] * 4).is_proven
    assert not after(*[reports_of(1.1, 2, 2)] * 4).is_proven


def test_shared_work_in_every_step_counts_for_one_machine_too() -> None:
    assert not after(*[reports_of(5.5, 1, 1, shared_work=10.0)] * 4).is_proven
    assert after(*[reports_of(5.5, 1, 1, shared_work=2.0)] * 4).is_proven


def test_the_fastest_machine_stays() -> None:
    reports = reports_of(1.5, 2, 1)
    assert fastest_subset(reports, after(reports), bits=4) == [1]
    equal = reports_of(1.5, 1.01, 1)
    assert fastest_subset(equal, after(equal), bits=4) == [0]


@pytest.mark.parametrize(("host_delay", "bits"), [(0.0001, 1), (0.03, 4)])
def test_a_transfer_that_a_busy_host_explains_costs_no_bits(host_delay, bits) -> None:
    link = LinkTimer(False, bytes, int)
    link.probed = MeasuredLink(0.0, 1e-9, 1e-9)
    connections = {1: SimpleNamespace(trip=0.0, host_delay=host_delay, leads_to_listener=False)}
    for began in range(0, 20 * KEPT_TIMES, 10):
        kinds = Kind.SHARD, Kind.FRAME
        received = [Message(Tag(kind, 0), 1, b"body", began, began + 0.08) for kind in kinds]
        link.exchange_ends(received, connections, began, entries=2_000_000, bits=4)
    report = link.report(connections, trips=1)
    costs = StepCosts(0.1, Wait(0.0, report.per_byte), entries=2_000_000)
    choice = Choice(4)
    for _ in range(MIN_STEPS):
        choice = choice.after_step(costs, True, 1.0, report.is_host_busy)
    assert (choice.bits, choice.slow_steps) == (bits, 0)


@pytest.mark.parametrize("has_bursts", [False, True])
def test_small_gradients_that_fit_a_burst_do_not_show_a_faster_link(has_bursts) -> None:
    link = LinkTimer(False, bytes, int)
    connections = {1: SimpleNamespace(trip=0.0, host_delay=0.0, leads_to_listener=False)}

    def per_byte_after(times, bits, seconds):
        for began in times:
            kinds = Kind.SHARD, Kind.FRAME
            received = [Message(Tag(kind, 0), 1, b"body", began, began + seconds) for kind in kinds]
            link.exchange_ends(received, connections, began, entries=8_000_000, bits=bits)
        return link.report(connections, trips=1).per_byte

    slow = per_byte_after(range(10), 4, 0.85)
    assert per_byte_after(range(10, 20), 0.5, 0.001 if has_bursts else 0.1) == pytest.approx(slow)
    # Only a link without bursts shows at once that it has become faster.
    assert (per_byte_after(range(20, 30), 0.5, 0.001) == slow) == has_bursts
    assert per_byte_after([20 + BURST_SECONDS], 0.5, 0.001) < slow / 10
