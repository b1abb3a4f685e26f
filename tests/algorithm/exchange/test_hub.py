"""A worker refuses a broken reply of its hub before it writes anything."""

from __future__ import annotations

import pytest
import torch

import thinwire as tw
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.exchange import RoundContext
from thinwire.algorithm.exchange.hub import ENTRY, Form, Head
from thinwire.algorithm.exchange.updates import Codec
from thinwire.algorithm.serialization.body import Reader
from thinwire.base.flat import Spans
from thinwire.errors import FrameError

CTX = RoundContext(1, 0, 0, tw.Key(0, 0, 1), tw.TopK(k=3) >> tw.Sign(), Spans.of(20), 7)


@pytest.mark.parametrize(
    ("value", "divisor"), [(0.0, 1e-60), (1.0, 0.0), (1.0, torch.nan), (1.0, -1.0), (1e30, 1e-30)]
)
def test_a_repeated_update_must_leave_a_finite_model(value: float, divisor: float) -> None:
    frame, _ = Codec(CTX, 1).message(Pending(torch.full((20,), value)))
    reply = Reader(ENTRY.pack(divisor, len(frame)) + frame, "the hub")
    with pytest.raises(FrameError, match="finite"):
        tw.Hub(downlink=tw.Exact()).model(
            torch.ones(20), Head(0, 1, True, Form.UPDATES), reply, CTX
        )


@pytest.mark.parametrize("form", [Form.STREAM, Form.UPDATES])
def test_a_reply_must_have_the_bytes_for_its_versions(form: Form) -> None:
    head = Head(0, 2**64 - 1, True, form)
    with pytest.raises(FrameError, match="cannot hold versions"):
        tw.Hub().model(torch.ones(20), head, Reader(bytes(40), "the hub"), CTX)
