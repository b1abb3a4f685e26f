"""Per-tensor compressors: `{"*embed*": Identity(), "*": TopK(density=0.01) >> Sign()}`.

Consecutive tensors with the same compressor form a run. Each run is compressed separately, as if it
were the whole model, and one frame holds the concatenated payloads of all runs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import lru_cache
from itertools import groupby

import torch
from torch import Tensor

from thinwire.algorithm.compress.base import Compressor, Quantizer, Sparsifier
from thinwire.algorithm.compress.layout import Layout, Payload, stage
from thinwire.base import host
from thinwire.base.flat import Spans
from thinwire.base.rng import Key
from thinwire.errors import ConfigError

RUN_PART = 1 << 40
"""Run n adds n * RUN_PART to the key's part, so that each run gets different random numbers. The
first run gets the same numbers as a plain compressor."""

Rules = tuple[tuple[str, Compressor], ...]


@dataclass(frozen=True, eq=False)
class Run:
    """Consecutive tensors that share one compressor.

    Args:
        number: the index of the run, from 0.
        compressor: the compressor of the run's tensors.
        first: the index of the run's first tensor.
        entries: the run's range in the flat vector.
        spans: the names and shapes of the run's tensors.
    """

    number: int
    compressor: Compressor
    first: int
    entries: slice
    spans: Spans

    def key(self, key: Key) -> Key:
        """Returns the random key of this run."""
        return key.of_part(key.part + RUN_PART * self.number)


@dataclass(frozen=True, repr=False)
class ByTensor(Compressor):
    """Compresses each tensor with the compressor of the first pattern that matches its name.

    `LocalSGD(compressor={...})` creates a `ByTensor`. Patterns use shell-style wildcards: `*`, `?`,
    `[ab]`.

    Args:
        rules: compressors by pattern, tried in this order.

    Example:
        >>> from thinwire import Identity, Sign, TopK
        >>> C = ByTensor({"*.bias": Identity(), "*": TopK(density=0.01) >> Sign()})
        >>> C.nbytes(Spans(("0.weight", "0.bias"), ((100, 8), (8,))))
        48
    """

    rules: Mapping[str, Compressor] | Rules

    def __post_init__(self) -> None:
        pairs = self.rules.items() if isinstance(self.rules, Mapping) else self.rules
        rules = tuple((pattern, C) for pattern, C in pairs)
        for pattern, C in rules:
            if not isinstance(pattern, str):
                raise ConfigError(
                    f"compressors by tensor: {pattern!r} is not a pattern of names, such as "
                    "'*embed*'"
                )
            if not isinstance(C, Compressor) or isinstance(C, ByTensor):
                raise ConfigError(
                    f"compressors by tensor: {pattern!r} has {C!r}; give a compressor, such as "
                    "Identity() or TopK(density=0.01) >> Sign()"
                )
        object.__setattr__(self, "rules", rules)

    def __repr__(self) -> str:
        return f"ByTensor({{{', '.join(f'{pattern!r}: {C!r}' for pattern, C in self._rules)}}})"

    @property
    def _rules(self) -> Rules:
        assert isinstance(self.rules, tuple)
        return self.rules

    def check(self, names: Sequence[str]) -> None:
        """Raises a ConfigError if a pattern, perhaps misspelt, applies to none of these names."""
        used = {self._rule_index(name) for name in names}
        for rule, (pattern, _) in enumerate(self._rules):
            if rule in used:
                continue
            matches = [name for name in names if fnmatchcase(name, pattern)]
            text = (
                f"an earlier pattern has taken {matches[0]!r}; move this pattern before it"
                if matches
                else f"no trainable tensor has such a name; there are {_format_names(names)}"
            )
            raise ConfigError(f"compressor={{{pattern!r}: ...}}: {text}")

    def runs(self, spans: Spans) -> tuple[Run, ...]:
        """Returns the runs of these tensors, except runs without elements."""
        return _runs(self, spans)

    @property
    def sparsifier(self) -> Sparsifier:
        raise self._no_single_compressor_error()

    @property
    def quantizer(self) -> Quantizer:
        raise self._no_single_compressor_error()

    def _no_single_compressor_error(self) -> ConfigError:
        return ConfigError(f"{self!r}: this needs one compressor for all tensors")

    @property
    def biased(self) -> bool:
        return any(C.biased for _, C in self._rules)

    @property
    def additive(self) -> bool:
        return False

    @property
    def exact(self) -> bool:
        return all(C.exact for _, C in self._rules)

    @property
    def thins(self) -> bool:
        return any(C.thins for _, C in self._rules)

    def in_round(self, round: int) -> Compressor:
        return _thinned(self, stage(round)) if self.thins else self

    @property
    def changes(self) -> tuple[int, ...]:
        return tuple(sorted({round for _, C in self._rules for round in C.changes}))

    @property
    def settled(self) -> Compressor:
        return ByTensor(tuple((pattern, C.settled) for pattern, C in self._rules))

    @property
    def sends_index(self) -> bool:
        return any(C.sends_index for _, C in self._rules)

    @property
    def rescales(self) -> bool:
        return any(C.rescales for _, C in self._rules)

    def layout(self, spans: Spans) -> Layout:
        return _joined(self, spans)

    def contraction(self, spans: Spans | int) -> float:
        return min(
            (run.compressor.contraction(run.spans) for run in self._runs_over(spans)), default=1.0
        )

    def nbytes(self, spans: Spans | int) -> int:
        return sum(run.compressor.nbytes(run.spans) for run in self._runs_over(spans))

    def fixed_width_bits(self, spans: Spans | int) -> int:
        return sum(run.compressor.fixed_width_bits(run.spans) for run in self._runs_over(spans))

    def compress(self, u: Tensor, key: Key, spans: Spans | None = None) -> Payload:
        if self.thins:
            return self.in_round(key.round).compress(u, key, spans)
        spans = Spans.of(len(u)) if spans is None else spans
        if (u.shape, u.dtype) != ((spans.d,), torch.float32):
            raise ConfigError(f"u is {u.dtype} {tuple(u.shape)}; expected float32 ({spans.d},)")
        return self.joined(
            [
                run.compressor.compress(u[run.entries], run.key(key), run.spans)
                for run in self.runs(spans)
            ],
            spans,
            key,
            u.device,
        )

    def joined(
        self, parts: Sequence[Payload], spans: Spans, key: Key, device: torch.device
    ) -> Payload:
        """Combines the payloads of all runs into one payload."""
        no_values = host.empty(0, device=device)
        return Payload(self.layout(spans), None, no_values, key, tuple(parts))

    def put(self, out: Tensor, payload: Payload) -> None:
        for run, part in self.parts(payload):
            run.compressor.put(out[run.entries], part)

    def accumulate(self, total: Tensor, payload: Payload, weight: float = 1.0) -> None:
        for run, part in self.parts(payload):
            run.compressor.accumulate(total[run.entries], part, weight)

    def parts(self, payload: Payload) -> list[tuple[Run, Payload]]:
        """Returns each run with its part of a payload."""
        return list(zip(self.runs(payload.layout.spans), payload.parts, strict=True))

    def _runs_over(self, spans: Spans | int) -> tuple[Run, ...]:
        return self.runs(spans if isinstance(spans, Spans) else Spans.of(spans))

    def _rule_index(self, name: str) -> int:
        for rule, (pattern, _) in enumerate(self._rules):
            if fnmatchcase(name, pattern):
                return rule
        raise ConfigError(
            f"compressor={{...}}: no pattern matches tensor {name!r}; add a last pattern '*', "
            "which matches all other tensors"
        )


@lru_cache(maxsize=1024)
def _thinned(by_tensor: ByTensor, round: int) -> ByTensor:
    return ByTensor(tuple((pattern, C.in_round(round)) for pattern, C in by_tensor._rules))


@lru_cache(maxsize=4096)
def _runs(by_tensor: ByTensor, spans: Spans) -> tuple[Run, ...]:
    rules, starts = by_tensor._rules, spans.starts.tolist()
    runs: list[Run] = []
    tensor_compressors = enumerate(rules[by_tensor._rule_index(name)][1] for name in spans.names)
    for C, run_tensors in groupby(tensor_compressors, key=lambda pair: pair[1]):
        tensors = [t for t, _ in run_tensors]
        a, b = tensors[0], tensors[-1] + 1
        if starts[a] == starts[b]:
            continue
        run_spans = Spans(spans.names[a:b], spans.shapes[a:b], spans.shares[a:b])
        runs.append(Run(len(runs), C, a, slice(starts[a], starts[b]), run_spans))
    return tuple(runs)


@lru_cache(maxsize=4096)
def _joined(by_tensor: ByTensor, spans: Spans) -> Layout:
    layouts = [run.compressor.layout(run.spans) for run in by_tensor.runs(spans)]

    def join_starts(starts_by_run: Sequence[Tensor]) -> Tensor:
        joined, offset = [host.ints([0])], 0
        for starts in starts_by_run:
            joined.append(starts[1:] + offset)
            offset += int(starts[-1])
        return torch.cat(joined)

    def join_counts(counts: Sequence[Tensor]) -> Tensor:
        return torch.cat([host.ints([]), *counts])

    return Layout(
        spans=spans,
        groups=join_starts([layout.groups for layout in layouts]),
        counts=join_counts([layout.counts for layout in layouts]),
        domains=join_starts([layout.domains for layout in layouts]),
        domain_counts=join_counts([layout.domain_counts for layout in layouts]),
        blocks=join_starts([layout.blocks for layout in layouts]),
        codes=join_starts([layout.codes for layout in layouts]),
    )


def _format_names(names: Sequence[str]) -> str:
    listing = ", ".join(repr(name) for name in names[:6])
    return listing + (f" and {len(names) - 6} more" if len(names) > 6 else "")


def compressor_of(given: Compressor | Mapping[str, Compressor]) -> Compressor:
    """Returns the given compressor, or a `ByTensor` if a dictionary by pattern is given."""
    return ByTensor(given) if isinstance(given, Mapping) else given
