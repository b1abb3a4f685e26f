"""A step's frames give all machines one mean, and a wrong one is refused before it is applied."""

import math

import pytest
import torch

from thinwire.errors import FrameError
from thinwire.gradients.codec import encoded_bytes
from thinwire.join_mode.steps.frames import GradientInfo, StepFrame, StepHeader, read_frame
from thinwire.join_mode.steps.mean import GradientMean
from thinwire.wire.frame import Address, Kind, seal

ADDRESS = Address(7, 3, 1)
BITS = 16


def part(value: float, divisor: float, scale: float = 1.0, **more):
    """Returns a machine's mean and its frame; its second tensor has no gradient."""
    params = [torch.zeros(200, requires_grad=True), torch.zeros(3, requires_grad=True)]
    params[0].grad = torch.full((200,), value * scale)
    mean = GradientMean(params)
    info, body = mean.encode(GradientInfo(mean.layout, divisor, **more), BITS, scale)
    return mean, StepFrame(StepHeader(info), b"", body)


def averaged(*parts):
    frames = {machine: frame for machine, (_, frame) in enumerate(parts)}
    for machine, (mean, _) in enumerate(parts):
        mean.write(mean.apply(frames, machine, BITS), 1.0)
    grads = [mean.params[0].grad for mean, _ in parts]
    assert all(each.nan_to_num().equal(grads[0].nan_to_num()) for each in grads)
    return grads[0][0].item()


def test_parts_count_by_their_divisors_whatever_their_loss_scales() -> None:
    parts = part(1.0, 3, scale=1024), part(5.0, 1), part(9.0, 0)
    assert averaged(*parts) == pytest.approx(2.0, rel=1e-3)
    assert [mean.params[1].grad for mean, _ in parts] == [None] * 3


def test_a_whole_step_counts_without_the_parts_that_it_holds() -> None:
    assert averaged(part(1.0, 4), part(5.0, 8, is_whole=True)) == pytest.approx(5.0, rel=1e-3)


def test_an_overflow_reaches_all_machines_and_no_residual() -> None:
    parts = part(1 / 3, 1), part(math.inf, 1)
    assert math.isnan(averaged(*parts))
    assert not any(mean.codec.residual.any() or mean.codec.sizes.any() for mean, _ in parts)


def read(data: bytes) -> StepFrame:
    mean, own = part(1.0, 1)
    return read_frame(data, ADDRESS, own, encoded_bytes(len(mean.flat), BITS))


def test_a_frame_is_read_as_it_was_sent() -> None:
    _, frame = part(2.0, 5)
    found = read(frame.sealed(ADDRESS))
    assert (found.header.gradient.divisor, bytes(found.body)) == (5, bytes(frame.body))


def test_a_damaged_oversized_or_foreign_frame_is_refused() -> None:
    _, frame = part(2.0, 5)
    sealed = frame.sealed(ADDRESS)

    def with_info(**changes) -> bytes:
        header = StepHeader(frame.header.gradient._replace(**changes))
        return frame._replace(header=header).sealed(ADDRESS)

    wrong = [
        *(sealed[:at] + bytes([sealed[at] ^ 1]) + sealed[at + 1 :] for at in range(0, 900, 7)),
        sealed[:-1],
        frame.sealed(Address(7, 4, 1)),
        frame._replace(body=bytes(frame.body) + b"x").sealed(ADDRESS),
        seal(Kind.UPDATE, ADDRESS, (2).to_bytes(4, "little"), b"[]"),
        with_info(divisor=math.inf),
        with_info(divisor="many"),
        with_info(layout=1),
    ]
    for data in wrong:
        with pytest.raises(FrameError):
            read(data)


def test_a_body_with_an_invalid_scale_changes_nothing() -> None:
    mean, own = part(1 / 3, 1)
    other = own._replace(body=b"\xff" * len(own.body))
    with pytest.raises(FrameError, match="damaged"):
        mean.apply({0: own, 1: other}, 0, BITS)
    assert not mean.codec.residual.any()
