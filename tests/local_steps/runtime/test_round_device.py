"""With the model on a device the round works there, and only what is said leaves it."""

from __future__ import annotations

import gc
import itertools
import math
import threading
from contextlib import contextmanager, nullcontext, suppress

import pytest
import torch

import thinwire as tw
from thinwire import kernels
from thinwire.algorithm.compress.pending import Pending
from thinwire.algorithm.exchange import RoundContext
from thinwire.algorithm.exchange.updates import Codec
from thinwire.algorithm.serialization.body import in_pieces, pack, reader_of, unpack
from thinwire.algorithm.serialization.frame import HEADER, Kind
from thinwire.base import flat, host
from thinwire.base.flat import Spans
from thinwire.local_steps.simulate import lockstep
from thinwire.transport.ranks.work import Await, Begin, Work, WorkThread

pytest.importorskip("triton", minversion="3.6")
if torch.cuda.is_available():
    pytest.skip("here is a real one: tests/integration/gpu", allow_module_level=True)

from tests.local_steps.runtime.impostor import (
    CUDA,
    Far,
    OneOnDevice,
    as_large_models,
    impostor,
    language_model,
    near,
    rounds_of_the_default,
)

pytestmark = [
    pytest.mark.filterwarnings("ignore:overflow encountered:RuntimeWarning"),
    pytest.mark.filterwarnings("ignore:invalid value encountered:RuntimeWarning"),
]

SHAPES = ((20, 7), (0,), (3,))
D = sum(torch.Size(shape).numel() for shape in SHAPES)


def workers(N: int, far: bool, settings: dict) -> tuple[tw.LockStep, list[list[torch.Tensor]]]:
    shells, every = [], []
    for rank in range(N):
        draw = torch.Generator().manual_seed(0)
        tensors = [torch.randn(shape, generator=draw) for shape in SHAPES]
        params = [torch.nn.Parameter(Far(t) if far else t) for t in tensors]
        inner = torch.optim.SGD(params, lr=0.1)
        shells.append(tw.LocalSGD(params, inner, group=tw.Seat(rank, N), **settings))
        every.append(params)
    return tw.LockStep(shells), every


def train(cluster: tw.LockStep, every: list[list[torch.Tensor]], rounds: int) -> None:
    for round in range(rounds):
        for rank, params in enumerate(every):
            draw = torch.Generator().manual_seed(100 * round + rank)
            for p in params:
                grad = torch.randn(p.shape, generator=draw)
                p.grad = Far(grad) if isinstance(p, Far) else grad
        cluster.step()


def ends(cluster: tw.LockStep) -> list[torch.Tensor]:
    kept = [t for w in cluster.workers for t in (w.anchor, *w.worker.state.exchange_state.values())]
    return [t.near if isinstance(t, Far) else t for t in kept]


FEEDBACK = {"exchange": tw.Gather()}
SETTINGS = {
    "topk_qsgd_gather": {"compressor": tw.TopK(k=5) >> tw.QSGD(bits=4), **FEEDBACK},
    "sign_server": {"compressor": tw.Sign(), "exchange": tw.Server(tw.Feedback())},
    "randk_rescaled": {
        "compressor": tw.RandK(k=6, rescale=True),
        "exchange": tw.Gather(tw.NoFeedback()),
    },
    "topk_levels_chunks": {
        "compressor": tw.TopK(density=0.1, scope="chunk", chunk=64) >> tw.Levels(levels=3),
        **FEEDBACK,
    },
    "thinning": {"compressor": tw.TopK(density=0.1, thinning=0.75) >> tw.TwoLevel(), **FEEDBACK},
    "rotated": {"compressor": tw.Rotated(levels=255, bucket=64), **FEEDBACK},
    "downlink": {
        "compressor": tw.TopK(k=5),
        "exchange": tw.Server(downlink=tw.TopK(k=9)),
        "outer": tw.Nesterov(),
    },
}


QUICK = ("topk_qsgd_gather", "sign_server", "thinning", "downlink")


