"""What codes places and values before kernels are compiled gives the definition's bytes."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from thinwire.base import host
from thinwire.kernels import plain_codecs, reference


def same(a: Any, b: Any) -> bool:
    tensors = a[0] is b[0] is None or (a[0] is not None and torch.equal(a[0], b[0]))
    return tensors and a[1:] == b[1:]


def torn(data: torch.Tensor, g: torch.Generator) -> list[torch.Tensor]:
    """Returns the data, the same with more after it, cut short, and with a bit changed."""
    changed = data.clone()
    changed[int(torch.randint(len(data), (1,), generator=g))] ^= 16
    return [data, torch.cat([data, data.new_tensor([7, 0, 9])]), data[: len(data) // 2], changed]


@pytest.mark.in_ci("5-*", "70-*", "20000-0.03")
@pytest.mark.parametrize("density", [0.0, 0.003, 0.03, 0.3, 0.9, 1.0])
@pytest.mark.parametrize("longest", [5, 70, 20_000])
def test_places_have_the_bytes_of_the_definition(longest: int, density: float) -> None:
    g = torch.Generator().manual_seed(longest)
    for _ in range(4):
        sizes = torch.randint(longest, (3,), generator=g)
        starts = host.ints([0, *sizes.cumsum(0).tolist()])
        kept = torch.rand(int(starts[-1]), generator=g) < density
        index = kept.nonzero().view(-1)
        counts = torch.stack([part.sum() for part in kept.split(sizes.tolist())])
        for domains in (None, starts[[0, -1]]):
            given = counts, starts, domains
            data = reference.encode_index(index, *given)
            assert torch.equal(plain_codecs.encode_index(index, *given), data)
            for read in torn(data, g):
                answers = (each.decode_index(read, *given) for each in (reference, plain_codecs))
                assert same(*answers)


def test_places_that_do_not_ascend_are_refused() -> None:
    for index in ([3, 1], [1, 1], [1, 9]):
        with pytest.raises(ValueError, match="ascend"):
            plain_codecs.encode_index(host.ints(index), host.ints([2]), host.ints([0, 9]))


@pytest.mark.slow
@pytest.mark.parametrize("n", [1, 1000, 1 << 16])
@pytest.mark.parametrize("width", [1, 4, 9])
def test_codes_are_read_as_the_definition_reads_them(width: int, n: int) -> None:
    g = torch.Generator().manual_seed(n)
    top = (1 << width) - 1
    codes = (torch.randn(n, generator=g).abs() * top / 6).int().clamp(max=top)
    data = reference.encode_codes(reference.pack(codes, width), n, width)
    for read in torn(data, g):
        answers = (each.decode_codes(read, n, width, top) for each in (reference, plain_codecs))
        assert same(*answers)
    if n > 1000 and width == 4:
        assert plain_codecs._read_codes(data[1:].numpy().tobytes(), n, top)[1] == len(data) - 1
