"""A collate function that mixes or counts samples is found, and the check leaves no trace."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, default_collate

from thinwire.script.join_mode.split.collate import CollateChecks, Loading
from thinwire.script.join_mode.watch.generators import checksum_of_states

GENERATOR = np.random.default_rng(0)
ROWS = [*torch.randn(32, 5, generator=torch.Generator().manual_seed(0))]
SEQUENCES = [torch.arange(n, 2 * n + 1) for n in range(32)]
seen = []


def mixup(samples, partners, chance=1.0):
    x = default_collate(samples)
    weight = np.random.beta(1, 1) if torch.rand(()) < chance else 1.0
    return weight * x + (1 - weight) * partners(x)


def padded(samples):
    return pad_sequence(sorted(samples, key=len, reverse=True), batch_first=True)


def masked(samples):
    tokens = pad_sequence(samples, batch_first=True, padding_side="left")
    return {"input_ids": tokens.masked_fill(torch.rand(tokens.shape) < 0.3, 0)}


def in_place(samples):
    return torch.stack([sample.add_(torch.randn(5)) for sample in samples])


def centered(samples):
    return torch.stack(samples) - torch.stack(samples).mean(0)


def with_own_generator(samples):
    return torch.stack(samples) + GENERATOR.random()


def listing(samples):
    seen.extend(samples)
    return torch.stack(samples)


class Counting:
    tokens = 0

    def __call__(self, samples):
        self.count(samples)
        return torch.stack(samples)

    def count(self, samples):
        self.tokens += sum(map(len, samples))


class Configuring:
    def __call__(self, samples):
        self.padding_side = "left"
        return torch.stack(samples)


@pytest.mark.parametrize(
    ("data", "collate", "reason"),
    [
        (ROWS, None, ""),
        (ROWS, in_place, ""),
        (ROWS, list, ""),
        (SEQUENCES, padded, ""),
        (SEQUENCES, masked, ""),
        (ROWS, partial(mixup, partners=lambda x: x.roll(1, 0)), "depend on each other"),
        (ROWS, partial(mixup, partners=lambda x: x.flip(0)), "depend on each other"),
        (ROWS, partial(mixup, partners=lambda x: x[torch.randperm(len(x))], chance=0.5), "depend"),
        (ROWS, centered, "depend on each other"),
        (SEQUENCES, lambda samples: torch.stack(samples, 0), "may mix"),
        ({f"key {n}": row for n, row in enumerate(ROWS)}, in_place, "may mix"),
        (ROWS, Configuring(), ""),
        (ROWS, lambda samples: SimpleNamespace(x=centered(samples)), "depend on each other"),
        (ROWS, with_own_generator, "keeps something"),
        (ROWS, listing, "keeps something"),
        (ROWS, Counting(), "keeps something"),
    ],
)
def test_the_check_finds_what_a_part_would_change(data, collate, reason):
    before = checksum_of_states(), GENERATOR.bit_generator.state, float(sum(ROWS).sum())
    found = CollateChecks().why_looks(Loading.of(DataLoader(data, 16, collate_fn=collate)))
    assert reason in found
    assert bool(found) == bool(reason)
    assert (checksum_of_states(), GENERATOR.bit_generator.state, float(sum(ROWS).sum())) == before
    assert not seen