@pytest.mark.quick("thinning")
@pytest.mark.in_ci("downlink")
@pytest.mark.parametrize(
    "settings",
    [
        pytest.param(s, id=name, marks=[] if name in QUICK else pytest.mark.slow)
        for name, s in SETTINGS.items()
    ],
)
def test_a_model_on_a_device_ends_in_the_bits_of_one_on_the_host(settings: dict) -> None:
    with impostor(selfcheck=False):
        far, params = workers(2, True, settings)
        train(far, params, 2)
        on_device = ends(far)
        assert all(w.anchor.device == CUDA for w in far.workers)
    near, params = workers(2, False, settings)
    train(near, params, 2)
    for a, b in zip(on_device, ends(near), strict=True):
        assert torch.equal(a, b)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "overlap",
    [{"late": 1}, {"late": 2, "fragments": 2, "residual": "bfloat16"}, {"outer_on": "cpu"}],
    ids=str,
)
def test_late_rounds_of_a_model_on_a_device_end_in_the_bits_of_the_host(overlap: dict) -> None:
    settings = {**SETTINGS["topk_qsgd_gather"], "H": 2, **overlap}
    with impostor(selfcheck=False):
        far, params = workers(2, True, settings)
        train(far, params, 5)
        on_device = ends(far)
        home = host.CPU if "outer_on" in overlap else CUDA
        assert all(w.anchor.device == home for w in far.workers)
        assert all(p.device == CUDA for every in params for p in every)
    near, params = workers(2, False, settings)
    train(near, params, 5)
    for a, b in zip(on_device, ends(near), strict=True):
        assert torch.equal(a, b)


@pytest.fixture
def second_device_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every other worker finds that its device's kernels do not work."""
    homes = itertools.cycle([CUDA, host.CPU])
    monkeypatch.setattr(
        "thinwire.local_steps.worker.devices.usable", lambda at: next(homes) if at == CUDA else at
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "settings",
    [
        *(pytest.param(SETTINGS[name], id=name) for name in QUICK),
        *(
            pytest.param({**tw.PRESETS[name](), "H": 1}, id=name, marks=pytest.mark.slow)
            for name in tw.PRESETS
        ),
    ],
)
@pytest.mark.usefixtures("second_device_fails")
def test_a_rank_whose_device_fails_works_on_the_host_and_ends_in_the_same_bits(
    settings: dict,
) -> None:
    with impostor(selfcheck=False):
        mixed, params = workers(4, True, settings)
        train(mixed, params, 2)
        ended = ends(mixed)
        on_device = settings["exchange"].on_device
        for worker, home in zip(mixed.workers, [CUDA, host.CPU] * 2, strict=True):
            assert worker.anchor.device == (home if on_device else host.CPU)
        assert all(p.device == CUDA for every in params for p in every)
    near, params = workers(4, False, settings)
    train(near, params, 2)
    for a, b in zip(ended, ends(near), strict=True):
        assert torch.equal(a, b)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", tw.PRESETS)
def test_every_preset_ends_in_the_bits_of_the_host(name: str) -> None:
    settings = tw.PRESETS[name]()
    settings["H"] = 1
    with impostor(selfcheck=False):
        far, params = workers(4, True, settings)
        train(far, params, 2)
        on_device = ends(far)
    near, params = workers(4, False, settings)
    train(near, params, 2)
    for a, b in zip(on_device, ends(near), strict=True):
        assert torch.equal(a, b)


@pytest.mark.parametrize("table", ["reference", "cpu"])
def test_another_table_may_be_forced_on_a_device(table: str) -> None:
    settings = SETTINGS["topk_qsgd_gather"]
    with impostor(selfcheck=False) as left:
        with kernels.use(table):
            far, params = workers(2, True, settings)
            train(far, params, 2)
        on_device = ends(far)
        # By way of the host, vectors and all.
        assert left.count((D,)) > 2 * 2
    near, params = workers(2, False, settings)
    train(near, params, 2)
    for a, b in zip(on_device, ends(near), strict=True):
        assert torch.equal(a, b)


