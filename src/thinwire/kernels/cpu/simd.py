"""SIMD registers as values inside Numba kernels, for loops that the compiler does not vectorise.

    keys = load(raw, at, 16) & MAGNITUDE      16 entries; arithmetic works on each of them
    hits = keys >= limit                      a comparison gives a uint64, bit j for entry j
    m += compress(out, m, keys, hits)         appends the entries whose bit is set

LLVM cuts such a value into the registers that the processor has, so the code runs everywhere, with
the same results. Only `compress` and `expand` have two versions: one instruction with AVX-512, and
a loop over the set bits without it. Nothing here checks bounds.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from functools import partial
from typing import Any

from llvmlite import ir
from numba import extending, types

from thinwire.base.private_apis.numba import cgutils
from thinwire.kernels.cpu.cache import processor_has

AVX512 = processor_has("avx512f", "avx512vl")
"""Whether the processor can compress and expand a register in one instruction."""
_NUMBA: Any = extending
_UTILS: Any = cgutils
_WORD, _INT = ir.IntType(64), ir.IntType(32)


class _Register(types.Type):  # type: ignore[misc, unused-ignore]
    """The type of n numbers of one dtype."""

    def __init__(self, dtype: Any, n: int) -> None:
        self.dtype, self.n = dtype, n
        super().__init__(f"Register({dtype}, {n})")  # type: ignore[no-untyped-call, unused-ignore]


@_NUMBA.register_model(_Register)
class _RegisterModel(_NUMBA.models.PrimitiveModel):  # type: ignore[misc]
    def __init__(self, manager: Any, kind: _Register) -> None:
        entry = manager.lookup(kind.dtype).get_value_type()
        super().__init__(manager, kind, ir.VectorType(entry, kind.n))


def _intrinsic(define: Callable[..., Any]) -> Any:
    return _NUMBA.intrinsic(prefer_literal=True)(define)


def _call(builder: Any, name: str, result: Any, *args: Any) -> Any:
    kind = ir.FunctionType(result, [arg.type for arg in args])
    return builder.call(_UTILS.get_or_insert_function(builder.module, kind, name), args)


def _named(vector: Any) -> str:
    """Returns a vector type as the names of LLVM's intrinsics have it."""
    return f"v{vector.count}{vector.element.intrinsic_name}"


def _place(context: Any, builder: Any, signature: Any, args: Any) -> Any:
    """Emits the address of an entry, for a call whose first arguments are an array and a place."""
    data = context.make_array(signature.args[0])(context, builder, args[0]).data
    return builder.gep(data, [context.cast(builder, args[1], signature.args[1], types.int64)])


def _flags(builder: Any, bits: Any, n: int) -> Any:
    """Emits the low n bits of a uint64 as n flags."""
    low = bits if n == _WORD.width else builder.trunc(bits, ir.IntType(n))
    return builder.bitcast(low, ir.VectorType(ir.IntType(1), n))


def _filled(context: Any, builder: Any, value: Any, given: Any, kind: _Register) -> Any:
    """Emits a register as it is, and a number in each entry of one."""
    if isinstance(given, _Register):
        return value
    nothing = ir.Constant(context.get_value_type(kind), ir.Undefined)
    first = builder.insert_element(
        nothing, context.cast(builder, value, given, kind.dtype), _INT(0)
    )
    return builder.shuffle_vector(first, nothing, ir.Constant(ir.VectorType(_INT, kind.n), None))


_ARITHMETIC = {
    operator.add: ("fadd", "add"), operator.sub: ("fsub", "sub"), operator.mul: ("fmul", "mul"),
    operator.and_: ("", "and_"), operator.or_: ("", "or_"),
    operator.lshift: ("", "shl"), operator.rshift: ("", "lshr"),
}  # fmt: skip
_COMPARISONS = {operator.lt: "<", operator.eq: "==", operator.ge: ">=", operator.gt: ">"}


def _operate(op: Any, context: Any, builder: Any, signature: Any, args: Any) -> Any:
    """Emits `register op register`, or `register op number`. Integers count as unsigned."""
    kind = signature.args[0]
    other = _filled(context, builder, args[1], signature.args[1], kind)
    real = isinstance(kind.dtype, types.Float)
    if op in _ARITHMETIC:
        return getattr(builder, _ARITHMETIC[op][not real])(args[0], other)
    compare = builder.fcmp_ordered if real else builder.icmp_unsigned
    bits = builder.bitcast(compare(_COMPARISONS[op], args[0], other), ir.IntType(kind.n))
    return bits if kind.n == _WORD.width else builder.zext(bits, _WORD)


