"""Compressors by tensor are those compressors, each on its own tensors, in one frame."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw
from tests.algorithm.exchange.law_cases import (
    COMPRESSORS,
    EXCHANGES,
    PEERS,
    SPANS,
    each_case,
    same_bits,
)
from thinwire import QSGD, Identity, Key, Sign, TopK
from thinwire.algorithm.compress import ByTensor, Compressor
from thinwire.algorithm.exchange.traffic import Sizes
from thinwire.algorithm.serialization.body import CLASSES, pack
from thinwire.algorithm.serialization.frame import Address, Kind, seal
from thinwire.algorithm.serialization.sections import sections
from thinwire.base.flat import Spans
from thinwire.local_steps.simulate import LockStep

KEY = Key(seed=5, round=3, rank=2)
RULES = {"*.bias": Identity(), "0.*": TopK(density=0.2) >> Sign(), "*": QSGD(bits=4)}


def model(seed: int = 0) -> torch.nn.Module:
    torch.manual_seed(seed)
    return torch.nn.Sequential(
        torch.nn.Linear(5, 8), torch.nn.Linear(8, 8, bias=False), torch.nn.Linear(8, 2)
    )


@pytest.mark.in_ci("Identity()")
@pytest.mark.parametrize("C", [C for C in COMPRESSORS if not isinstance(C, ByTensor)], ids=repr)
def test_one_rule_for_all_is_the_plain_compressor(C: Compressor) -> None:
    all_alike = ByTensor({"*": C})
    for what, spans, u in each_case(C):
        if not spans.d:
            continue
        payload = C.compress(u, KEY, spans)
        assert pack(all_alike.compress(u, KEY, spans), all_alike) == pack(payload, C), what
        same_bits(all_alike.decompress(all_alike.compress(u, KEY, spans)), C.decompress(payload))
        assert all_alike.nbytes(spans) == C.nbytes(spans), what
        assert all_alike.contraction(spans) == C.contraction(spans), what


def test_each_tensor_is_compressed_as_the_first_pattern_says() -> None:
    C = ByTensor(RULES)
    spans = Spans.of_tensors(list(model().named_parameters()))
    u = torch.randn(spans.d, generator=torch.Generator().manual_seed(1))
    said = dict(
        zip(spans.names, C.decompress(C.compress(u, KEY, spans)).split(spans.sizes), strict=True)
    )
    given = dict(zip(spans.names, u.split(spans.sizes), strict=True))
    for bias in ("0.bias", "2.bias"):
        same_bits(said[bias], given[bias])
    assert int((said["0.weight"] != 0).sum()) == 8
    assert said["0.weight"].abs().unique().numel() == 2
    assert 2 < said["1.weight"].unique().numel() <= 16
    # Neighbours that are compressed alike share a run, and draw what no other run draws.
    assert [run.spans.names for run in C.runs(spans)] == [
        ("0.weight",), ("0.bias",), ("1.weight", "2.weight"), ("2.bias",)
    ]  # fmt: skip
    assert len({run.key(KEY).words for run in C.runs(spans)}) == 4


def test_bytes_are_counted_by_class_and_add_up() -> None:
    C, spans = ByTensor(RULES), SPANS["tensors"]
    for coding in ("smallest", "fixed"):
        C = ByTensor({"fc": TopK(density=0.3) >> QSGD(bits=4, coding=coding), "*": Identity()})
        u = torch.randn(spans.d, generator=torch.Generator().manual_seed(1))
        frame = seal(Kind.UPDATE, Address(0, 0, 0), pack(C.compress(u, KEY, spans), C))
        found = sections(frame, C, spans)
        assert tuple(found) == CLASSES
        assert sum(found.values()) == len(frame)
        assert found["index"] > 0
        assert found["scale"] == 4
        assert found["value"] >= 4 * (spans.d - 30)


able = [e for e in (*EXCHANGES, *PEERS) if not isinstance(e, (tw.AllReduce, tw.Marsit, tw.Hub))]


@pytest.mark.quick("Auto*")
@pytest.mark.in_ci(
    "Auto(feedback=Feedback())",
    "Sharded(feedback=Feedback())",
    "Server(feedback=Feedback())",
    "Ring(feedback=NoFeedback())",
    "Gossip(topology=RingGraph())",
)
@pytest.mark.parametrize("exchange", able, ids=repr)
def test_every_exchange_carries_them(exchange: tw.Exchange) -> None:
    unbiased = QSGD(bits=8, norm="max", scale="none", bucket=64)
    rules = {"*.bias": Identity(), "*": unbiased}
    outer = tw.Average() if not exchange.hands_anchor else tw.Adopt()
    workers = []
    for rank in range(4):
        own = model()
        inner = torch.optim.SGD(own.parameters(), lr=0.1)
        workers.append(
            (own, tw.LocalSGD(own, inner, H=2, compressor=rules, exchange=exchange, outer=outer,
                              group=tw.Seat(rank, 4)))
        )  # fmt: skip
    cluster = LockStep([optimizer for _, optimizer in workers])
    draws = torch.Generator().manual_seed(3)
    judged = torch.randn(64, 5, generator=draws)

    def loss(own: torch.nn.Module, x: torch.Tensor) -> torch.Tensor:
        return (own(x) - x[:, :2]).square().mean()

    with torch.no_grad():
        before = float(loss(workers[0][0], judged))
    for _ in range(12):
        for own, optimizer in workers:
            optimizer.zero_grad()
            loss(own, torch.randn(16, 5, generator=draws)).backward()
        cluster.step()
    with torch.no_grad():
        assert all(float(loss(own, judged)) < 0.9 * before for own, _ in workers)
    assert workers[0][1].round > 0
    if exchange.replicates and exchange.sync_mode == "synchronous":
        for own, _ in workers[1:]:
            for mine, theirs in zip(own.parameters(), workers[0][0].parameters(), strict=True):
                same_bits(mine.detach(), theirs.detach())


def make(**settings: object) -> tw.LocalSGD:
    own = model()
    return tw.LocalSGD(own, torch.optim.SGD(own.parameters(), lr=0.1), **settings)


def test_what_is_not_finite_is_named() -> None:
    own = model()
    optimizer = tw.LocalSGD(
        own, torch.optim.SGD(own.parameters(), lr=0.1), **tw.qsparse_local_sgd(2, RULES)
    )
    with torch.no_grad():
        own[2].weight[0, 0] = float("nan")
    with pytest.raises(tw.NonFiniteError, match=r"2\.weight"):
        optimizer.sync()


@pytest.mark.parametrize(
    ("rules", "says"),
    [
        (
            {"*embd*": Identity(), "*": Sign()},
            "no trainable tensor has such a name; there are '0",
        ),
        ({"*": Sign(), "*.bias": Identity()}, "an earlier pattern has taken '0.bias'"),
        ({"*.bias": Identity()}, "no pattern matches tensor '0.weight'; add a last pattern '\\*'"),
        ({"*": 4}, "'\\*' has 4; give a compressor"),
        ({3: Sign()}, "3 is not a pattern of names"),
    ],
)
def test_a_mistake_is_answered(rules: dict, says: str) -> None:
    with pytest.raises(tw.ConfigError, match=says):
        make(compressor=rules, exchange=tw.Auto())


def test_a_hub_says_that_it_takes_one() -> None:
    with pytest.raises(tw.ConfigError, match="one compressor for all tensors"):
        make(compressor=RULES, exchange=tw.Hub())


def test_fragments_and_a_checkpoint_keep_them() -> None:
    first = make(compressor=RULES, exchange=tw.Auto(), H=4, fragments=2)
    for _ in range(6):
        first.step()
    other = make(compressor=RULES, exchange=tw.Auto(), H=4, fragments=2)
    other.load_state_dict(first.state_dict())
    assert other.round == first.round == 3


def test_sizes_are_told_for_named_tensors_alone() -> None:
    C = ByTensor({"*.bias": Identity(), "*": QSGD(bits=8, coding="fixed")})
    spans = Spans.of_tensors(list(model().named_parameters()))
    assert Sizes(C, spans).whole == 26 + C.nbytes(spans)
    with pytest.raises(tw.ConfigError, match="give the model's Spans"):
        Sizes(C, spans.d)