@pytest.mark.exhaustive
def test_only_what_is_said_leaves_the_device_and_never_the_vector() -> None:
    k = 5
    settings = {"compressor": tw.TopK(k=k, scope="global") >> tw.QSGD(bits=4), **FEEDBACK}
    with impostor(selfcheck=False) as left:
        cluster, params = workers(2, True, settings)
        assert (D,) in left  # Before the first round all ranks compare what they start from.
        left.clear()
        train(cluster, params, 2)
        sizes = [torch.Size(shape).numel() for shape in left]
    # Indices of 8 bytes with packed codes, and some sums of each group: no vector.
    assert max(sizes) <= 9 * k
    assert sum(sizes) < 2 * 2 * 4 * D / 4


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("C", "most"),
    [
        # The norms, and the fit, of what is kept, or is it finite; what is said; is what was heard
        # sound, and of values that have no scales: is their sum finite.
        (tw.TopK(density=0.1) >> tw.QSGD(bits=4), {"waits": 4, "copies": 6, "kernels": 19}),
        (tw.TopK(density=0.1) >> tw.Sign(), {"waits": 3, "copies": 5, "kernels": 15}),
        (tw.TopK(density=0.1), {"waits": 3, "copies": 2, "kernels": 11}),
    ],
    ids=repr,
)
def test_a_round_waits_for_the_device_four_times_at_most(
    C: tw.Compressor, most: dict, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lockstep, "decoded_once", nullcontext)  # As ranks of their own do.
    with impostor(selfcheck=False):
        cluster, params = workers(2, True, {"compressor": C, **FEEDBACK})
        train(cluster, params, 2)
        Far.counts.clear()
        train(cluster, params, 1)
        assert {name: Far.counts[name] / 2 for name in most} == most


DEFAULT = tw.qsparse_local_sgd()
RAGGED = ((20, 15), (0,), (7,), (190,))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("N", "round"),
    [
        (2, 1),
        *(pytest.param(2, round, marks=pytest.mark.slow) for round in (0, 99)),
        *(pytest.param(5, round, marks=pytest.mark.slow) for round in (1, 99)),
    ],
)
def test_masks_slices_and_tiles_of_the_default_end_in_the_bits_of_the_host(
    N: int, round: int
) -> None:
    settings = {**DEFAULT, "compressor": DEFAULT["compressor"].in_round(round)}
    with as_large_models(pieces=1), impostor(selfcheck=False):
        far, near = (OneOnDevice(RAGGED, N, settings, there) for there in (True, False))
        counts, _ = far.round(), near.round()
    assert all(map(torch.equal, far.state(), near.state()))
    assert (counts["_write_mask"] > 0) == ((N, round) not in ((2, 0), (2, 99)))
    assert counts["_step"] > 1
    assert counts["_put"] > 1


@pytest.mark.exhaustive
def test_counts_are_the_same_whether_kernels_are_interpreted_or_not() -> None:
    found = []
    for interpreted in (False, False, True):  # The first leaves the constants on the device.
        with as_large_models(), impostor(interpreted):
            group = OneOnDevice(RAGGED, 2, DEFAULT)
            found.append([group.round(), group.round()])
    for counted, run in zip(*found[1:], strict=True):
        # Tables of addresses are copied for each new model.
        for name in ("kernels", "waits", "to_host"):
            assert counted[name] == run[name]
        assert counted["peak"] == pytest.approx(run["peak"], rel=0.2)


COUNTED = "to_host", "to_device", "peak", "waits", "copies", "launches"
LIMITS = {
    (2, "round 0"): (0.26, 0.30, 1.7, 15, 220, 1150),
    (2, "round 1"): (0.28, 0.46, 2.0, 29, 240, 1600),
    (2, "settled"): (0.06, 0.08, 1.3, 6, 10, 410),
    (5, "round 0"): (0.26, 0.45, 1.7, 20, 250, 1100),
    (5, "round 1"): (0.28, 0.67, 1.4, 28, 220, 1500),
    (5, "settled"): (0.09, 0.25, 1.7, 38, 140, 2200),
}
"""The first three are bytes a parameter. Codes of all entries take 0.25, and a mask 0.125."""