def _define(op: Any) -> None:
    # Not `overload`, which would compile a function for each pair of types.
    def result_type(a, b):  # type: ignore[no-untyped-def]  # Numba reads its signature.
        if not isinstance(a, _Register):
            return None
        return a if op in _ARITHMETIC else types.uint64

    _NUMBA.type_callable(op)(lambda _: result_type)
    _NUMBA.lower_builtin(op, _Register, types.Any)(partial(_operate, op))


for _op in (*_ARITHMETIC, *_COMPARISONS):
    _define(_op)


@_intrinsic
def load(typing: Any, array: Any, at: Any, n: Any) -> Any:
    """Returns array[at : at + n]; n is a constant."""
    _ = _operate  # The cache of kernels follows names: it must notice a change of the operators.
    kind = _Register(array.dtype, n.literal_value)

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        vector = context.get_value_type(kind).as_pointer()
        return builder.load(
            builder.bitcast(_place(context, builder, signature, args), vector), align=1
        )

    return kind(array, at, n), code


@_intrinsic
def load_where(typing: Any, array: Any, at: Any, n: Any, bits: Any) -> Any:
    """Does the same as `load`, but reads only the entries whose bit is set; the others are 0."""
    kind = _Register(array.dtype, n.literal_value)

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        vector = context.get_value_type(kind)
        place = builder.bitcast(_place(context, builder, signature, args), vector.as_pointer())
        given = place, _INT(1), _flags(builder, args[3], kind.n), ir.Constant(vector, None)
        return _call(builder, f"llvm.masked.load.{_named(vector)}.p0", vector, *given)

    return kind(array, at, n, types.uint64), code


@_intrinsic
def store(typing: Any, array: Any, at: Any, register: Any) -> Any:
    """Writes a register to array[at:], which has its dtype."""
    assert array.dtype == register.dtype

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        place = _place(context, builder, signature, args)
        builder.store(args[2], builder.bitcast(place, args[2].type.as_pointer()), align=1)

    return types.void(array, at, register), code


@_intrinsic
def load_at(typing: Any, address: Any, dtype: Any, n: Any) -> Any:
    """Returns the n entries of a dtype that lie at an address; n is a constant."""
    _ = _operate  # As in `load`.
    kind = _Register(dtype.instance_type, n.literal_value)

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        place = builder.inttoptr(args[0], context.get_value_type(kind).as_pointer())
        return builder.load(place, align=1)

    return kind(types.int64, dtype, n), code


@_intrinsic
def store_at(typing: Any, address: Any, register: Any) -> Any:
    """Writes a register to an address."""

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        builder.store(args[1], builder.inttoptr(args[0], args[1].type.as_pointer()), align=1)

    return types.void(types.int64, register), code


@_intrinsic
def full(typing: Any, n: Any, number: Any) -> Any:
    """Returns a register with this number in each of its n entries; n is a constant."""
    kind = _Register(types.unliteral(number), n.literal_value)  # type: ignore[no-untyped-call, unused-ignore]

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return _filled(context, builder, args[1], number, kind)

    return kind(n, number), code


@_intrinsic
def where(typing: Any, bits: Any, a: Any, b: Any) -> Any:
    """Returns the entries of a whose bit is set, and elsewhere those of b, or the number b."""

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        other = _filled(context, builder, args[2], b, a)
        return builder.select(_flags(builder, args[0], a.n), args[1], other)

    return a(types.uint64, a, b), code


@_intrinsic
def astype(typing: Any, register: Any, dtype: Any) -> Any:
    """Converts to a wider float, to another width of unsigned integer, or between the two kinds."""
    old, new = register.dtype, dtype.instance_type
    kind, real = _Register(new, register.n), isinstance(old, types.Float)
    if isinstance(new, types.Float):
        name = "fpext" if real else "sitofp"
    else:
        name = "fptosi" if real else "zext" if new.bitwidth > old.bitwidth else "trunc"

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return getattr(builder, name)(args[0], context.get_value_type(kind))

    return kind(register, dtype), code


@_intrinsic
def view(typing: Any, register: Any, dtype: Any) -> Any:
    """Returns the same bits as another dtype of the same size."""
    kind = _Register(dtype.instance_type, register.n)

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.bitcast(args[0], context.get_value_type(kind))

    return kind(register, dtype), code


@_intrinsic
def if_below(typing: Any, a: Any, b: Any, then: Any, otherwise: Any) -> Any:
    """Returns `then` where a < b, and else `otherwise`, for registers of any length.

    a and `then` are registers, and the other two may be numbers. Integers count as signed.
    """

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        compare = builder.fcmp_ordered if isinstance(a.dtype, types.Float) else builder.icmp_signed
        below = compare("<", args[0], _filled(context, builder, args[1], b, a))
        return builder.select(below, args[2], _filled(context, builder, args[3], otherwise, then))

    return then(a, b, then, otherwise), code


@_intrinsic
def quotient(typing: Any, a: Any, b: Any) -> Any:
    """Returns a / b for two registers of floats, rounded as IEEE 754 asks."""

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.fdiv(*args)

    return a(a, b), code


