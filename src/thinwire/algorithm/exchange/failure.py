"""Errors that end a round on all ranks: values that are not finite, and broken frames."""

from __future__ import annotations

import json
import math

import torch
from torch import Tensor

from thinwire import kernels
from thinwire.algorithm.compress import ByTensor, Codes, Compressor, Payload
from thinwire.algorithm.serialization.body import Reader
from thinwire.base import host
from thinwire.errors import FrameError, NonFiniteError

NONFINITE_BODY = 4

ABORT_BODY = 4096

ALL_RANKS = -1
"""The rank that a NonFiniteError names when only the sum over ranks is not finite."""


class ModelChanged(NonFiniteError):
    """A program has changed its model, so no round can run until all ranks have adopted the change.

    This error propagates through a round like a `NonFiniteError`, and never reaches the program.
    """

    def __init__(self, round: int) -> None:
        super().__init__([], round)


def first_nonfinite(index: Tensor | None, values: Tensor, starts: Tensor) -> int:
    """Returns the index of the first tensor with a non-finite value, or -1.

    Args:
        index: (n,) int64 ascending positions, or None for every element.
        values: (n,) float32.
        starts: the offset of each tensor, followed by d.
    """
    find_nonfinite = kernels.active(values.device).first_nonfinite
    if index is None:
        return find_nonfinite(values, starts)
    if index.device != host.CPU and find_nonfinite(values, host.ints([0, len(values)])) < 0:
        return -1  # Mapping elements to tensors is needed only if a value is not finite.
    return find_nonfinite(
        values, host.to_cpu(torch.searchsorted(index, host.constant(starts, index.device)))
    )


def nonfinite_once_encoded(payload: Payload, kept: Tensor, C: Compressor, starts: Tensor) -> int:
    """Returns the index of the first tensor with a value that is non-finite once encoded, or -1.

    Finite values may become infinite when they are rotated or rescaled.

    Args:
        payload: the encoded update.
        kept: (n,) float32, the finite values before encoding. For `ByTensor`, the whole vector.
        C: the compressor that produced the payload.
        starts: the offset of each tensor, followed by d.
    """
    if isinstance(C, ByTensor):
        for run, part in C.parts(payload):
            run_settings = run.compressor, run.spans.starts
            if (broken := nonfinite_once_encoded(part, kept[run.entries], *run_settings)) >= 0:
                return run.first + broken
        return -1
    sent = payload.values
    if sent is kept:
        return -1
    if largest(payload, C) < host.LARGEST:
        return -1
    return first_nonfinite(payload.index, C.values(payload), starts)


def largest(payload: Payload, C: Compressor) -> float:
    """Returns an upper bound of the sent magnitudes, from the scales; infinity without scales."""
    if isinstance(C, ByTensor):
        return max((largest(part, run.compressor) for run, part in C.parts(payload)), default=0.0)
    sent = payload.values
    return C.quantizer.largest(sent, payload.layout) if isinstance(sent, Codes) else math.inf


def encode_abort(error: NonFiniteError | FrameError) -> bytes:
    """Returns the body, at most 4096 bytes, that reports to every rank why the round failed."""
    if isinstance(error, ModelChanged):
        return _json({"changed": error.round})
    if isinstance(error, FrameError):
        return _json({"frame": _short(str(error), 500)})
    found = [[rank, _short(name, 120)] for rank, name in error.found]
    while len(_json({"nonfinite": found, "round": error.round})) > ABORT_BODY:
        found = found[: len(found) * 3 // 4]
    return _json({"nonfinite": found, "round": error.round})


def decode_abort(reader: Reader, round: int) -> NonFiniteError | FrameError:
    """Returns the error that the body of a REFUSAL frame reports."""
    try:
        reason = json.loads(bytes(reader.take(len(reader), "reason")))
        if "changed" in reason:
            return ModelChanged(int(reason["changed"]))
        if "nonfinite" in reason:
            found = [(int(rank), str(name)) for rank, name in reason["nonfinite"]]
            return NonFiniteError(found, int(reason["round"]))
        return FrameError(f"round {round} was dropped on all ranks: {reason['frame']}")
    except (ValueError, KeyError, TypeError, OverflowError, RecursionError):
        return FrameError(
            f"{reader.where}: the round was dropped on all ranks, and the reason that was sent "
            "cannot be read"
        )


def _json(reason: dict[str, object]) -> bytes:
    return json.dumps(reason, ensure_ascii=False).encode("utf-8", "replace")


def _short(text: str, max_length: int) -> str:
    return text if len(text) <= max_length else f"{text[: max_length - 3]}..."
