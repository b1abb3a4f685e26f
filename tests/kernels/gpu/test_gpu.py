"""The Triton kernels agree with the definition bit for bit: on a CUDA device where there is one,
and else under Triton's interpreter, which takes milliseconds for what a device does in none.

The interpreter shows what a kernel means, not how a compiler rounds it: `test_gpu_compile.py`
reads that from what is compiled for a device.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from contextlib import nullcontext

import pytest
import torch

from tests.kernels.comparisons import COMPARISONS, Compared, rotations
from tests.kernels.kernel_cases import KEY, NAMED, same, some_counts, vector
from thinwire import kernels
from thinwire.base import host
from thinwire.errors import ConfigError
from thinwire.kernels import Entries, Kernels, PendingUpdate, cpu, masks, reference

pytestmark = [
    # The interpreter computes with numpy, which warns where the definition overflows, too.
    pytest.mark.filterwarnings("ignore:overflow encountered:RuntimeWarning"),
    pytest.mark.filterwarnings("ignore:invalid value encountered:RuntimeWarning"),
]
DEVICE = torch.device("cuda", 0) if torch.cuda.is_available() else host.CPU

ONE = [0, 300]
FEW = [0, 0, 3, 200, 200, 300]
QUICK = [
    pytest.param(vector(name, starts[-1]), torch.tensor(starts), id=f"{name}-{len(starts) - 1}")
    for name, starts in [
        ("normal", FEW),
        ("wide", ONE),
        ("all_equal", FEW),
        ("two_valued", ONE),
        ("opposite_huge", [0, 150, 300]),
        ("subnormal", ONE),
        ("negative_zero", [0, 100, 300]),
        ("normal", [0, 1]),
        ("normal", [0, 0]),
    ]
]
SLOW = [
    pytest.param(v, starts, id=name, marks=pytest.mark.slow)
    for name, v, starts in NAMED
    if len(v) > 7 and len(starts) < 30
][::5]
cases = pytest.mark.parametrize(("v", "starts"), QUICK + SLOW)


@pytest.fixture(scope="module")
def gpu() -> Kernels:
    pytest.importorskip("triton", minversion="3.6")
    if DEVICE.type == "cuda":
        return kernels.active(DEVICE)
    with kernels.use("gpu") as table:
        return table


def there(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a copy where the kernels work."""
    return tensor.clone().to(DEVICE)


def agree(mine: torch.Tensor, defined: torch.Tensor) -> None:
    same(mine.cpu(), defined)


@pytest.mark.in_ci("*-normal-1000-one", "*-negative_zero-2")
@pytest.mark.quick("*-normal-5")
@cases
@pytest.mark.parametrize("comparison", COMPARISONS)
def test_operations_agree(comparison, v: torch.Tensor, starts: torch.Tensor, gpu: Kernels) -> None:
    comparison(Compared(gpu, DEVICE, brief=True), v, starts)


@pytest.mark.exhaustive
def test_sums_agree_over_the_edge_of_a_chunk(gpu: Kernels) -> None:
    n = 65536 + 300
    v = vector("wide", n)
    starts = torch.tensor([0, 65000, 65500, n])
    agree(gpu.norms(there(v), starts, "l1"), reference.norms(v, starts, "l1"))


@pytest.mark.exhaustive
def test_small_groups_are_summed_in_batches(gpu: Kernels, monkeypatch: pytest.MonkeyPatch) -> None:
    from thinwire.kernels.gpu import vectors

    monkeypatch.setattr(vectors, "BATCH", 3)
    v, starts = vector("normal", 70), torch.arange(0, 71, 7)
    agree(gpu.norms(there(v), starts, "l2"), reference.norms(v, starts, "l2"))
    ones = torch.ones(10).double()
    coded = reference.signs(v, starts)[0], 1, starts, -ones, 2 * ones
    agree(gpu.fit(there(v), there(coded[0]), *coded[1:]), reference.fit(v, *coded))


