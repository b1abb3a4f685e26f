"""The kernels of `thinwire.kernels.reference` in Numba: same arguments, same bits.

Numba widens uint32 arithmetic to 64 bits, so every step is wrapped in `np.uint32`. Fast math is
off throughout, because contracted multiply-adds would change the bits. Nothing here checks
bounds on its own: the wrappers check the layout, and the decoders check every byte they read.

`warm` compiles each kernel, or loads it from disk. That takes one core a minute on a cold cache,
so a second process compiles half of them. Programs that train do not wait for it: see
`thinwire.kernels.meanwhile`.
"""

# The operations are imported for `Kernels`, which is the one list of their names.
# mypy: implicit-reexport

from __future__ import annotations

import contextlib
import gc
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from thinwire.base import host
from thinwire.base.files import NoLocks, lock, open_lock_of_machine
from thinwire.base.platforms import native
from thinwire.base.private_apis.numba import explained
from thinwire.kernels import readiness
from thinwire.kernels.conventions import BodyShape, Entries, MarkedVector, PendingUpdate
from thinwire.kernels.cpu.batch_updates import subtract_bodies, topk_marked
from thinwire.kernels.cpu.cache import HOME, writable
from thinwire.kernels.cpu.codes import (
    decode_codes,
    encode_codes,
    largest_code,
    pack,
    padded_words,
    unpack,
)
from thinwire.kernels.cpu.gradients import apply_gradients, encode_gradient, gather_gradient
from thinwire.kernels.cpu.index_decode import ROW, decode_index, note_rows, read_side_by_side
from thinwire.kernels.cpu.index_encode import encode_index, sum_ahead
from thinwire.kernels.cpu.masks import keep_largest
from thinwire.kernels.cpu.pending import materialize, update_residual
from thinwire.kernels.cpu.quantization import (
    decode,
    fit,
    quantize,
    quantize_levels,
    signs,
)
from thinwire.kernels.cpu.select import randk, topk, topk_pending
from thinwire.kernels.cpu.support import KERNELS, array, disabled, note_complete, on_disk
from thinwire.kernels.cpu.two_levels import look_up, two_levels
from thinwire.kernels.cpu.updates import add_entries, apply_updates, apply_with_momentum
from thinwire.kernels.cpu.vectors import (
    checksums,
    divide,
    extrema,
    first_nonfinite,
    hadamard,
    norms,
    words,
)
from thinwire.kernels.gradient_format import sections_of
from thinwire.kernels.gradient_tiles import MeanScaling, PendingGradient, Segment, Tiling

_KEY = (1, 2)


def warm() -> None:
    """Compiles every kernel, or loads it from disk, ahead of any time-critical call.

    Processes that start together on a cold cache take turns, so one compiles and the others load.
    If no folder can be written, each process compiles its own kernels.

    Raises:
        ConfigError: this version of Numba fails to compile a kernel.
    """
    if disabled():
        return
    folder = writable(HOME)
    with explained(), contextlib.nullcontext() if folder is None else _in_turn(folder):
        compile_all()
    # This holds even if no kernel could be saved on disk.
    readiness.all_loaded()


def compile_all() -> None:
    """Compiles or loads every kernel, like `warm`, for a caller that holds the folder's lock."""
    kept = writable(HOME) is not None
    cold = kept and 2 * on_disk() < len(KERNELS)
    with _compiling(), _beside() if cold else contextlib.nullcontext():
        _call_half()
    with _compiling():
        _call_others()
    if kept:
        note_complete()


@contextlib.contextmanager
def _in_turn(folder: Path) -> Iterator[None]:
    """Waits until no other process of this user and machine compiles into that folder."""
    turn = take_turn(folder)
    try:
        yield
    finally:
        os.close(turn)


def take_turn(folder: Path, wait: bool = True) -> int:
    """Locks a folder, so that this process alone compiles into it.

    Args:
        folder: where compiled kernels are written.
        wait: whether to wait while another process of this user and machine compiles into it.

    Returns:
        A file descriptor. The lock is held until every process that has it open has closed it.

    Raises:
        BlockingIOError: another process compiles, and the caller does not wait.
    """
    try:
        turn = open_lock_of_machine(folder)
    except OSError:  # Without a lock, as below.
        return os.open(os.devnull, os.O_RDONLY)
    try:
        free = lock(turn, wait=wait)
    except NoLocks:
        return turn  # It works without a lock, too: each process then compiles for itself.
    except BaseException:  # Ctrl-C while it waits.
        os.close(turn)
        raise
    if not free:
        os.close(turn)
        raise BlockingIOError(f"another process compiles into {folder}")
    return turn


@contextlib.contextmanager
def _compiling() -> Iterator[None]:
    # The compiler makes many objects that stay; collecting garbage would take a tenth of its time.
    collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if collecting:
            gc.enable()


