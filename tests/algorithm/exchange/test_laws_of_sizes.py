"""Code that runs only above a size gives what the code below it gives; see thresholds.py."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

import thinwire as tw
from tests.algorithm.exchange.law_cases import COMPRESSORS, generator, same_bits, same_values
from tests.algorithm.exchange.peer_talks import contexts, fine, normal, round_of, total
from tests.algorithm.exchange.sized_runs import METHODS, digest, in_lock_step, trained
from tests.helpers.thresholds import FEW_PARTS, MEMORY, PIECES, SMALL, WIRE, shrunk
from tests.helpers.whole_vectors import use_whole_vectors
from thinwire import kernels
from thinwire.algorithm.compress import slices
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.exchange.updates import Codec
from thinwire.algorithm.serialization import update
from thinwire.algorithm.serialization.body import Reader, pack, unpack
from thinwire.algorithm.serialization.frame import (
    HEADER,
    Address,
    Kind,
    part_of,
    seal_pooled,
    unseal,
)
from thinwire.base.encryption import make_key_file
from thinwire.base.flat import Spans
from thinwire.cli.local_group import LocalGroup
from thinwire.kernels import Entries

WORKERS = (2, 3, 5)


def digests(name: str, N: int, dtype: torch.dtype = torch.float32) -> list[str]:
    return [digest(worker) for worker in trained(METHODS[name], N, dtype)]


@pytest.mark.in_ci("default-2-torch.float32")
@pytest.mark.parametrize(
    ("N", "dtype"), [*((N, torch.float32) for N in WORKERS), (3, torch.bfloat16)], ids=str
)
@pytest.mark.parametrize("name", METHODS)
def test_small_thresholds_change_no_bit(name: str, N: int, dtype: torch.dtype, monkeypatch) -> None:
    with shrunk(PIECES):
        with shrunk(MEMORY | WIRE):
            above = digests(name, N, dtype)
        use_whole_vectors(monkeypatch)
        assert above == digests(name, N, dtype)


@pytest.mark.exhaustive
@pytest.mark.parametrize("threshold", MEMORY | WIRE)
def test_each_threshold_alone_changes_no_bit(threshold: str) -> None:
    for name, N in (("default", 2), ("default", 5), ("qprsgd_ring", 3)):
        with shrunk([threshold]):
            above = digests(name, N)
        assert above == digests(name, N), name


@pytest.mark.quick("2")
@pytest.mark.in_ci("4")
@pytest.mark.parametrize("N", [2, 3, 4])
def test_the_default_of_few_workers_has_the_bits_of_the_papers_master(N: int) -> None:
    with shrunk(MEMORY):
        assert digests("default", N) == digests("server", N)


@pytest.mark.quick("*-2", "few parts-5")
@pytest.mark.parametrize("N", WORKERS)
@pytest.mark.parametrize("small", [PIECES, PIECES | FEW_PARTS], ids=["pieces", "few parts"])
def test_many_pieces_balance_the_books(N: int, small: dict) -> None:
    C, u = tw.TopK(density=0.1) >> tw.TwoLevel(), normal(N, 2000)
    with shrunk(small):
        ends = fine(round_of(tw.Sharded(), contexts(C, 2000, N), u))
    parts = {part_of(frame) for end in ends for _, frame in end.posted}
    assert len(parts) == (11 // N * N if len(small) > len(PIECES) else -(-20 // N) * N)
    kept = total([end.exchange_state["residual"] for end in ends])
    same_values(kept + N * ends[0].direction.double(), total(u), 10.0)
    for end in ends:
        same_bits(end.direction, ends[0].direction)


@pytest.mark.network
@pytest.mark.usefixtures("forked_ranks")
@pytest.mark.exhaustive
@pytest.mark.parametrize("N", [2, 3, 5])
def test_small_thresholds_change_no_bit_over_gloo(N: int, tmp_path: Path) -> None:
    make_key_file(tmp_path / "run.key")
    keys = [str(tmp_path / "run.key")] if N <= 3 else []
    with LocalGroup(N, "tests.algorithm.exchange.sized_runs:over_gloo", {"keys": keys}) as ranks:
        ended = list(ranks.messages(600))
    for name in METHODS:
        for rank, expected in enumerate(in_lock_step(name, N)):
            found = [m["digest"] for m in ended if (m["name"], m["rank"]) == (name, rank)]
            assert found == [expected] * (1 + len(keys)), (name, rank)


# An update that is made in slices.

LONG = Spans(
    ("a", "none", "b", "c", "d", "e"), ((700, 101), (0,), (3,), (4099,), (9, 9001), (65_536,))
)
"""Slices begin inside a block of codes, and inside the first and a later chunk of sums."""
SHORT = Spans(("a", "none", "b", "c", "d"), ((20, 11), (0,), (), (67,), (9, 15)))
DENSE = [
    tw.TopK(density=density, **more) >> quantizer
    for density, more in ((1.0, {}), (0.6, {}), (0.3, {"scope": "chunk", "chunk": 999}), (0.05, {}))
    for quantizer in (tw.TwoLevel(), tw.Sign(bucket=1000), tw.QSGD(bits=3), tw.Levels(levels=100))
]


def made_in_slices(C: tw.Compressor, spans: Spans, u: torch.Tensor) -> tuple[bytes, Codec]:
    codec = Codec(contexts(C, spans, 1)[0], 2)
    frame, _ = codec.message(Pending(u))
    return bytes(frame[HEADER:]), codec


def decoded(body: bytes, codec: Codec, cuts: list[int]) -> torch.Tensor:
    reader, d = Reader(body, "here"), codec.ctx.spans.d
    read, out = codec.read(reader, 0), torch.zeros(d)
    reader.end()
    cuts = sorted({0, d, *cuts, *(part.low for part in read.slices)})
    for low, high, entries in zip(cuts[:-1], cuts[1:], read.entries(cuts), strict=True):
        kernels.active().add_entries(out[low:high], entries, 1.0)
    return out


@pytest.mark.in_ci("*TwoLevel()-*", "Identity()-*")
@pytest.mark.parametrize(
    ("C", "spans"), [*((C, SHORT) for C in COMPRESSORS), *((C, LONG) for C in DENSE)], ids=repr
)
def test_slices_make_and_read_the_bytes_of_the_whole(C, spans: Spans, monkeypatch) -> None:
    u = torch.randn(spans.d, generator=generator(3)) ** 3
    u[5:9] = 0
    cuts = [7, spans.d // 3, spans.d // 3 + 1, spans.d - 5]
    with shrunk(MEMORY):
        body, codec = made_in_slices(C, spans, u)
        C, key = codec.ctx.compressor, codec.ctx.key
        payload = C.compress(u, key, spans)
        expected = C.decompress(payload)
        same_bits(C.decompress(unpack(Reader(body, "here"), C, spans, key)), expected)
        for each in (body, pack(payload, C)):
            same_bits(decoded(each, codec, cuts), expected)
        assert len(body) <= C.nbytes(spans)
        # The only other bytes are those of a bitmap where gaps would be a little shorter.
        monkeypatch.setattr(update, "BITMAP_FROM", 0)
        assert made_in_slices(C, spans, u)[0] == pack(payload, C)


def test_a_long_dense_update_has_several_slices_and_no_index() -> None:
    with shrunk(["thinwire.algorithm.compress.slices.LEAST_BYTES"]):
        codec = Codec(contexts(DENSE[4], LONG, 1)[0], 2)
        _, made = codec.message(Pending(torch.randn(LONG.d, generator=generator(0))))
    assert len(made.slices) == 4
    long = [places for part, places in zip(made.slices, made.places, strict=True) if part.is_dense]
    assert [places.dtype for places in long] == [torch.uint8] * 3
    assert all(part.layout.d < slices.LONG for part in made.slices if not part.is_dense)


@pytest.mark.quick("TopK(density=0.6) >> TwoLevel()")
@pytest.mark.parametrize("C", [DENSE[0], DENSE[4], DENSE[8]], ids=repr)
def test_broken_bytes_are_refused_in_slices_as_in_the_whole(C: tw.Compressor) -> None:
    def outcome(read) -> object:
        try:
            return read().numpy().tobytes()
        except tw.FrameError:
            return None

    def whole(body: bytes) -> torch.Tensor:
        payload = unpack(reader := Reader(body, "here"), C, SHORT, codec.ctx.key)
        reader.end()
        return C.decompress(payload)

    with shrunk(MEMORY):
        body, codec = made_in_slices(C, SHORT, torch.randn(SHORT.d, generator=generator(1)))
        changed = [body[:at] + bytes([body[at] ^ bit]) + body[at + 1 :]
                   for at in range(min(70, len(body))) for bit in (1, 0x81)]  # fmt: skip
        for broken in (*changed, *(body[:n] for n in range(0, len(body), 7))):
            found = outcome(lambda broken=broken: decoded(broken, codec, [100]))
            assert found == outcome(lambda broken=broken: whole(broken))


@pytest.mark.slow
@pytest.mark.in_ci("100-default")
@pytest.mark.parametrize("name", ["default", "by tensor", "sharded", "diloco"])
@pytest.mark.parametrize("round", [0, 1, 100])
def test_a_nan_in_a_late_slice_is_named_and_nothing_is_written(name: str, round: int) -> None:
    with shrunk(SMALL):
        workers = trained(METHODS[name], 3)
        cluster = tw.LockStep(workers)
        for worker in workers:
            worker.worker.fast_forward(round, {})
        with torch.no_grad():
            workers[1].param_groups[0]["params"][-1][3, 4] = torch.nan
        before = [digest(worker) for worker in workers]
        with pytest.raises(tw.NonFiniteError, match=r"rank 1.*'2\.weight'"):
            cluster.sync()
    assert [digest(worker) for worker in workers] == before


# Past 2^31. Pages of zeros that are only read take no memory.

PAST = (1 << 31) + 70_000


@pytest.mark.slow
def test_entries_past_2_to_the_31_are_selected_sent_and_added() -> None:
    u, places = torch.from_numpy(np.zeros(PAST, np.float32)), [5, (1 << 31) + 1, PAST - 1]
    u[places] = torch.tensor([1.0, -2.0, 3.0])
    C, key = tw.TopK(k=3), tw.Key(0)
    payload = unpack(Reader(pack(C.compress(u, key), C), "here"), C, Spans.of(PAST), key)
    assert payload.index.tolist() == places
    kernels.active().add_entries(u, Entries(C.values(payload), payload.index), 2.0)
    assert u[places].tolist() == [3.0, -6.0, 9.0]


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_frame_past_2_to_the_31_bytes_is_checked_to_its_end() -> None:
    at = Address(1, 2, 3)
    frame = seal_pooled(Kind.VECTOR, at, np.zeros(PAST, np.uint8).data)
    assert len(unseal(frame, at, Kind.VECTOR)[1]) == PAST
    frame[-1] = 1
    with pytest.raises(tw.FrameError, match="checksum"):
        unseal(frame, at, Kind.VECTOR)