def test_checksums_agree_and_tell_any_other_bit(gpu: Kernels) -> None:
    v, starts = vector("wide", 20_000), torch.tensor([0, 0, 17_000, 20_000])
    sums = reference.checksums(v, starts)
    agree(gpu.checksums(there(v), starts), sums)
    agree(cpu.checksums(v, starts), sums)
    for place, group in ((0, 1), (16_999, 1), (17_000, 2)):
        other = v.clone()
        other.view(torch.int32)[place] ^= 1 << place % 32
        assert (cpu.checksums(other, starts) != sums).nonzero().tolist() == [[group]]
    other = v[[1, 0, *range(2, len(v))]]
    assert cpu.checksums(other, starts)[1] != sums[1]
    # Two signs of zero, whose places gave one sum when less was mixed.
    zeros, one = torch.zeros(65_536), torch.tensor([0, 65_536])
    signs = []
    for place in (6855, 64_253):
        signs.append(zeros.clone())
        signs[-1][place] = -0.0
    assert cpu.checksums(signs[0], one) != cpu.checksums(signs[1], one)


def test_the_first_bad_group_is_named(gpu: Kernels) -> None:
    starts = torch.tensor([0, 10, 10, 90, 3000])
    for place, group in [(0, 0), (10, 2), (89, 2), (2999, 3)]:
        for bad in (torch.nan, torch.inf, -torch.inf):
            v = vector("normal", 3000)
            v[place] = v[2999] = bad
            assert gpu.first_nonfinite(there(v), starts) == group