@pytest.mark.exhaustive
@pytest.mark.parametrize("N", [2, pytest.param(5, marks=pytest.mark.slow)])
def test_the_default_stays_on_the_device_and_only_what_is_sent_crosses(N: int) -> None:
    shapes = language_model(width=96, layers=2, words=1000)
    d = sum(map(math.prod, shapes))
    with as_large_models(pieces=10), impostor(interpreted=False):
        for name, counts in rounds_of_the_default(shapes, N):
            counts["launches"] = counts["kernels"] + counts["operations"]
            for what, most in zip(COUNTED, LIMITS[N, name], strict=True):
                assert 0 < counts[what] <= most * (d if what in COUNTED[:3] else 1), (name, what)
            assert not counts["blocking"]


@pytest.mark.parametrize(("N", "bad"), [(2, torch.nan), (5, -torch.inf)])
def test_a_device_names_the_tensor_that_is_not_finite_in_a_later_slice(N: int, bad: float) -> None:
    with as_large_models(pieces=1), impostor(interpreted=False):
        group = OneOnDevice(RAGGED, N, DEFAULT)
        group.every[1][3][100] = bad  # Beside zeros.
        with pytest.raises(tw.NonFiniteError) as raised:
            group.cluster.sync()
    assert list(raised.value.found) == [(1, group.workers[1].worker.spans.names[3])]
    assert not group.workers[1].residual.near.any()


@pytest.mark.exhaustive
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_a_round_in_place_takes_a_third_of_a_vector_at_most_beside_what_stays(
    dtype: torch.dtype,
) -> None:
    lengths, N = [40_000] * 8, 8
    settings = {"compressor": tw.TopK(density=0.01) >> tw.QSGD(bits=4), **FEEDBACK}
    vector = 4 * sum(lengths)
    gc.collect()
    cached = Far.held  # Constants of earlier tests' models.
    with impostor(interpreted=False):
        workers, every = [], []
        for rank in range(N):  # The first on the device, whose memory is its alone.
            every.append([torch.zeros(n, dtype=dtype) for n in lengths])
            params = [torch.nn.Parameter(t if rank else Far(t)) for t in every[-1]]
            inner = torch.optim.SGD(params, lr=0.1)
            workers.append(tw.LocalSGD(params, inner, group=tw.Seat(rank, N), **settings))
        cluster, draws = tw.LockStep(workers), torch.Generator().manual_seed(0)
        for _ in range(2):
            for tensor in itertools.chain(*every):
                tensor.add_(torch.randn(len(tensor), generator=draws).to(dtype))
            gc.collect()
            before = Far.peak = Far.held
            cluster.sync()
        peak = Far.peak  # Before `anchor` and `residual` make their copies.
        # More entries than one rank alone could have moved in two rounds.
        assert workers[0].anchor.near.count_nonzero() > 0.02 * sum(lengths)
        assert workers[0].residual.device == CUDA
        assert torch.equal(workers[0].anchor.near, workers[1].anchor)
        assert peak - before < 0.3 * vector
        assert peak - cached < 3.3 * vector  # Parameters, anchor, residual.


@pytest.mark.exhaustive
def test_a_refused_round_has_written_nothing_on_a_device() -> None:
    with impostor(selfcheck=False):
        cluster, params = workers(2, True, SETTINGS["topk_qsgd_gather"])
        train(cluster, params, 1)
        before = ends(cluster)
        kept = [t.clone() for t in before]
        params[1][0].near[2, 3] = torch.nan
        with pytest.raises(tw.NonFiniteError, match="rank 1"):
            cluster.sync()
        assert all(torch.equal(a, b) for a, b in zip(kept, ends(cluster), strict=True))


