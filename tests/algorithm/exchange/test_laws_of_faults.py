"""A frame that is not the one expected is a FrameError; a NaN is named on every rank."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw
from tests.algorithm.exchange.law_cases import EXCHANGES, generator, same_bits
from tests.algorithm.exchange.talks import End, contexts, one_round
from tests.helpers.broken_frames import FAULTS, address_of, flip, reseal
from thinwire import QSGD, Identity, RandK, Rotated, Sign, TopK, TwoLevel
from thinwire.algorithm.serialization.frame import HEADER, Address, Kind, seal, unseal
from thinwire.base.flat import Spans

SPANS = Spans(("w", "none", "b"), ((5, 4), (0,), (7,)))
C = TopK(density=0.3) >> TwoLevel()
N = 3
FRAMED = [E for E in EXCHANGES if not isinstance(E, tw.AllReduce)]
framed = pytest.mark.parametrize("exchange", FRAMED, ids=repr)


def start(exchange, operator=C, spans=SPANS, n=N, round=5):
    at = contexts(operator, spans, n, round)
    deltas = [torch.randn(spans.d, generator=generator(r)) for r in range(n)]
    return deltas, [exchange.init(ctx) for ctx in at], at


def places(exchange) -> list[tuple[int, int]]:
    """Returns (receiver, number) of every frame that is heard from another rank."""
    deltas, mems, at = start(exchange)
    outcomes = one_round(exchange, deltas, mems, at)
    return [
        (rank, number)
        for rank, outcome in enumerate(outcomes)
        for number, (source, _) in enumerate(outcome.received)
        if source != rank
    ]


def run_with(exchange, place, change) -> list[End]:
    deltas, mems, at = start(exchange)
    before = [{n: t.clone() for n, t in m.items()} for m in mems]

    def tamper(receiver: int, number: int, frame: bytes) -> bytes:
        return change(frame) if (receiver, number) == place else frame

    outcomes = one_round(exchange, deltas, mems, at, tamper)
    for exchange_state, kept in zip(mems, before, strict=True):
        assert exchange_state.keys() == kept.keys()
        for name in kept:
            same_bits(exchange_state[name], kept[name], name)
    return outcomes


def check_refused(exchange, place: tuple[int, int], outcomes: list[End], what: str) -> None:
    """Asserts a FrameError on the receiver, and on all ranks if it averages for the others."""
    deltas, mems, at = start(exchange)
    whole = one_round(exchange, deltas, mems, at)
    receiver = place[0]
    is_update = whole[receiver].received[place[1]][1][3] == Kind.UPDATE
    is_owner = isinstance(exchange, tw.Sharded) and is_update
    struck = range(N) if is_owner or getattr(exchange, "root", None) == receiver else [receiver]
    for rank, outcome in enumerate(outcomes):
        if rank in struck:
            assert type(outcome.error) is tw.FrameError, (what, rank, outcome.error)
        else:
            assert outcome.error is None, (what, rank, outcome.error)
            same_bits(outcome.direction, whole[rank].direction, what)


@pytest.mark.exhaustive
@framed
def test_a_wrong_frame_at_any_yield_is_a_frame_error(exchange: tw.Exchange) -> None:
    for place in places(exchange):
        for what, change in FAULTS.items():
            check_refused(exchange, place, run_with(exchange, place, change), what)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "exchange", [tw.Gather(), tw.Sharded(), tw.Server(root=1), tw.Server(downlink=Sign())], ids=repr
)
def test_any_flipped_bit_is_a_frame_error(exchange: tw.Exchange) -> None:
    heard = places(exchange)
    for place in heard:
        deltas, mems, at = start(exchange)
        frame = one_round(exchange, deltas, mems, at)[place[0]].received[place[1]][1]
        for bit in [*range(8 * HEADER), *range(8 * HEADER, 8 * len(frame), 11)]:
            if bit % 5 and place != heard[0]:
                continue
            outcomes = run_with(exchange, place, lambda f, bit=bit: flip(f, bit))
            assert type(outcomes[place[0]].error) is tw.FrameError, bit
            assert outcomes[place[0]].direction is None


def test_a_fault_that_goes_unnoticed_would_be_noticed_here() -> None:
    exchange = tw.Gather()
    place = places(exchange)[0]
    outcomes = run_with(exchange, place, lambda f: f)
    with pytest.raises(AssertionError):
        check_refused(exchange, place, outcomes, "no fault at all")


@framed
def test_a_frame_longer_than_its_bound_is_never_posted(exchange: tw.Exchange) -> None:
    deltas, mems, at = start(exchange)
    for outcome in one_round(exchange, deltas, mems, at):
        for (_, frame), (_, bound) in zip(outcome.received, outcome.bounds, strict=True):
            assert len(frame) <= bound


BAD = {"nan": torch.nan, "inf": torch.inf, "-inf": -torch.inf}


def check_named(outcomes: list[End], found: list[tuple[int, str]], round: int) -> None:
    for rank, outcome in enumerate(outcomes):
        error = outcome.error
        assert type(error) is tw.NonFiniteError, (rank, error)
        assert (error.found, error.round) == (found, round), (rank, error.found)
        for broken, tensor in found:
            assert f"rank {broken}" in str(error)
            assert tensor in str(error)
        assert f"round {round}" in str(error)


@pytest.mark.in_ci(
    "*-Auto(*",
    "nan-Sharded(feedback=Feedback())",
    "nan-Server(feedback=Feedback())",
    "nan-AllReduce()",
)
@pytest.mark.parametrize("exchange", EXCHANGES, ids=repr)
@pytest.mark.parametrize("bad", BAD.values(), ids=BAD)
def test_a_nan_on_any_rank_is_named_on_every_rank(exchange: tw.Exchange, bad: float) -> None:
    operator = Identity() if isinstance(exchange, tw.AllReduce) else C
    for broken in range(N):
        for where, tensor in ((3, "w"), (SPANS.d - 1, "b")):
            deltas, mems, at = start(exchange, operator)
            deltas[broken][where] = bad
            before = [{n: t.clone() for n, t in m.items()} for m in mems]
            check_named(one_round(exchange, deltas, mems, at), [(broken, tensor)], 5)
            for exchange_state, kept in zip(mems, before, strict=True):
                for name in kept:
                    same_bits(exchange_state[name], kept[name])


@pytest.mark.parametrize("exchange", EXCHANGES, ids=repr)
def test_all_broken_ranks_are_named(exchange: tw.Exchange) -> None:
    operator = Identity() if isinstance(exchange, tw.AllReduce) else C
    deltas, mems, at = start(exchange, operator)
    deltas[0][0] = torch.nan
    deltas[2][SPANS.d - 1] = torch.inf
    check_named(one_round(exchange, deltas, mems, at), [(0, "w"), (2, "b")], 5)


@pytest.mark.parametrize("exchange", EXCHANGES, ids=repr)
@pytest.mark.parametrize(
    "name", ["layer." * 1000 + "weight", "ünïcödé" * 200, "\U0001f600" * 400], ids=len
)
def test_a_long_tensor_name_hides_no_nan(exchange: tw.Exchange, name: str) -> None:
    operator, spans = Identity(), Spans((name,), ((6,),))
    deltas, mems, at = start(exchange, operator, spans)
    deltas[1][2] = torch.nan
    for outcome in one_round(exchange, deltas, mems, at):
        assert type(outcome.error) is tw.NonFiniteError, type(outcome.error)
        assert [rank for rank, _ in outcome.error.found] == [1]


@pytest.mark.in_ci("Auto(feedback=Feedback())-40")
@pytest.mark.parametrize(("exchange", "n"), [(tw.Auto(), 40), (tw.Server(), 160)], ids=repr)
def test_many_ranks_diverging_at_once_are_a_non_finite_error_on_all(exchange, n: int) -> None:
    spans = Spans(("transformer.h.0.attn.c_attn.weight",), ((3,),))
    deltas, mems, at = start(exchange, Identity(), spans, n)
    deltas = [torch.full((3,), torch.nan) for _ in deltas]
    for outcome in one_round(exchange, deltas, mems, at):
        assert type(outcome.error) is tw.NonFiniteError, type(outcome.error)


@pytest.mark.parametrize("exchange", EXCHANGES, ids=repr)
def test_a_sum_that_overflows_is_refused_on_every_rank(exchange: tw.Exchange) -> None:
    deltas, mems, at = start(exchange, Identity())
    for delta in deltas:
        delta[1] = 3e38
    for outcome in one_round(exchange, deltas, mems, at):
        assert type(outcome.error) is tw.NonFiniteError, outcome.error
        assert outcome.error.found == [(-1, "w")]


LOUD = [
    C,
    Identity(),
    TopK(k=4),
    RandK(density=0.5, rescale=True),
    Sign(),
    QSGD(bits=4),
    QSGD(bits=16, scale="none"),
    tw.Levels(),
    tw.Levels(levels=1, scale="none"),
    Rotated(),
    TopK(k=4) >> Rotated(),
]


@pytest.mark.in_ci("Gather(feedback=Feedback(permit='any'))-TopK(density=0.3) >> TwoLevel()")
@pytest.mark.parametrize("operator", LOUD, ids=repr)
@pytest.mark.parametrize(
    "exchange",
    [
        tw.Gather(tw.NoFeedback(permit="biased")),
        tw.Gather(tw.Feedback(permit="any")),
        tw.Sharded(tw.Feedback(permit="any")),
        tw.Server(tw.Feedback(permit="any")),
        *(
            tw.Server(tw.Feedback(permit="any"), downlink=down)
            for down in (QSGD(bits=4), tw.Levels(), Rotated(), Sign())
        ),
    ],
    ids=repr,
)
def test_huge_values_are_applied_alike_or_refused_alike(exchange, operator, request) -> None:
    if isinstance(exchange, tw.Sharded) and operator == tw.Levels(levels=1, scale="none"):
        why = "this operator is no contraction, and an owner's residual overflows unnoticed"
        request.applymarker(pytest.mark.xfail(reason=why, strict=True))
    # Near the end of float32 an operator may say what does not fit: then no rank may go on.
    for size in (3e38, 3.4e38):
        for seed in range(3):
            deltas, mems, at = start(exchange, operator)
            for rank, delta in enumerate(deltas):
                shade = torch.rand(SPANS.d, generator=generator(10 * seed + rank))
                loud = size * (1 - 0.5 * shade) * (0.3 * (shade > 0.7) if rank else 1.0)
                delta.copy_(loud * delta.sign())
            check_alike(one_round(exchange, deltas, mems, at), (size, seed))


def check_alike(outcomes: list[End], what: object) -> None:
    """Asserts one finite direction and finite memory on all ranks, or one NonFiniteError."""
    if outcomes[0].error is None:
        for rank, outcome in enumerate(outcomes):
            assert outcome.error is None, (what, rank, outcome.error)
            same_bits(outcome.direction, outcomes[0].direction, (what, rank))
            assert bool(outcome.direction.isfinite().all()), (what, rank, outcome.direction)
            for name, tensor in outcome.exchange_state.items():
                assert bool(tensor.isfinite().all()), (what, rank, name)
    else:
        kinds = {type(o.error) for o in outcomes}
        assert kinds == {tw.NonFiniteError}, (what, [o.error for o in outcomes])


def test_ranks_that_part_would_be_noticed() -> None:
    fine, other = End((torch.zeros(2), {})), End((torch.ones(2), {}))
    check_alike([fine, fine], "")
    for bad in (other, End(error=tw.FrameError("x")), End((torch.tensor([0, torch.inf]), {}))):
        with pytest.raises(AssertionError):
            check_alike([fine, bad], "")
    with pytest.raises(AssertionError):
        check_alike([End(error=tw.FrameError("x"))] * 2, "")


def test_a_downlink_whose_own_residual_overflows_is_refused_on_every_rank() -> None:
    exchange = tw.Server(tw.NoFeedback(), downlink=QSGD(bits=4))
    deltas, mems, at = start(exchange, Identity())
    deltas = [torch.full((SPANS.d,), 1e38) for _ in range(N)]
    mems[0]["down"] = torch.full((SPANS.d,), 3e38)
    check_alike(one_round(exchange, deltas, mems, at), "down")
    outcomes = one_round(exchange, deltas, mems, at)
    assert {type(o.error) for o in outcomes} == {tw.NonFiniteError}


def test_an_alarm_has_four_bytes_and_no_more() -> None:
    exchange = tw.Gather()
    place = places(exchange)[0]
    for body in (b"", b"\0" * 3, b"\0" * 5):
        outcomes = run_with(
            exchange, place, lambda f, body=body: seal(Kind.ALARM, address_of(f), body)
        )
        assert type(outcomes[place[0]].error) is tw.FrameError, body


def test_an_alarm_of_the_all_reduce_has_four_bytes_and_no_more() -> None:
    exchange = tw.AllReduce()
    for body in (b"", b"\0" * 3, b"\0" * 5):
        deltas, mems, at = start(exchange, Identity())
        deltas[0][0] = torch.nan

        def tamper(receiver, number, frame, body=body):
            return (
                seal(Kind.ALARM, address_of(frame), body) if (receiver, number) == (1, 2) else frame
            )

        outcomes = one_round(exchange, deltas, mems, at, tamper)
        assert type(outcomes[1].error) is tw.FrameError, (body, outcomes[1].error)
        assert type(outcomes[0].error) is tw.NonFiniteError


@pytest.mark.quick("Auto(*", "Sharded(feedback=Feedback())", "Server(feedback=Feedback())")
@framed
def test_a_group_goes_on_after_a_refused_round(exchange: tw.Exchange) -> None:
    deltas, mems, at = start(exchange)
    whole = one_round(exchange, deltas, mems, at)
    place = places(exchange)[0]
    run_with(exchange, place, lambda f: f[:-1])
    for outcome, again in zip(whole, one_round(exchange, deltas, mems, at), strict=True):
        same_bits(outcome.direction, again.direction)


def test_resealing_changes_what_it_says_and_nothing_else() -> None:
    frame = seal(Kind.UPDATE, Address(1, 2, 3), b"body")
    assert reseal(frame) == frame
    assert unseal(reseal(frame, rank=4), Address(1, 2, 4), Kind.UPDATE)[1] == b"body"
