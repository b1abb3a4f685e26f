"""Machines that disagree follow the one whose loop has run for the longest."""

import pytest
import torch

import thinwire as tw
from thinwire.sync.connect.agreement import MAX_LEFT_OUT_WINDOWS, Farewell, LoopAgreement, Outcome
from thinwire.sync.reducer.frames import BatchLabel, Frames, GradientInfo, StepFrame, StepHeader

EARLY, LATE = 1, 0  # The listener has returned as a newcomer.


def frames_of(early, late, passes=1, rates=((), ())):
    """`early` and `late` each hold a loop, an index, and the batches since the last exchange."""
    frames = {}
    for machine, (loop, index, batches), own in zip(
        (EARLY, LATE), (early, late), rates, strict=True
    ):
        info = GradientInfo(divisor=1, rates=own, joined_at=50 * (machine == LATE), passes=passes)
        label = BatchLabel((loop, index), batches, may_drop=True)
        frames[machine] = StepFrame(StepHeader(info, label))
    return Frames(frames)


def outcomes(frames):
    return [LoopAgreement(machine).after_exchange(frames, [], 60) for machine in (EARLY, LATE)]


def test_a_batch_that_one_machine_has_not_reduced_is_left_out_by_all() -> None:
    assert outcomes(frames_of((1, 5, 1), (1, 5, 1))) == [Outcome.TAKE, Outcome.TAKE]
    assert outcomes(frames_of((1, 6, 2), (1, 5, 1))) == [Outcome.RETRY, Outcome.LEAVE_OUT]
    assert outcomes(frames_of((1, 9, 1), (2, 0, 2))) == [Outcome.LEAVE_OUT, Outcome.RETRY]


def test_a_late_machine_that_has_missed_a_break_leaves_and_names_enumerate() -> None:
    frames = frames_of((2, 0, 1), (1, 20, 1))
    assert LoopAgreement(EARLY).after_exchange(frames, [], 60) is Outcome.RETRY
    with pytest.raises(tw.ConfigError, match=r"at step 60, this machine is at index 20.*enumerate"):
        LoopAgreement(LATE).after_exchange(frames, [], 60)


def test_a_late_machine_that_accumulates_past_the_step_leaves() -> None:
    frames = frames_of((1, 9, 2), (2, 3, 6), passes=6)
    assert LoopAgreement(EARLY).after_exchange(frames, [], 60) is Outcome.RETRY
    with pytest.raises(tw.ConfigError, match=r"run\.index"):
        LoopAgreement(LATE).after_exchange(frames, [], 60)


def test_accumulations_that_never_meet_end_with_an_error() -> None:
    late = LoopAgreement(LATE)
    frames = frames_of((1, 3, 4), (1, 5, 6), passes=4)
    for _ in range(MAX_LEFT_OUT_WINDOWS - 1):
        late.after_exchange(frames, [], 60)
    with pytest.raises(tw.ConfigError, match="enumerate"):
        late.after_exchange(frames, [], 60)


@pytest.mark.parametrize("rate", [0.4, torch.tensor(0.4)])
def test_all_machines_take_the_early_machines_learning_rate(rate, caplog) -> None:
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], rate)
    frames = frames_of((1, 5, 1), (1, 5, 1), rates=([0.25, 0.25], [0.4, None]))
    LoopAgreement(EARLY).after_exchange(frames, [optimizer], 60)
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.4)
    LoopAgreement(LATE).after_exchange(frames, [optimizer], 60)
    assert optimizer.param_groups[0]["lr"] == 0.25
    assert caplog.text.count("[loop-variables]") == 2


def test_a_late_machine_that_has_stepped_with_another_rate_leaves() -> None:
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.25)
    frames = frames_of((1, 5, 1), (1, 5, 1), rates=([0.25, 0.25], [0.25, 0.4]))
    with pytest.raises(tw.ConfigError, match=r"Set the rate before run\.all_reduce"):
        LoopAgreement(LATE).after_exchange(frames, [optimizer], 60)


def test_only_the_early_machine_ends_the_run() -> None:
    def after_farewell(machine, other, batches):
        agreement = LoopAgreement(machine)
        agreement.after_exchange(frames_of((1, 5, 1), (1, 5, 1)), [], 59)
        return agreement.after_farewells({other: Farewell(60, batches).to_bytes()}, 60, 1)

    assert after_farewell(LATE, EARLY, 0) is Outcome.END
    assert after_farewell(EARLY, LATE, 0) is Outcome.TAKE
    assert after_farewell(EARLY, LATE, 1) is Outcome.LEAVE_OUT