@pytest.mark.exhaustive
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_half_precision_rounds_in_place_are_those_of_the_host(dtype: torch.dtype) -> None:
    ended = []
    for far in (True, False):
        with impostor(selfcheck=False) if far else nullcontext():
            torch.manual_seed(0)
            tensors = [torch.randn(shape).to(dtype) for shape in SHAPES]
            given = [[Far(t.clone()) if far else t.clone() for t in tensors] for _ in range(2)]
            params = [[torch.nn.Parameter(t) for t in own] for own in given]
            shells = [
                tw.LocalSGD(
                    own,
                    torch.optim.SGD(own, lr=0.1),
                    group=tw.Seat(rank, 2),
                    outer=tw.Average(lr=0.7),
                    **SETTINGS["topk_qsgd_gather"],
                )
                for rank, own in enumerate(params)
            ]
            cluster = tw.LockStep(shells)
            for _ in range(2):
                for own in given:
                    for t in own:
                        moved = near(t)
                        moved += torch.randn(moved.shape).to(dtype)
                cluster.sync()
            ended.append([*ends(cluster), *(near(t) for own in given for t in own)])
    assert all(torch.equal(a, b) for a, b in zip(*ended, strict=True))


QUANTIZERS = [
    tw.QSGD(bits=4),
    tw.QSGD(bits=4, norm="max", scale="none"),
    tw.QSGD(bits=4, norm="max", bucket=16),
    tw.Levels(levels=3),
    tw.Levels(levels=3, scale="none"),
    tw.Rotated(levels=3),
    tw.Sign(),
    tw.Ternary(),
    tw.TwoLevel(),
]


@pytest.mark.exhaustive
@pytest.mark.parametrize("Q", QUANTIZERS, ids=repr)
def test_a_device_finds_what_is_not_finite_by_the_scales(Q: tw.Compressor) -> None:
    spans = Spans(("a", "b"), ((40,), (30,)))
    with impostor(selfcheck=False):
        for C in (Q, tw.TopK(k=4) >> Q):
            ctx = RoundContext(0, 1, 0, tw.Key(0), C, spans, 0, device=CUDA)
            for bad in (torch.nan, torch.inf, -torch.inf):
                for rest in (torch.zeros(70), torch.randn(70)):
                    rest[45] = bad
                    frame, _ = Codec(ctx, 1).message(Pending(Far(rest)))
                    assert frame[3] == Kind.ALARM
                    assert int.from_bytes(frame[HEADER:], "little") == 1


@pytest.mark.exhaustive
def test_what_a_device_finds_broken_is_told_in_the_words_of_the_host() -> None:
    C, spans = tw.TopK(k=9) >> tw.QSGD(bits=4, coding="fixed"), Spans.of(900)
    body = b"form" + pack(C.compress(torch.randn(900), tw.Key(0)), C)

    def read(broken: bytes, device: torch.device) -> str:
        reader = reader_of(broken, "frame from rank 1", device)
        reader.take(4, "form")
        try:
            unpack(reader, C, spans, tw.Key(0), device)
            reader.end()
        except tw.FrameError as error:
            return str(error)
        return ""

    with impostor(selfcheck=False):
        for at in range(4, len(body)):
            broken = bytearray(body)
            broken[at] ^= 0x91
            assert read(bytes(broken), CUDA) == read(bytes(broken), host.CPU)


@pytest.mark.exhaustive
def test_codes_of_a_device_go_as_they_are_packed_where_the_line_is_fast() -> None:
    C, v = tw.QSGD(bits=4), torch.randn(4000).pow(5)
    near = C.compress(v, tw.Key(0))
    with impostor(selfcheck=False):
        far = C.compress(Far(v.clone()), tw.Key(0))
        slow, fast = (b"".join(in_pieces(far, C, rate)) for rate in (1e6, 1e12))
        spans = Spans.of(len(v))
        for body in slow, fast:
            reader = reader_of(body, "here", CUDA)
            heard = unpack(reader, C, spans, tw.Key(0), CUDA)
            reader.end()
            assert torch.equal(C.decompress(heard).near, C.decompress(near))
        # A code above the greatest there may be is known when the device has looked.
        broken = bytearray(fast)
        broken[-5] = 255
        reader = reader_of(bytes(broken), "frame from rank 1", CUDA)
        unpack(reader, C, spans, tw.Key(0), CUDA)
        with pytest.raises(tw.FrameError, match="frame from rank 1: code 15 is above 14"):
            reader.end()
    assert slow == pack(near, C)
    assert len(slow) < len(fast) <= C.nbytes(len(v))


