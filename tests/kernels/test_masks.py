"""Selection as a mask, and updates applied in one pass: the definition's bits, on any processor."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from tests.kernels.kernel_cases import CASES, same
from thinwire.kernels import Entries, PendingUpdate, cpu, masks, reference

DRAWN = torch.randn(620_000, generator=torch.Generator().manual_seed(0))
LONG = {
    "normal": DRAWN,
    "many equal": (2 * DRAWN).round(),
    "mostly zero": DRAWN * (torch.arange(len(DRAWN)) % 1000 < 100),
    "rows of unequal size": (DRAWN.view(-1, 775) * DRAWN[:800, None].exp()).view(-1),
    # Wherever a sample of the last group looks, entries are larger than elsewhere.
    "misleading": DRAWN + 99.0 * ((torch.arange(len(DRAWN)) - 40_017) % 283 < 16),
}
STARTS = torch.tensor([0, 17, 17, 40_017, len(DRAWN)])
"""Groups that are counted, sampled, and too long for a cache."""


def agree(v: torch.Tensor, starts: torch.Tensor, share: float) -> None:
    counts, mine, defined = (starts.diff() * share).long(), v.clone(), v.clone()
    same(cpu.keep_largest(mine, starts, counts), reference.keep_largest(defined, starts, counts))
    same(mine[: counts.sum()], defined[: counts.sum()])


@pytest.mark.exhaustive
@pytest.mark.parametrize(("v", "starts"), CASES)
def test_masks_agree(v: torch.Tensor, starts: torch.Tensor) -> None:
    for share in (0.0, 0.3, 0.99, 1.0):
        agree(v, starts, share)


@pytest.mark.exhaustive
@pytest.mark.parametrize("share", [0.05, 0.6])
@pytest.mark.parametrize("name", LONG)
def test_masks_and_indices_of_long_groups_agree(name: str, share: float) -> None:
    agree(LONG[name], STARTS, share)
    counts = (STARTS.diff() * share).long()
    same(cpu.topk(LONG[name], STARTS, counts), reference.topk(LONG[name], STARTS, counts))


def updates(n: int, first: int) -> list[Entries]:
    """Returns values for n entries: by a mask, by an index, and for all."""
    index = (DRAWN[: first + n] > 0.3).nonzero().view(-1)
    own = index[index >= first]
    values = DRAWN[-len(own) :] if len(own) else DRAWN[:0]
    mask = masks.mask_of(index, first + n)
    return [
        Entries(values, mask=mask, first=first),
        Entries(-values, own, first=first),
        Entries(DRAWN[9 : 9 + n]),
    ]


@pytest.mark.parametrize("decay", [None, 0.9])
@pytest.mark.parametrize(("n", "first"), [(0, 0), (1, 3), (15, 0), (77, 61), (9000, 5)])
def test_applied_updates_agree(n: int, first: int, decay: float | None) -> None:
    ended, each = [], updates(n, first)
    for table in (cpu, reference):
        anchor, params = DRAWN[:n].clone(), tuple((0.3 * DRAWN[1 : n + 1]).split(n // 3 + 1))
        residual = None if decay is None else 0.1 * DRAWN[2 : n + 2]
        momentum = DRAWN[3 : n + 3].clone()
        for sent in each:
            table.apply_updates(
                PendingUpdate(anchor, params, residual, decay or 1), sent, each, 3, 0.7
            )
            same(torch.cat(params), anchor)
            table.add_entries(anchor, sent, 0.3)
            pending = PendingUpdate(anchor, params, residual, decay or 1)
            table.apply_with_momentum(pending, sent, each, 3, 0.7, momentum, 0.9)
            same(torch.cat(params), anchor)
        ended.append(torch.cat([anchor, momentum, *([] if residual is None else [residual])]))
    same(*ended)


@pytest.mark.parametrize("table", [cpu, reference], ids=["cpu", "reference"])
def test_entries_that_do_not_fit_are_refused(table: object) -> None:
    one, four = torch.ones(1), torch.zeros(4)
    with pytest.raises(IndexError):
        table.add_entries(four, Entries(one, torch.tensor([4])), 1.0)
    with pytest.raises(ValueError, match="1 values for 4 places"):
        table.add_entries(four, Entries(one), 1.0)
    with pytest.raises(ValueError, match="a mask of 1 bytes"):
        table.add_entries(four, Entries(one, mask=torch.ones(1, dtype=torch.uint8)), 1.0)
    turned = PendingUpdate(four, (torch.zeros(2, 2).t(),))
    with pytest.raises(ValueError, match="contiguous"):
        table.apply_updates(turned, Entries(four), [], 1, 1.0)


@pytest.mark.parametrize(("low", "high"), [(0, 0), (0, 64), (3, 4), (5, 77), (64, 200)])
def test_bits_are_cut_out_put_back_and_counted(low: int, high: int) -> None:
    flags = (DRAWN[:200] > 0).numpy()
    mask, again = masks.mask_of(torch.from_numpy(flags.nonzero()[0]), 200), masks.empty_mask(200)
    bitmap = masks.bitmap_of(mask, low, high)
    assert bitmap.tolist() == np.packbits(flags[low:high], bitorder="little").tolist()
    masks.set_bits(again, low, bitmap)
    assert masks.index_of(again, 0, 200).tolist() == (low + flags[low:high].nonzero()[0]).tolist()
    assert masks.ones_before(mask, np.array([low, high])).tolist() == [
        flags[:n].sum() for n in (low, high)
    ]


@pytest.mark.parametrize("shares", [(4, 1, 4, 1), (0, 1, 3, 1), (0, 0, 1, 0)], ids=str)
def test_long_streams_of_two_bits_agree(shares: tuple[int, ...]) -> None:
    n, draws = 65_536 + 4000, torch.Generator().manual_seed(0)
    codes = torch.multinomial(torch.tensor(shares).float(), n, True, generator=draws).int()
    packed = cpu.pack(codes, 2)
    same(packed, reference.pack(codes, 2))
    coded = cpu.encode_codes(packed, n, 2)
    same(coded, reference.encode_codes(packed, n, 2))
    same(cpu.decode_codes(coded, n, 2, 3)[0], packed)
    altered = coded.clone()
    altered[len(coded) // 2] ^= 1
    for broken in (altered, coded[: len(coded) // 2]):
        assert cpu.decode_codes(broken, n, 2, 3)[1:] == reference.decode_codes(broken, n, 2, 3)[1:]


@pytest.mark.exhaustive  # It compiles the kernels anew.
def test_the_kernels_for_processors_without_avx512_agree(tmp_path: Path) -> None:
    here = Path(__file__)
    chosen = "(long_groups and normal) or applied_updates or two_bits"
    command = [
        sys.executable,
        "-m",
        "pytest",
        str(here),
        "-k",
        chosen,
        "--noconftest",
        "-p",
        "no:cacheprovider",
    ]
    plain = {
        "NUMBA_CPU_NAME": "generic",
        "NUMBA_CPU_FEATURES": "",
        "NUMBA_CACHE_DIR": str(tmp_path),
    }
    done = subprocess.run(
        command,
        env={**os.environ, **plain},
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-3000:]
