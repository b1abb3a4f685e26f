"""An update in parts is read alike by every rank, however its own worker divides the model."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import pairwise

import pytest
import torch

import thinwire as tw
from tests.helpers import thresholds
from thinwire.algorithm.compress import ByTensor
from thinwire.algorithm.compress.slices import plan_slices, slice_bytes
from thinwire.algorithm.serialization.body import Reader, pack
from thinwire.algorithm.serialization.frame import HEADER, Address, Kind, seal
from thinwire.algorithm.serialization.parts import Sharding, UpdateParts
from thinwire.algorithm.serialization.reshard import Resharded
from thinwire.algorithm.serialization.sections import sections
from thinwire.algorithm.serialization.update import read_update
from thinwire.base.flat import Spans
from thinwire.base.rng import Key
from thinwire.errors import FrameError

SHAPES = ((13, 9), (), (1, 7, 5), (0, 4), (2,), (3, 4, 6), (40, 3))
WHOLE = Spans(tuple(f"t{n}" for n in range(len(SHAPES))), SHAPES)
HERE, KEY, CPU = Address(7, 3, 1), Key(0, 3, 1), torch.device("cpu")
COMPRESSORS = [
    tw.TopK(density=0.05) >> tw.TwoLevel(),
    tw.TopK(density=0.6) >> tw.TwoLevel(),
    tw.Identity(),
    tw.RandK(k=4) >> tw.QSGD(bits=4),
    tw.TopK(k=9, scope="global") >> tw.Rotated(levels=7),
    ByTensor({"t0": tw.Sign(), "*": tw.TopK(k=3)}),
]


def drawn(draw: random.Random, ranks: int) -> Sharding:
    """Cuts each tensor again and again along any axis, so some boxes are empty."""

    def cut(shape):
        boxes = [tuple((0, n) for n in shape or (1,))]
        while len(boxes) < ranks:
            box = boxes.pop(draw.randrange(len(boxes)))
            low, high = box[axis := draw.randrange(len(box))]
            halves = pairwise((low, draw.randint(low, high), high))
            boxes += [(*box[:axis], half, *box[axis + 1 :]) for half in halves]
        return boxes

    return Sharding.of(WHOLE, list(zip(*map(cut, SHAPES), strict=True)))


def views(vector, sharding, rank):
    tensors = (t.view(s or (1,)) for t, s in zip(vector.split(WHOLE.sizes), SHAPES, strict=True))
    boxes = zip(tensors, sharding.boxes[rank], strict=True)
    return [t[tuple(slice(*ends) for ends in box)] for t, box in boxes]


def part_of(vector, sharding, rank):
    return torch.cat([view.flatten() for view in views(vector, sharding, rank)])


def sent(C, sharding):
    """Returns a frame, and the whole vector that it stands for."""
    u = torch.randn(WHOLE.d, generator=torch.Generator().manual_seed(0))
    meant, bodies = torch.zeros(WHOLE.d), {}
    for rank in range(len(sharding)):
        spans = sharding.spans(rank)
        payload = C.compress(part_of(u, sharding, rank), replace(KEY, shard=rank), spans)
        bodies[rank], decoded = pack(payload, C), C.decompress(payload).split(spans.sizes)
        for view, values in zip(views(meant, sharding, rank), decoded, strict=True):
            view.copy_(values.view(view.shape))
    return UpdateParts(sharding, bodies).seal(HERE), meant


@pytest.mark.quick("TopK(density=0.05) >> TwoLevel()-*", "Identity()-*")
@pytest.mark.parametrize("sliced", [False, True])
@pytest.mark.parametrize("C", COMPRESSORS, ids=repr)
def test_each_rank_decodes_its_own_entries_of_any_other_sharding(C, sliced) -> None:
    draw = random.Random(0)
    with thresholds.shrunk(thresholds.MEMORY if sliced else ()):
        for senders, receivers in [(1, 3), (4, 1), (2, 2), (3, 5), (5, 2)]:
            own, (frame, meant) = drawn(draw, receivers), sent(C, drawn(draw, senders))
            for rank in range(receivers):
                handed = UpdateParts.read(frame, HERE, WHOLE).needed_by(own, rank).seal(HERE)
                came, parts = UpdateParts.read(handed, HERE, WHOLE).needed_by(own, rank), {}
                for n, body in came.bodies.items():
                    spans, key = came.sharding.spans(n), replace(KEY, shard=n)
                    slices = plan_slices(C, spans, slice_bytes(spans.d, CPU), 2)
                    parts[n] = read_update(Reader(body, "part"), C, spans, key, CPU, slices, 2)
                d = own.spans(rank).d
                cuts = sorted({0, d, *(draw.randint(0, d) for _ in range(4))})
                tiles = Resharded(parts, came.sharding, own, rank, CPU).entries(cuts)
                found = torch.cat([torch.empty(0), *(tile.values for tile in tiles)])
                assert torch.equal(found, part_of(meant, own, rank))


def test_ranks_that_divide_alike_need_one_part_each() -> None:
    sharding = drawn(random.Random(1), 4)
    read = UpdateParts.read(sent(COMPRESSORS[0], sharding)[0], HERE, WHOLE)
    assert [list(read.needed_by(sharding, rank).bodies) for rank in range(4)] == [
        [0],
        [1],
        [2],
        [3],
    ]


def test_the_classes_of_its_bytes_add_up_to_the_frame() -> None:
    sharding, C = drawn(random.Random(1), 3), tw.TopK(k=3)
    found = sections(frame := sent(C, sharding)[0], C, WHOLE)
    assert sum(found.values()) == len(frame)
    assert found["value"] == 4 * sum(C.layout(sharding.spans(n)).kept for n in range(3))


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ([2, 1, 1, 0, 3, 2, 4, 0], "each entry once"),  # Entry 2 twice.
        ([2, 1, 1, 0, 3, 2, 3, 0], "each entry once"),  # The right number, but not entry 3.
        ([2, 1, 1, 0, 1, 2, 4, 0], "each entry once"),
        ([2, 1, 1, 0, 1, 2, 5, 0], "each entry once"),
        ([2, 1, 1, 0, 2, 2, 4, 1], "each entry once"),  # No such cut.
        ([2, 1, 0, 0], "each entry once"),  # No axis.
        ([1, 1, 1, 0, 4, 0], "of 1 ranks"),
        ([2, 1, 1, 0, 2, 2, 4], "0 are left"),
        ([2, 1, 1, 0, 2, 2, 4, 0, 0], "left over"),
        ([0x80] * 8, "more than 7 bytes"),
    ],
)
def test_a_wrong_sharding_is_refused(text, why) -> None:
    def read(text):
        frame = seal(Kind.PARTS, HERE, bytes([len(text), *text, 0, 0]))
        return UpdateParts.read(frame, HERE, Spans.of(4))

    assert read([2, 1, 1, 0, 2, 2, 4, 0]).sharding.boxes == ((((0, 2),),), (((2, 4),),))
    with pytest.raises(FrameError, match=f"rank 1, round 3: its sharding: .*{why}"):
        read(text)


def test_altered_bytes_are_read_or_refused() -> None:
    draw, refused = random.Random(2), 0
    body = sent(tw.Sign(), drawn(draw, 3))[0][HEADER:]
    for _ in range(500):
        altered = bytearray(body[: draw.choice([len(body), draw.randint(1, len(body))])])
        altered[draw.randrange(len(altered))] = draw.randrange(256)
        try:
            sharding = UpdateParts.read(seal(Kind.PARTS, HERE, altered), HERE, WHOLE).sharding
        except FrameError:
            refused += 1
        else:
            assert sum(sharding.spans(n).d for n in range(len(sharding))) == WHOLE.d
    assert 250 < refused < 500