@contextlib.contextmanager
def _beside() -> Iterator[None]:
    """Makes a second process compile the other half during the body of a `with` statement.

    The second process prints its own errors. This process compiles whatever the second one has not,
    which is everything if none can be started.
    """
    # Not a fork, since the program may have threads; detached, so that Ctrl-C does not reach it.
    prelude = "import sys; sys.path[:] = sys.argv[1:]; from thinwire.kernels import cpu; "
    command = [sys.executable or "", "-c", f"{prelude}cpu.compile_others()", *sys.path]
    try:
        process = native.start_apart(command, stdin=subprocess.PIPE)
    except OSError:
        yield
        return
    with process:
        try:
            yield
            process.wait()
        finally:
            process.kill()
            process.wait()  # After Ctrl-C, `with` waits only a quarter of a second.


def compile_others() -> None:
    """Compiles the second half of the kernels to disk, in the process that `warm` starts."""
    threading.Thread(target=_leave_with_parent, daemon=True).start()
    with _compiling():
        _call_others()


def _leave_with_parent() -> None:
    # The parent writes nothing, so this returns when the parent ends.
    native.wait_for_end_of_input()
    os._exit(1)


def _call_half() -> None:
    """Calls the kernels that read and write indices or gradients, rotate, or are small."""
    v, starts, counts = host.floats([1.0, -2.0, 3.0]), host.ints([0, 3]), host.ints([2])
    index = host.ints([0, 2])
    places = encode_index(index, counts, starts)
    decode_index(places, counts, starts)
    cut = array(counts), array(starts), array(starts)
    sum_ahead(array(index), *cut, np.empty((2, 4), np.int64))
    read_side_by_side(padded_words(places), len(places), *cut, array(index))
    rows = np.empty((2, ROW), np.int64)
    note_rows(padded_words(places), len(places), *cut, array(index), rows)
    for touched in (None, starts.new_zeros(3)):
        _subtract(v.clone(), touched)
    words(3, _KEY)
    first_nonfinite(v, starts)
    divide(v.clone(), 2, starts)
    checksums(v, starts)
    randk(starts, counts, _KEY)
    padded = host.ints([0, 4])
    hadamard(hadamard(v, starts, padded, _KEY, False), starts, padded, _KEY, True)
    # Some kernels run only for long vectors.
    long = host.ints([0, 8192])
    hadamard(host.zeros(8192), long, long, _KEY, False)
    gradient = PendingGradient(Tiling.of([3], [Segment(0, 0, 3)]), [v.clone()], [None])
    gather_gradient(gradient)
    body = sections_of(encode_gradient(gradient, 4), 4)
    apply_gradients(gradient, body, [body], 4, MeanScaling(1.0))


def _call_others() -> None:
    v, starts, counts = host.floats([1.0, -2.0, 3.0]), host.ints([0, 3]), host.ints([2])
    norm, (lo, _) = norms(v, starts, "l2"), extrema(v, starts)
    codes = quantize(v, starts, norm, 4, _KEY)
    quantize_levels(v, starts, lo, norm, 4, _KEY)
    halves, levels = two_levels(v, starts)
    look_up(halves, 2, starts, levels.repeat(1, 2))
    low, step = lo.double(), norm.double()
    fit(v, codes, 4, starts, low, step)
    decode(codes, 4, starts, low, step)
    largest_code(pack(unpack(signs(v, starts)[0], 3, 1), 4), 3, 4)
    decode_codes(encode_codes(pack(host.ints([9] * 100), 4), 100, 4), 100, 4, 14)
    # Only so many codes are coded on eight states.
    many = pack(torch.arange(1 << 16, dtype=torch.int32, device=host.CPU) % 5 // 4, 2)
    decode_codes(encode_codes(many, 1 << 16, 2), 1 << 16, 2, 3)
    topk(v, starts, counts)
    pending = PendingUpdate(v.clone(), (v, v[:0].bfloat16()), host.zeros(3))
    materialize(pending)
    topk_pending(pending, starts, counts)
    update_residual(pending)
    sent = Entries(v[:2], mask=keep_largest(v.clone(), starts, counts))
    add_entries(host.zeros(3), sent, 1.0)
    apply_updates(PendingUpdate(v.clone(), (v.clone(),)), sent, [sent], 2, 1.0)
    apply_with_momentum(PendingUpdate(v.clone(), (v.clone(),)), sent, [sent], 2, 1, v.clone(), 1)
    # Last, when the other process has compiled the kernels that read indices.
    marked = MarkedVector.over(v.clone(), starts)
    _subtract(marked, None)
    topk_marked(marked, starts, counts)


def _subtract(x: Tensor | MarkedVector, touched: Tensor | None) -> None:
    starts, counts = host.ints([0, 3]), host.ints([2])
    places = encode_index(host.ints([0, 2]), counts, starts)
    units, n = host.floats([1.0, 1.0]).double().view(1, 2), len(places) + 5
    shape = BodyShape(counts, starts, starts, len(places), units, 1, 1, host.ints([0, 2]))
    body, ends = places.repeat(n)[:n], host.ints([n])
    subtract_bodies(x, body, ends, shape, host.floats([1.0]), 9.0, touched, 1)
