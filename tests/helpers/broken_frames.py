"""The ways in which tests break a frame: one list for every exchange."""

from __future__ import annotations

from thinwire.algorithm.serialization.frame import HEADER, Address, Kind, seal


def reseal(frame: bytes, kind: int | None = None, **fields: int) -> bytes:
    """Returns the same body under another header, its checksum right."""
    run, round = (int.from_bytes(frame[i : i + 4], "little") for i in (4, 8))
    rank, part = (int.from_bytes(frame[i : i + 2], "little") for i in (12, 14))
    address = {"run": run, "round": round, "rank": rank, "part": part} | fields
    return seal(kind or frame[3], Address(**address), frame[HEADER:])  # type: ignore[arg-type]


def flip(frame: bytes, bit: int) -> bytes:
    out = bytearray(frame)
    out[bit // 8] ^= 1 << bit % 8
    return bytes(out)


def field(frame: bytes, name: str) -> int:
    lo, hi = {"round": (8, 12), "rank": (12, 14), "run": (4, 8), "part": (14, 16)}[name]
    return int.from_bytes(frame[lo:hi], "little")


FAULTS = {
    "empty": lambda f: b"",
    "one byte": lambda f: f[:1],
    "half a header": lambda f: f[:13],
    "a header alone": lambda f: f[:HEADER],
    "one byte short": lambda f: f[:-1],
    "one byte long": lambda f: f + b"\0",
    "twice": lambda f: f + f,
    "another magic": lambda f: b"TW" + f[2:],
    "another version": lambda f: f[:2] + b"\1" + f[3:],
    "the last round": lambda f: reseal(f, round=field(f, "round") - 1),
    "the next round": lambda f: reseal(f, round=field(f, "round") + 1),
    "another rank": lambda f: reseal(f, rank=field(f, "rank") + 1),
    "another run": lambda f: reseal(f, run=field(f, "run") ^ 1),
    "another part": lambda f: reseal(f, part=field(f, "part") ^ 1),
    "kind HELLO": lambda f: reseal(f, kind=Kind.HELLO),
    "kind VECTOR": lambda f: reseal(f, kind=Kind.VECTOR),
    "kind SAID or REPLY": lambda f: reseal(
        f, kind=Kind.REPLY if f[3] == Kind.UPDATE else Kind.UPDATE
    ),
    "kind ALARM": lambda f: reseal(f, kind=Kind.ALARM),
    "kind 99": lambda f: reseal(f, kind=99),
    "a bit flipped": lambda f: flip(f, 8 * len(f) - 4),
    "an unreadable refusal": lambda f: seal(Kind.REFUSAL, address_of(f), b"\xff"),
    "an empty body": lambda f: seal(f[3], address_of(f), b""),
    "a body cut, resealed": lambda f: seal(f[3], address_of(f), f[HEADER:-1]),
    "a body grown, resealed": lambda f: seal(f[3], address_of(f), f[HEADER:] + b"\0"),
}


def address_of(f: bytes) -> Address:
    return Address(*(field(f, name) for name in ("run", "round", "rank", "part")))
