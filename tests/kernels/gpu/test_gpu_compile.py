"""Every Triton kernel compiles for every GPU since Volta, and for AMD's.

For a Hopper it does to instructions that round as the definition does, and what a program holds
fits in registers.

No device is needed for it: the arguments are of the host and nothing is run.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import torch

pytestmark = pytest.mark.slow

INSTRUCTION = re.compile(r"^\s*(?:@!?%\w+\s+)?([a-z]\w*(?:\.\w+)+)", re.MULTILINE)


def inexact(ptx: str) -> set[str]:
    """Instructions that round otherwise than IEEE 754 does, lose subnormals, or add in any order.

    Rounding down is spared: what the kernels round down is 0 or normal.
    """
    used = set(INSTRUCTION.findall(ptx))
    return {
        name
        for name in used
        if name.startswith("fma.")
        or (".ftz" in name and not name.startswith("cvt.rmi."))
        or re.match(r"(div|sqrt|rcp)\.(?!rn\.).*f\d+$", name)
        or re.match(r"(atom|red)\..*f\d+$", name)
    }


def test_what_is_inexact_is_seen() -> None:
    bad = ["fma.rn.f32", "add.rn.ftz.f32", "div.full.f32", "sqrt.approx.f32", "red.global.add.f32"]
    fine = ["cvt.rmi.ftz.f32.f32", "div.rn.f32", "div.s64", "mul.rn.f32", "red.global.add.u32"]
    lines = [f"\t{name} \t%f1, %f2;" for name in fine] + [f"@%p1 {name} %f1;" for name in bad]
    assert inexact("\n".join(lines)) == set(bad)


def compiled_for(target: str) -> list[str]:
    pytest.importorskip("triton", minversion="3.6")
    env = {name: value for name, value in os.environ.items() if name != "TRITON_INTERPRET"}
    called = [sys.executable, __file__, target]
    done = subprocess.run(called, capture_output=True, text=True, timeout=600, env=env, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout.split("\f")


@pytest.mark.exhaustive
def test_kernels_compile_to_instructions_that_round_as_the_definition_does() -> None:
    compiled = compiled_for("90")
    assert len(compiled) > 40
    # 64 bytes a thread are some registers put aside; a tile that does not fit takes thousands.
    assert max(int(text.splitlines()[1]) for text in compiled) <= 64
    for text in compiled:
        assert inexact(text) == set(), text[:100]
    assert any("div.rn.f32" in text for text in compiled)
    assert any("div.rn.f64" in text for text in compiled)
    for text in compiled:
        if "'ALIGNED': True" in text.partition("\n")[0]:
            assert "ld.global.v4.b32" in text, text[:100]


@pytest.mark.parametrize("target", ["70", "80", "100", "120", "gfx942", "gfx1100"])
@pytest.mark.in_ci("80")  # The interpreter accepts much that the compiler refuses.
def test_each_kernel_compiles_for_other_cards(target: str) -> None:
    assert len(compiled_for(target)) >= 30


TYPES = {
    torch.float32: "*fp32",
    torch.float64: "*fp64",
    torch.int64: "*i64",
    torch.int32: "*i32",
    torch.uint8: "*u8",
    torch.bool: "*i1",
}


def _type(given: object) -> str:
    if isinstance(given, torch.Tensor):
        return TYPES[given.dtype]
    return "fp32" if isinstance(given, float) else "i32"


def _target(name: str):
    from triton.backends.compiler import GPUTarget

    if name.startswith("gfx"):
        return GPUTarget("hip", name, 64 if name.startswith("gfx9") else 32)
    return GPUTarget("cuda", int(name), 32)


def _stack(cubin: bytes) -> int:
    """Returns the bytes that a thread puts aside, for want of registers."""
    import triton

    tool = Path(triton.__file__).parent / "backends" / "nvidia" / "bin" / "cuobjdump"
    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        file.write(cubin)
        file.flush()
        command = [tool, "-res-usage", file.name]
        told = subprocess.run(command, capture_output=True, text=True, check=True)
    return int(re.search(r"STACK:(\d+)", told.stdout)[1])


def _compile_all(target: str = "90") -> dict[str, str]:
    """Calls every operation with launches that only compile, and returns what is made, by kernel.

    Of each kernel one variant, and for a Hopper all: a line with its stack, then PTX.
    """
    import triton
    from triton.compiler import ASTSource

    from thinwire import kernels
    from thinwire.base import host
    from thinwire.kernels import gpu
    from thinwire.kernels.gpu import quantization
    from thinwire.kernels.gradient_format import BITS, FLOAT_BITS, Sections, sections_of
    from thinwire.kernels.gradient_tiles import MeanScaling, PendingGradient, Segment, Tiling

    texts: dict[str, str] = {}

    def launch(function, programs, *given, **constants):
        warps = constants.pop("warps", 4)
        name = f"{function.__name__}{constants if target == '90' else ''}"
        if not programs or name in texts:
            return
        types = {n: _type(x) for n, x in zip(function.arg_names, given, strict=False)}
        types |= dict.fromkeys(constants, "constexpr")
        aligned = {
            (i,): [["tt.divisibility", 16]]
            for i, t in enumerate(types.values())
            if t[0] == "*" and not function.params[i].do_not_specialize
        }
        source = ASTSource(function, types, constants, aligned)
        options = {"enable_fp_fusion": False, "num_warps": warps}
        made = triton.compile(source, target=_target(target), options=options).asm
        if target == "90":
            texts[name] = f"{_stack(made['cubin'])}\n{made['ptx']}"
        else:
            texts[name] = "hsaco" if "hsaco" in made else "cubin"
            assert made[texts[name]]

    for name, module in list(sys.modules.items()):
        if name.startswith("thinwire.kernels.gpu.") and hasattr(module, "launch"):
            module.launch = launch
    key, n = (1, 2), 10_000
    v, index, ones = host.zeros(n), torch.arange(n), torch.ones(2)
    starts, padded = torch.tensor([0, 5000, n]), torch.tensor([0, 8192, 16384])
    gpu.words(n, key)
    gpu.first_nonfinite(v, starts)
    for kind in ("l1", "l2", "max"):
        gpu.norms(v, starts, kind)
    for cut in (starts, torch.tensor([0, 2 * n])):
        counts = torch.full((len(cut) - 1,), 5)
        gpu.topk(host.zeros(int(cut[-1])), cut, counts)
        gpu.randk(cut, counts, key)
    for levels in (1, 7, 32767):
        width = (2 * levels).bit_length()
        packed = gpu.quantize(v, starts, ones, levels, key)
        coded = packed, width, starts, ones.double(), ones.double()
        gpu.fit(v, *coded)
        gpu.decode(*coded)
        gpu.pack(gpu.unpack(packed, n, width), width)
        gpu.largest_code(packed, n, width)
        gpu.quantize_levels(v, starts, ones, ones, levels, key)
    gpu.signs(v, starts)
    gpu.hadamard(gpu.hadamard(v, starts, padded, key, False), starts, padded, key, True)
    gpu.checksums(v, starts)
    halves = v[:3000], v[3000:6000].bfloat16(), v[6000:].half()
    for left in (None, v.clone()):
        pending = kernels.PendingUpdate(v, halves, left, 0.9)
        gpu.materialize(pending)
        for cut in (starts, torch.arange(0, n + 1, 1000)):
            gpu.topk_pending(pending, cut, torch.full((len(cut) - 1,), 5))
    gpu.update_residual(pending)
    for cut in (starts, torch.tensor([0, 100]), torch.tensor([0, 2 * n])):
        mask = gpu.keep_largest(host.zeros(int(cut[-1])), cut, torch.full((len(cut) - 1,), 5))
    updates = kernels.Entries(v), kernels.Entries(v, index), kernels.Entries(v, mask=mask)
    for update in updates:
        gpu.add_entries(v, update, 1.0)
    gpu.apply_updates(kernels.PendingUpdate(v, (v,)), updates[0], updates, 2, 1.0)
    gpu.look_up(gpu.two_levels(v, starts)[0], 2, starts, torch.ones(2, 4))
    few, section = torch.tensor([5, 5]), torch.tensor([2, 0, 0, 0, 0, 0, 0, 0, 0, 0] * 2)
    gpu.encode_index(torch.cat([index[:5], index[-5:]]), few, starts)
    assert gpu.decode_index(section.to(torch.uint8), few, starts)[0] is not None
    quantization.mark_codes_above(packed, n, width, 3, few.int())
    for length in n, n - 1:  # The kernels for aligned tensors, and those for any.
        tiling = Tiling.of([length], [Segment(0, 0, length)])
        gradient = PendingGradient(tiling, [v[:length]], [v[:length].bfloat16()])
        floats = Sections.of_floats(*gpu.gather_gradient(gradient))
        gpu.apply_gradients(gradient, floats, [floats], FLOAT_BITS, MeanScaling(0.5))
        for bits in BITS:
            body = sections_of(gpu.encode_gradient(gradient, bits), bits)
            gpu.apply_gradients(gradient, body, [body], bits, MeanScaling(0.5))
    return texts


if __name__ == "__main__":
    print("\f".join(f"{name}\n{text}" for name, text in _compile_all(*sys.argv[1:]).items()))