@pytest.mark.in_ci("3000")
@pytest.mark.parametrize("n", [3000, pytest.param(40_000, marks=pytest.mark.slow)])
def test_ties_go_to_the_lower_index_over_the_edge_of_a_piece(n: int, gpu: Kernels) -> None:
    drawn = torch.randint(0, 3, (n,), generator=torch.Generator().manual_seed(n))
    v, starts = drawn.float() - 1, torch.tensor([0, n // 2 + 7, n])
    for counts in (torch.tensor([n // 10, n // 3]), torch.tensor([0, n - n // 2 - 7])):
        agree(gpu.topk(there(v), starts, counts), reference.topk(v, starts, counts))


def test_infinities_and_nans_are_the_largest_magnitudes(gpu: Kernels) -> None:
    v = vector("normal", 100)
    v[[3, 50, 99]] = torch.tensor([torch.inf, torch.nan, -torch.inf])
    starts, counts = torch.tensor([0, 100]), torch.tensor([3])
    assert gpu.topk(there(v), starts, counts).tolist() == [3, 50, 99]


@pytest.mark.exhaustive
@pytest.mark.parametrize("levels", [1, 32767])
def test_rounding_agrees_at_the_ends_of_the_widths(levels: int, gpu: Kernels) -> None:
    v, starts = vector("normal", 4400), torch.tensor([0, 100, 4400])
    norm = reference.norms(v, starts, "max")
    packed = gpu.quantize(there(v), starts, norm, levels, KEY)
    agree(packed, reference.quantize(v, starts, norm, levels, KEY))
    lo, hi = reference.extrema(v, starts)
    step = (hi - lo) / levels
    packed = gpu.quantize_levels(there(v), starts, lo, step, levels, KEY)
    agree(packed, reference.quantize_levels(v, starts, lo, step, levels, KEY))


def test_decoding_agrees_for_any_scales_a_frame_may_hold(gpu: Kernels) -> None:
    starts = torch.arange(0, 36 * 9, 9)
    codes = torch.arange(35 * 9, dtype=torch.int32) % 16
    packed = reference.pack(codes, 4)
    lows = torch.tensor([-3.0, 0.0, -0.0, 0.1, -3.4e38]).double().repeat_interleave(7)
    steps = torch.tensor([1.0, -1.0, 0.0, -0.0, 0.1, 1e-45, 3.4e38]).double().repeat(5)
    coded = 4, starts, lows, steps
    agree(gpu.decode(there(packed), *coded), reference.decode(packed, *coded))


@pytest.mark.in_ci("1", "2", "3", "8", "13", "16")
@pytest.mark.slow
@pytest.mark.parametrize("width", range(1, 17))
def test_packing_agrees(width: int, gpu: Kernels) -> None:
    for n in (0, 5, 4099):
        drawn = torch.Generator().manual_seed(n)
        codes = torch.randint(0, 1 << width, (n,), generator=drawn, dtype=torch.int32)
        data = reference.pack(codes, width)
        agree(gpu.pack(there(codes | -(1 << width)), width), data)
        agree(gpu.unpack(there(data), n, width), codes)
        assert gpu.largest_code(there(data), n, width) == int(codes.max() if n else 0)
    assert gpu.largest_code(there(data | 128), n, width) == reference.largest_code(
        data | 128, n, width
    )


@pytest.mark.parametrize("lengths", [[3, 0, 1, 300], [1500, 2]])
def test_rotations_agree(lengths: list[int], gpu: Kernels) -> None:
    starts = torch.tensor([0, *lengths]).cumsum(0)
    rotations(Compared(gpu, DEVICE), vector("wide", int(starts[-1])), starts)


@pytest.mark.exhaustive
def test_long_groups_are_sifted_and_where_that_fails_all_is_compared(
    gpu: Kernels, monkeypatch: pytest.MonkeyPatch
) -> None:
    from thinwire.kernels.gpu import select

    fine = []

    def noted(*given: object) -> object:
        answer = sift(*given)
        fine.append(answer.fine.tolist())
        return answer

    sift = select.sift
    monkeypatch.setattr(select, "sift", noted)
    n = 9000
    ties, together = torch.zeros(n), torch.zeros(n)
    ties[5000:5020] = 1.0  # Fewer than are asked for: the rest are zeros, the first of them.
    together[4000:4200] = vector("normal", 200)
    v = torch.cat([vector("normal", n), ties, together, vector("normal", n), vector("wide", 30)])
    starts = torch.tensor([0, n, 2 * n, 3 * n, 4 * n, 4 * n + 30])
    counts = torch.tensor([90, 90, 90, 3000, 3])
    agree(gpu.topk(there(v), starts, counts), reference.topk(v, starts, counts))
    pending = v * 2, (v[: 2 * n], v[2 * n :]), None, 1.0
    far = kernels.PendingUpdate(there(pending[0]), tuple(map(there, pending[1])))
    mine = gpu.topk_pending(far, starts, counts)
    defined = reference.topk_pending(kernels.PendingUpdate(*pending), starts, counts)
    for ours, theirs in zip(mine, defined, strict=True):
        agree(ours, theirs)
    # Nor is a group sifted that lies in several tensors; the last of them may be empty.
    held = *pending[1], v[:0]
    far = kernels.PendingUpdate(there(pending[0]), tuple(map(there, held)))
    near = kernels.PendingUpdate(pending[0], held)
    cut = torch.tensor([0, len(v)]), torch.tensor([300])
    for ours, theirs in zip(
        gpu.topk_pending(far, *cut), reference.topk_pending(near, *cut), strict=True
    ):
        agree(ours, theirs)
    assert fine.pop() == [False]
    # What is asked for densely is not sifted.
    assert fine == [[True, False, True, False, True]] * 2


@pytest.mark.exhaustive
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("few", [True, False])
def test_pending_updates_agree(
    dtype: torch.dtype, few: bool, gpu: Kernels, monkeypatch: pytest.MonkeyPatch
) -> None:
    from thinwire.kernels.gpu import select

    monkeypatch.setattr(select, "LONGEST_HELD", select.LONGEST_HELD if few else 0)
    for scale, decay in ((1.0, None), (1e-6, 0.9), (1e-40, 1.0), (2000.0, 1.0)):
        anchor = vector("normal", 400) * scale
        params = [(p * 1.01).to(dtype) for p in anchor.split([150, 0, 250])]
        residual = None if decay is None else vector("wide", 400).clamp(-scale, scale)
        near = kernels.PendingUpdate(anchor, tuple(params), residual, decay or 1.0)
        left = None if residual is None else there(residual)
        far = kernels.PendingUpdate(there(anchor), tuple(map(there, params)), left, decay or 1.0)
        agree(gpu.materialize(far), reference.materialize(near))
        for cuts, counts in (([0, 150, 150, 400], [20, 0, 3]), ([0, 400], [9])):
            cut = torch.tensor(cuts), torch.tensor(counts)
            mine, defined = gpu.topk_pending(far, *cut), reference.topk_pending(near, *cut)
            agree(mine[0], defined[0])
            agree(mine[1], defined[1])


SECTIONS = {
    "several codes": ([1000, 3, 50, 0, 7, 900], [20, 1, 50, 0, 0, 1], None),
    "bitmaps": ([16, 5000], [8, 2500], None),
    "positions in chunks": ([64] * 5, [2, 1, 0, 2, 2], [0, 256, 320]),
    "gaps over chunks": ([64] * 5, [20, 8, 0, 9, 30], [0, 256, 320]),
    "no group": ([], [], None),
    "pieces": ([30_000, 500], [2100, 20], None),
    "positions in rows": ([1 << 14] * 2100, [1] * 2100, [0, 2100 << 14]),
    "one large gap": ([1 << 33 >> 1], [9], None),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=[pytest.mark.slow] if n == "pieces" else []) for n in SECTIONS]
)
def test_index_sections_agree(name: str, gpu: Kernels) -> None:
    lengths, counts, cuts = SECTIONS[name]
    starts = torch.tensor([0, *lengths]).cumsum(0)
    cut = (
        torch.tensor(counts, dtype=torch.int64),
        starts,
        None if cuts is None else torch.tensor(cuts),
    )
    if name == "one large gap":
        index = torch.tensor([0, 1, 2, 3, 4, 5, 6, 7, (1 << 32) - 1])
    else:
        index = cpu.randk(*reversed(cut[:2]), KEY)
    data = cpu.encode_index(index, *cut)
    agree(gpu.encode_index(there(index), *cut), data)
    back, used, problem = gpu.decode_index(there(torch.cat([data, data[:3]])), *cut)
    assert (used, problem) == (len(data), "")
    agree(back, index)


def test_a_piece_longer_than_its_gaps_can_be_is_left_to_the_host() -> None:
    pytest.importorskip("triton", minversion="3.6")
    from thinwire.kernels.gpu import index

    cut = torch.tensor([3]), torch.tensor([0, 900]), torch.tensor([0, 900])
    data = torch.tensor([4, 200, 0, 0, 0, *[255] * 200], dtype=torch.uint8)
    sent = torch.nn.functional.pad(data, (0, 40 - len(data) % 8)).view(torch.int64)
    assert index.read_index(data, sent, 0, *cut, torch.zeros(1, dtype=torch.int32)) is None
    assert index.decode_index(data, *cut)[2] == "a gap runs past a group of 900"


@pytest.mark.exhaustive
def test_broken_index_sections_are_refused_in_the_words_of_the_host(gpu: Kernels) -> None:
    draws = torch.Generator().manual_seed(1)
    cut = torch.tensor([6, 3]), torch.tensor([0, 200, 260]), None
    data = cpu.encode_index(cpu.randk(cut[1], cut[0], KEY), *cut)
    chunks = torch.tensor([2, 3]), torch.tensor([0, 32, 64]), torch.tensor([0, 64])
    for case in range(40):
        broken = data.clone()
        broken[int(torch.randint(len(data), (), generator=draws))] ^= 1 << case % 8
        for given in (cut, chunks):
            mine, defined = (
                gpu.decode_index(there(broken), *given),
                cpu.decode_index(broken, *given),
            )
            assert mine[1:] == defined[1:]
            assert (mine[0] is None) == (defined[0] is None)
            if defined[0] is not None:
                agree(mine[0], defined[0])


@pytest.mark.parametrize("n", [0, 1, 1500])
def test_words_agree(n: int, gpu: Kernels) -> None:
    for key in (KEY, (0, 0), (2**32 - 1, 1)):
        agree(gpu.words(n, key), reference.words(n, key))


@pytest.mark.exhaustive
def test_triton_is_imported_for_a_cuda_vector_alone_and_missed_in_one_line() -> None:
    # Making an optimizer would import it, too: torch itself looks for Triton then.
    program = """
import sys, torch, thinwire as tw
from thinwire import kernels
C = tw.TopK(k=2) >> tw.QSGD(bits=4)
C.decompress(C.compress(torch.ones(9), tw.Key(0)))
assert not [name for name in sys.modules if name.split(".")[0] == "triton"]
sys.modules["triton"] = None
assert kernels.active(torch.device("cuda", 0)).name == "cpu"
try:
    kernels.use("gpu").__enter__()
except tw.ConfigError as error:
    print(error)
"""
    called = [sys.executable, "-c", program]
    done = subprocess.run(called, capture_output=True, text=True, timeout=120, check=True)
    assert "pip install triton" in done.stdout
    (warning,) = done.stderr.splitlines()
    assert "rounds run on the host" in warning
    assert "pip install triton" in warning
    assert "cuda:0" in warning


def test_the_gpu_table_refuses_vectors_of_the_host_but_under_the_interpreter(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pytest.importorskip("triton", minversion="3.6")
    from thinwire.kernels import gpu

    monkeypatch.setattr(gpu, "interpreted", lambda: False)
    with pytest.raises(ConfigError, match="TRITON_INTERPRET=1"):
        kernels._on_device(host.CPU)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_device_chooses_its_table_and_use_overrides_it(gpu: Kernels) -> None:
    cuda = torch.device("cuda", 0)
    from tests.local_steps.runtime.impostor import impostor

    with nullcontext() if torch.cuda.is_available() else impostor():
        assert (kernels.active().name, kernels.active(cuda).name) == ("cpu", "gpu")
    with kernels.use("reference"):
        assert (kernels.active().name, kernels.active(cuda).name) == ("reference", "reference")
    assert gpu.name == "gpu"
    with pytest.raises(ValueError, match="reference, cpu, gpu"), kernels.use("tpu"):
        pass
    assert issubclass(ConfigError, ValueError)


def test_the_residual_takes_the_pending_update(gpu: Kernels) -> None:
    mine, defined = (pending_update("normal", 300, to) for to in (there, torch.clone))
    gpu.update_residual(mine)
    reference.update_residual(defined)
    agree(mine.residual, defined.residual)


def pending_update(name: str, n: int, to: Callable, residual: bool = True) -> PendingUpdate:
    """Returns a pending update of four tensors, of which two are empty."""
    v = vector(name, n)
    params = tuple(map(to, (v.flip(0) * 0.7).split([n // 3, 0, n - n // 3, 0])))
    return PendingUpdate(to(v), params, to(v * 0.1) if residual else None, 0.9)


fewer_cases = pytest.mark.parametrize(("v", "starts"), QUICK + SLOW[::4])


@pytest.mark.slow
@pytest.mark.in_ci("normal-1000-one", "subnormal-1")
@fewer_cases
def test_two_levels_agree(v: torch.Tensor, starts: torch.Tensor, gpu: Kernels) -> None:
    agreed = Compared(gpu, DEVICE)
    packed, levels = agreed("two_levels", [v], starts)
    agreed("look_up", [packed], 2, starts, torch.cat([-levels, levels], 1))


def test_two_levels_agree_over_chunks_and_batches_and_after_the_last_round(
    gpu: Kernels, monkeypatch: pytest.MonkeyPatch
) -> None:
    from thinwire.kernels import conventions
    from thinwire.kernels.gpu import vectors

    monkeypatch.setattr(vectors, "BATCH", 4)
    monkeypatch.setattr(conventions, "CHUNK", 128)
    monkeypatch.setattr(reference.vectors, "CHUNK", 128)
    for module in (conventions, reference.quantization):
        monkeypatch.setattr(module, "LLOYD_ROUNDS", 3)
    v = vector("normal", 500).pow(3)
    v[400] = -0.0
    Compared(gpu, DEVICE)("two_levels", [v], torch.tensor([0, 70, 70, 390, 500]))


@pytest.mark.slow
def test_two_levels_agree_for_more_groups_than_one_program_moves(gpu: Kernels) -> None:
    Compared(gpu, DEVICE)(
        "two_levels", [vector("normal", 390)], torch.tensor([0, 200, *[200] * 130, 390])
    )


@pytest.mark.in_ci("reference")
def test_what_is_not_finite_shows_in_the_magnitudes_also_beside_a_zero(table: Kernels) -> None:
    v = torch.tensor([[1.0, other, bad] for bad in (torch.nan, -torch.inf) for other in (0, 2)])
    _, levels = table.two_levels(v.view(-1), torch.arange(0, 13, 3))
    assert not levels[:, 1].isfinite().any()


@pytest.mark.parametrize("width", [1, 3, 8])
def test_codes_are_looked_up_over_the_edge_of_a_block(width: int, gpu: Kernels) -> None:
    starts = torch.tensor([0, 0, 1000, 4097, 4097, 4200, 4200])
    packed = reference.pack(reference.words(4200, KEY).int() % (1 << width), width)
    books = vector("negative_zero", 6 << width).view(-1, 6).T
    Compared(gpu, DEVICE)("look_up", [packed], width, starts, books)


def kept_alike(gpu: Kernels, v: torch.Tensor, starts: torch.Tensor, counts: torch.Tensor) -> None:
    mine, defined, k = there(v), v.clone(), int(counts.sum())
    agree(gpu.keep_largest(mine, starts, counts), reference.keep_largest(defined, starts, counts))
    agree(mine[:k], defined[:k])


@pytest.mark.exhaustive
@fewer_cases
def test_masks_agree(v: torch.Tensor, starts: torch.Tensor, gpu: Kernels) -> None:
    for counts in (some_counts(starts, 3), starts.diff()):
        kept_alike(gpu, v, starts, counts)


@pytest.mark.slow
def test_masks_of_long_groups_give_ties_to_the_lower_index(gpu: Kernels) -> None:
    v = (reference.words(8500, KEY) % 5 - 2).float()
    v[[5, 4096]] = torch.tensor([torch.nan, -torch.inf])
    starts = torch.tensor([0, 3, 3, 8230, 8301, 8500])
    kept_alike(gpu, v, starts, torch.tensor([3, 0, 5500, 0, 190]))


def updates_of(name: str, n: int, first: int, to: Callable) -> list[Entries]:
    """Returns updates for n entries: with an index, a mask, dense, and without any entry."""
    v, drawn = vector(name, n).roll(1), reference.words(first + n + 9, KEY) % 3 == 0
    index = drawn[first : first + n].nonzero().view(-1)
    # It has bits before and after these entries, too.
    mask = to(masks.mask_of(drawn.nonzero().view(-1), len(drawn)))
    return [
        Entries(to(v[index]), to(index + first), first=first),
        Entries(to(-v[index].flip(0)), mask=mask, first=first),
        Entries(to(v)),
        Entries(to(v[:0]), to(index[:0])),
    ]


update_cases = pytest.mark.parametrize(
    ("name", "n", "first"),
    [
        ("normal", 0, 0),
        ("normal", 1, 7),
        ("wide", 1100, 64),
        ("subnormal", 300, 3),
        ("negative_zero", 300, 13),
        pytest.param("normal", 17_000, 5, marks=pytest.mark.slow),
    ],
)


@update_cases
def test_entries_are_added_alike(name: str, n: int, first: int, gpu: Kernels) -> None:
    both = (updates_of(name, n, first, to) for to in (there, torch.clone))
    for far, near in zip(*both, strict=True):
        mine, defined = there(vector(name, n)), vector(name, n)
        gpu.add_entries(mine, far, -0.3)
        reference.add_entries(defined, near, -0.3)
        agree(mine, defined)


@pytest.mark.in_ci("None-*", "*-normal-1-7", "*-wide-*")
@pytest.mark.slow
@update_cases
@pytest.mark.parametrize("sent", [0, 1, 2, None])
def test_rounds_end_alike(name: str, n: int, first: int, sent: int | None, gpu: Kernels) -> None:
    ends = []
    for table, to in ((gpu, there), (reference, torch.clone)):
        given, updates = (
            pending_update(name, n, to, sent is not None),
            updates_of(name, n, first, to),
        )
        table.apply_updates(given, updates[sent or 0], updates[sent:], 3, 0.7)
        ends.append([t for t in (given.anchor, *given.params, given.residual) if t is not None])
    for mine, defined in zip(*ends, strict=True):
        agree(mine, defined)


def test_broken_places_reach_nothing_beyond_the_vector_and_the_values(gpu: Kernels) -> None:
    room, values = there(torch.zeros(30)), there(torch.ones(30))
    index, mask = there(torch.tensor([5, 4, 15, 14])), there(torch.full((16,), 255).byte())
    gpu.add_entries(room[10:20], Entries(values[:4], index, first=5), 1.0)
    gpu.add_entries(room[10:20], Entries(values[:3], mask=mask), 1.0)
    assert room.tolist() == [0] * 10 + [2, 1, 1, 0, 0, 0, 0, 0, 0, 1] + [0] * 10