@pytest.mark.parametrize("together", [1, 30, 1 << 24])
def test_differences_are_those_of_the_host_for_tensors_of_every_type(together, monkeypatch) -> None:
    monkeypatch.setattr(flat, "TOGETHER", together)
    types = (torch.float32, torch.bfloat16, torch.float16, torch.bfloat16, torch.float32)
    shapes = ((3, 5), (20,), (4, 4), (0,), ())
    draws = torch.Generator().manual_seed(0)
    tensors = [torch.randn(s, generator=draws).to(t) for s, t in zip(shapes, types, strict=True)]
    anchor = torch.randn(52, generator=draws)
    with impostor(selfcheck=False):
        there = flat.difference(Far(anchor), [Far(t) for t in tensors])
        Far.counts.clear()
        far = [Far(t.clone()) for t in tensors]
        flat.write(there, far)
        read = flat.read(far, device=CUDA)
        assert Far.counts["waits"] == 0
    near = flat.difference(anchor, tensors)
    assert torch.equal(there.near, near)
    flat.write(near, tensors)
    assert all(torch.equal(a.near, b) for a, b in zip(far, tensors, strict=True))
    assert torch.equal(read.near, flat.read(tensors))


def test_a_vector_on_a_device_does_not_mix_with_one_of_the_host() -> None:
    with impostor(selfcheck=False) as left:
        far = torch.zeros(3, device=CUDA)
        with pytest.raises(RuntimeError, match="same device"):
            far + torch.zeros(3)
        with pytest.raises((RuntimeError, TypeError)):
            far.numpy()
        assert left == []
        assert far.cpu().tolist() == [0, 0, 0]
        assert left == [(3,)]


def test_a_checkpoint_of_the_host_goes_on_where_the_model_is() -> None:
    settings = SETTINGS["downlink"]
    near, params = workers(2, False, settings)
    train(near, params, 1)
    saved = [w.state_dict() for w in near.workers]
    with impostor(selfcheck=False):
        far, params = workers(2, True, settings)
        for worker, state in zip(far.workers, saved, strict=True):
            worker.load_state_dict(state)
        assert {t.device for w in far.workers for t in w.worker.state.exchange_state.values()} == {
            CUDA
        }
        assert all(w.anchor.device == CUDA for w in far.workers)


def test_conversations_beside_local_steps_follow_the_streams_of_who_began_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    chosen = threading.local()

    def streams():
        begun = chosen.stream

        @contextmanager
        def followed():
            chosen.stream = begun
            yield

        return followed

    assert host.streams()().__class__ is nullcontext  # No device is in use here.
    monkeypatch.setattr(host, "streams", streams)
    seen = []

    def drive(coroutine):
        seen.append(chosen.stream)

    thread = WorkThread(drive, lambda: None)
    for stream in ("one", "other"):
        chosen.stream = stream

        def begins():
            work = Work(iter(()))
            yield Begin(work)
            yield Await(work)

        with suppress(StopIteration):
            next(thread.beside(begins()))
    assert seen == ["one", "other"]


@pytest.mark.slow
def test_a_device_evens_out_its_update_nearly_as_the_host_does(monkeypatch) -> None:
    monkeypatch.setitem(globals(), "SHAPES", ((48, 32), (48, 32), (3,)))
    starts = ends(workers(2, False, {})[0])
    with impostor(selfcheck=False):
        far, params = workers(2, True, {"outer": tw.Evened()})
        train(far, params, 2)
        there = ends(far)
    near, params = workers(2, False, {"outer": tw.Evened()})
    train(near, params, 2)
    here = ends(near)
    assert torch.equal(*there)
    assert 0 < (there[0] - here[0]).norm() < 0.05 * (here[0] - starts[0]).norm()
