"""A step's frames give all machines one mean, and a wrong one is refused before it is applied."""

import math

import pytest
import torch

from thinwire.errors import FrameError
from thinwire.gradients.codec import encoded_bytes
from thinwire.join_mode.steps.frames import GradientInfo, StepFrame, StepHeader, read_frame
from thinwire.join_mode.steps.mean import GradientMean
from thinwire.script.joined.synchronous.overlap import BackwardOverlap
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

    places = range(0, len(sealed), 7)
    wrong = [
        *(sealed[:at] + bytes([sealed[at] ^ 1]) + sealed[at + 1 :] for at in places),
        sealed[:-1],
        frame.sealed(Address(7, 4, 1)),
        frame._replace(body=bytes(encoded_bytes(384, BITS) + 1)).sealed(ADDRESS),
        seal(Kind.UPDATE, ADDRESS, (2).to_bytes(4, "little"), b"[]"),
        with_info(divisor=math.inf),
        with_info(divisor="many"),
        with_info(layout=1),
        with_info(ahead=[0, 0]),
        with_info(ahead=["../0"]),
        with_info(ahead=7),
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


def test_a_body_that_is_short_or_long_changes_nothing() -> None:
    mean, own = part(1 / 3, 1)
    for body in (own.body[:3], own.body[:-1], own.body + b"x"):
        with pytest.raises(FrameError, match="damaged"):
            mean.apply({0: own, 1: own._replace(body=body)}, 0, BITS)
    assert not mean.codec.residual.any()


def test_blocks_of_zeros_cost_only_their_scales() -> None:
    _, frame = part(1.0, 1)
    assert len(frame.body) == encoded_bytes(200, BITS) + 4


class Ahead(dict):
    folder = "steps/0/0"
    sent = property(list)
    send = dict.__setitem__


def with_buckets(least, overlaps=False, change=lambda model: None):
    """Returns the buckets that are sent ahead and count, and what another machine decodes."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(20, 20) for _ in range(4)))
    mean, other = (GradientMean(list(model.parameters()), least=least) for _ in range(2))
    overlap = BackwardOverlap()
    ahead = Ahead()
    if overlaps:
        overlap.pass_begins(mean, 4, 3.0, ahead)
    model(torch.randn(5, 20)).square().sum().backward()
    change(model)
    sent = overlap.take_sent(mean, ahead.folder)
    info, body = mean.encode(GradientInfo(mean.layout, 3), 4, 1.0, sent)
    frames = {0: StepFrame(StepHeader(info), b"", body, {n: ahead[n] for n in info.ahead})}
    mean.apply(frames, 0, 4)
    other.apply(frames, 1, 4)
    assert other.flat.equal(mean.flat)
    return info.ahead, mean.flat, mean.codec.residual


@pytest.mark.parametrize(
    ("change", "ahead"),
    [(lambda model: None, [1, 2, 3]), (lambda model: model[2].weight.grad.mul_(2), [1, 3])],
)
def test_buckets_that_are_sent_during_the_pass_change_no_bit(change, ahead) -> None:
    whole = with_buckets(10_000, change=change)
    found = with_buckets(420, overlaps=True, change=change)
    assert (whole[0], found[0]) == ([], ahead)
    assert found[1].equal(whole[1])
    assert found[2].equal(whole[2])
