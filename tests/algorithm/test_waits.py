"""A round's wait is told apart into latency and bandwidth."""

import pytest

from thinwire.algorithm.waits import (
    Timing,
    Wait,
    WaitEstimate,
    probe_is_done,
    probe_sizes,
    probed_per_byte,
)

SHRINKING = (2_000_000, 2_100_000, 1_800_000, 1_400_000, 1_000_000, 700_000)


def after(sizes, wait: Wait, estimate: WaitEstimate | None = None) -> WaitEstimate:
    estimate = estimate or WaitEstimate()
    for size in sizes:
        estimate = estimate.after(Timing(size, wait.of(size)))
    return estimate


@pytest.mark.parametrize("wait", [Wait(2.0, 0.0), Wait(0.0, 1e-6), Wait(0.5, 2e-6)])
def test_updates_of_different_sizes_show_both_parts(wait: Wait) -> None:
    assert after(SHRINKING, wait).waits(1)[0] == pytest.approx(wait)


def test_the_latency_is_kept_when_sizes_no_longer_differ() -> None:
    slower = after([700_000] * 40, Wait(0.5, 4e-6), after(SHRINKING, Wait(0.5, 4e-6)))
    assert slower.waits(1)[0] == pytest.approx((0.5, 4e-6))


def test_equal_sizes_show_no_latency() -> None:
    assert after([1_000_000] * 9, Wait(2.0)).latency is None


def test_an_update_of_a_few_packets_waits_only_for_latency() -> None:
    assert after([60, 50, 40], Wait(0.0, 0.01)).waits(1) == [Wait(0.4, 0.0)]


def test_one_slow_round_does_not_overrule_the_probe() -> None:
    estimate = after([1_000_000] * 2, Wait(0.0, 1e-5), WaitEstimate(probed=Wait(0.0, 1e-5)))
    estimate = estimate.after(Timing(400_000, 11.0)).after(Timing(400_000, 4.0))
    assert estimate.waits(1)[0] == pytest.approx((0.0, 1e-5))


def test_the_first_round_counts_only_beside_a_probe() -> None:
    assert after([10_000], Wait(1.0)).waits(3) == []
    assert len(after([10_000], Wait(1.0), WaitEstimate(probed=Wait(1.0))).waits(3)) == 2


@pytest.mark.parametrize("parameters", [10**6, 2 * 10**6, 135 * 10**6, 7 * 10**9])
def test_a_probe_moves_under_one_percent_of_the_model(parameters: int) -> None:
    assert 2 * sum(probe_sizes(parameters)) <= min(0.01 * 4 * parameters, 45e6)


def test_a_probe_sees_neither_a_burst_nor_noise() -> None:
    shaped = [Timing(size, 0.1 + (size - 16_000) / 1e5) for size in (30_000, 120_000)]
    assert probed_per_byte(shaped) == pytest.approx(1e-5)
    assert probed_per_byte([Timing(30_000, 0.01), Timing(120_000, 0.04)]) == 0


def test_a_probe_goes_on_after_a_small_transfer_that_was_delayed() -> None:
    timings = [Timing(9_000, 0.45), Timing(36_000, 0.6), Timing(144_000, 2.1)]
    assert [probe_is_done(timings[:n], trip=0.05) for n in (1, 2, 3)] == [False, False, True]
