"""Decodes low-rank bodies on a CPU while a member would otherwise wait for the link.

No gradient may change before all messages of an exchange have arrived. But multiplying the factors
of the first buckets changes nothing, and is most of the work that follows.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from thinwire.base import host
from thinwire.kernels.gradient_format import BLOCK, blocks_of, sections_of
from thinwire.sync.gradients.codec import DecodedBody, LowRankCodec
from thinwire.sync.reducer.bodies import Body, DeviceBody

MAX_ENTRIES = host.SCRATCH // torch.float32.itemsize
"""The maximum number of elements that are decoded early. The host reuses a buffer of this size."""


class EarlyDecoder:
    """Holds the bodies of one exchange that have been decoded early.

    Args:
        entries: the number of elements of all bodies together.
    """

    def __init__(self, entries: int) -> None:
        self._room = min(BLOCK * blocks_of(entries), MAX_ENTRIES)
        self._memory: Tensor | None = None  # No bucket of a large model may fit.
        self._decoded: dict[int, dict[int, DecodedBody]] = {}

    def decode(
        self, number: int, codec: LowRankCodec, bodies: Mapping[int, Body | DeviceBody]
    ) -> None:
        """Decodes each machine's body of the message with this number, once, if there is room."""
        size = codec.decoded_entries
        if not bodies or number in self._decoded or len(bodies) * size > self._room:
            return
        if self._memory is None:
            self._memory = host.scratch(self._room)
        self._room -= len(bodies) * size
        out = self._memory[self._room : self._room + len(bodies) * size].view(len(bodies), size)
        sections = [sections_of(body.to(host.CPU), codec.bits) for body in bodies.values()]
        self._decoded[number] = dict(zip(bodies, codec.decode(sections, out), strict=True))

    def bodies_of(self, number: int, machines: Sequence[int]) -> list[DecodedBody]:
        """Returns these machines' decoded bodies of a message; none if it was not decoded."""
        decoded = self._decoded.get(number)
        return [decoded[machine] for machine in machines] if decoded else []