def _reduction(register: Any, operation: str) -> Any:
    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        vector = args[0].type
        name = f"llvm.vector.reduce.{operation}.{_named(vector)}"
        return _call(builder, name, vector.element, *args)

    return register.dtype(register), code


@_intrinsic
def max_of(typing: Any, register: Any) -> Any:
    """Returns the largest of a register's signed integers."""
    return _reduction(register, "smax")


@_intrinsic
def sum_of(typing: Any, register: Any) -> Any:
    """Returns the sum of a register's integers, in their own dtype."""
    return _reduction(register, "add")


@_intrinsic
def halves(typing: Any, register: Any) -> Any:
    """Returns the first and the second half of a register."""
    n = register.n // 2
    pair = types.UniTuple(_Register(register.dtype, n), 2)  # type: ignore[no-untyped-call, unused-ignore]

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        places = (ir.Constant(ir.VectorType(_INT, n), [*range(at, at + n)]) for at in (0, n))
        parts = [builder.shuffle_vector(args[0], args[0], chosen) for chosen in places]
        return context.make_tuple(builder, pair, parts)

    return pair(register), code


@_intrinsic
def joined(typing: Any, low: Any, high: Any) -> Any:
    """Returns the register whose halves these are."""
    n = 2 * low.n

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.shuffle_vector(*args, ir.Constant(ir.VectorType(_INT, n), [*range(n)]))

    return _Register(low.dtype, n)(low, low), code


@_intrinsic
def ones(typing: Any, bits: Any) -> Any:
    """Returns how many bits of a uint64 are set."""

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.ctpop(args[0])

    return types.int64(types.uint64), code


def _for_each_one(builder: Any, bits: Any, copy: Callable[[Any, Any], None]) -> None:
    """Emits a loop that calls copy(which one, its position) for each set bit, lowest first."""
    left = _UTILS.alloca_once_value(builder, bits)
    with _UTILS.for_range(builder, builder.ctpop(bits)) as loop:
        rest = builder.load(left)
        copy(loop.index, builder.cttz(rest, ir.IntType(1)(1)))
        builder.store(builder.and_(rest, builder.sub(rest, _WORD(1))), left)


def _low(builder: Any, bits: Any, n: int) -> Any:
    return builder.and_(bits, _WORD((1 << n) - 1))


@_intrinsic
def compress(typing: Any, array: Any, at: Any, register: Any, bits: Any) -> Any:
    """Writes the entries whose bit is set to array[at:], without gaps, and returns how many.

    The register has 8 or 16 entries of 32 bits.
    """
    assert array.dtype == register.dtype

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        place, vector, n = _place(context, builder, signature, args), args[2].type, register.n
        chosen = _low(builder, args[3], n)
        count = builder.ctpop(chosen)
        if AVX512:
            # In a register first: some processors take a hundred times as long to do it in memory.
            given = args[2], ir.Constant(vector, None), _flags(builder, chosen, n)
            dense = _call(
                builder, f"llvm.x86.avx512.mask.compress.{_named(vector)}", vector, *given
            )
            first = _flags(builder, builder.sub(builder.shl(_WORD(1), count), _WORD(1)), n)
            to = builder.bitcast(place, vector.as_pointer())
            name = f"llvm.masked.store.{_named(vector)}.p0"
            _call(builder, name, ir.VoidType(), dense, to, _INT(1), first)
            return count
        held = _UTILS.alloca_once_value(builder, args[2])
        entries = builder.bitcast(held, place.type)

        def copy(m: Any, j: Any) -> None:
            builder.store(builder.load(builder.gep(entries, [j])), builder.gep(place, [m]))

        _for_each_one(builder, chosen, copy)
        return count

    return types.int64(array, at, register, types.uint64), code


@_intrinsic
def expand(typing: Any, array: Any, at: Any, n: Any, bits: Any) -> Any:
    """Returns n entries: those whose bit is set are array[at], array[at + 1], ..., the others 0."""
    kind = _Register(array.dtype, n.literal_value)

    def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        place, vector = _place(context, builder, signature, args), context.get_value_type(kind)
        if AVX512:
            given = place, _flags(builder, args[3], kind.n), ir.Constant(vector, None)
            return _call(builder, f"llvm.masked.expandload.{_named(vector)}", vector, *given)
        held = _UTILS.alloca_once_value(builder, ir.Constant(vector, None))
        entries = builder.bitcast(held, place.type)

        def copy(m: Any, j: Any) -> None:
            builder.store(builder.load(builder.gep(place, [m])), builder.gep(entries, [j]))

        _for_each_one(builder, _low(builder, args[3], kind.n), copy)
        return builder.load(held)

    return kind(array, at, n, types.uint64), code
