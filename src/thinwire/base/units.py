"""Quantities as people write them: rates, times, sizes, counts and shares."""

from __future__ import annotations

import math
import re

from thinwire.base.text import brief
from thinwire.errors import ConfigError

LINE = 64
"""Bytes of a cache line; large memory starts at a multiple of it."""
PREFIX = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12}
BINARY = {"k": 2.0**10, "m": 2.0**20, "g": 2.0**30, "t": 2.0**40}
_NUMBER = r"\s*([0-9.]+(?:[eE][+-]?[0-9]+)?)\s*"
_RATE = re.compile(_NUMBER + r"(?:([kmgt]?)bit(?:/s)?|([kmgtKMGT]?)b/s|([kKMGT]?)B/s|)\s*")
_TIME = re.compile(_NUMBER + r"(us|ms|s|min|h|)\s*")
_SIZE = re.compile(_NUMBER + r"(?:([kKMGT])(i?))?B?\s*")
_COUNT = re.compile(_NUMBER + r"([kKMBTmb]?)\s*")
_COMMA = re.compile(r"(?<![0-9.,])([0-9]{1,3}),([0-9]+)(?![0-9,])")
# "bps" is bits to most people and bytes to `tc`; "mb" is either, too.
_EITHER = re.compile(_NUMBER + r"([kmgt]?)(?:b|bits?)?(?:ps|/?s|/?sec)?\s*", re.IGNORECASE)
_SHARE = re.compile(_NUMBER + r"(%?)\s*")
BARE = 1000.0
"""Bits per second below which a number without a unit is taken for a mistake."""
LINES = frozenset(
    [*range(1000, 10_001, 500), 20_000, 25_000, 40_000, 50_000, 100_000, 200_000, 400_000, 800_000]
)
"""Usual speeds of links in Mbit/s, so that one of these numbers without a unit is ambiguous."""
PERIODS = {"h": 3600.0, "hour": 3600.0, "d": 86400.0, "day": 86400.0}
SECONDS = {"us": 1e-6, "ms": 1e-3, "s": 1.0, "": 1.0, "min": 60.0, "h": 3600.0}


def rate(text: str) -> float:
    """Returns bits per second; a bare number is bits per second, unless it is ambiguous.

    Raises:
        ConfigError: the text is no rate, the rate is zero, or a number without a unit is too small
            to be meant or a usual one of Mbit/s; with the right spelling.

    Example:
        >>> rate("100mbit"), rate("1.5 Gbit/s"), rate("40 MB/s"), rate("2e6")
        (100000000.0, 1500000000.0, 320000000.0, 2000000.0)
    """
    lowered = re.sub(r"(?i)bits?(/s)?", lambda m: "bit" + (m[1] or "").lower(), text.strip())
    found = _RATE.fullmatch(re.sub(r"[KMGT](?=bit)", lambda m: m[0].lower(), lowered))
    value = math.nan
    if found:
        bits, small, capital = (
            None if p is None else PREFIX[p.lower()] for p in found.groups()[1:]
        )
        value = _number(found[1]) * (bits or small or 8 * (capital or 0.125))
    if not found or math.isnan(value):
        raise ConfigError(f"{brief(text)} is not a rate; write {_right_rate(text)}")
    bare = text.strip()[-1].isdigit()
    # 1e5 is surely in bits; 100000 may be a link of 100 Gbit/s.
    usual = value in LINES and (value <= 10 * BARE or "e" not in text.lower())
    if bare and (0 < value < BARE or usual):
        raise ConfigError(
            f"{text!r} would be {value:.15g} bit/s; write {value:.15g}mbit"
            + (f" or {value:.15g}bit" if usual else "")
        )
    if not 0 < value < math.inf:
        raise ConfigError(f"a bandwidth of {text!r} carries nothing; write one such as 100mbit")
    return value


def rate_or_volume(text: str) -> float:
    """Returns bits per second, of a rate or of a provider's allowance for an hour or a day.

    Raises:
        ConfigError: the text is neither.

    Example:
        >>> rate_or_volume("20mbit"), rate_or_volume("9GB/h"), rate_or_volume("216 GB/day")
        (20000000.0, 20000000.0, 20000000.0)
    """
    volume, _, period = text.strip().rpartition("/")
    if period.lower() not in PERIODS:
        return rate(text)
    return 8 * size(volume) / PERIODS[period.lower()]


def without_comma(text: str) -> str:
    """Returns a text whose first comma within a number is gone, or a point where decimals follow.

    Example:
        >>> without_comma("1,000mbit"), without_comma("1,5gbit"), without_comma("100mbit,20ms")
        ('1000mbit', '1.5gbit', '100mbit,20ms')
    """
    return _COMMA.sub(lambda m: m[1] + ("" if len(m[2]) == 3 else ".") + m[2], text, count=1)


def seconds(text: str) -> float:
    """Returns seconds; a bare number is seconds.

    Raises:
        ConfigError: the text is no time.

    Example:
        >>> seconds("20ms"), seconds("0.8"), seconds("2min")
        (0.02, 0.8, 120.0)
    """
    found = _TIME.fullmatch(text.lower().replace("\u00b5", "u").replace("\u03bc", "u"))
    value = math.nan if not found else _number(found[1]) * SECONDS[found[2]]
    if not math.isfinite(value):
        raise ConfigError(f"{brief(text)} is not a duration; write 20ms, 0.8s or 2min")
    return value


def delay(text: str) -> float:
    """Returns the seconds of something short, such as a line's latency.

    Raises:
        ConfigError: the text is no time, or a number without a unit is too large to be meant.

    Example:
        >>> delay("40ms"), delay("0.04")
        (0.04, 0.04)
    """
    value = seconds(text)
    if value >= 1 and text.strip()[-1].isdigit():
        raise ConfigError(f"{text!r} would be {value:g} seconds; write {value:g}ms or {value:g}s")
    return value


def count(text: str, such_as: str = "1.1e9, 350M or 70B") -> int:
    """Returns a whole number, such as parameters.

    Args:
        text: as a person writes it.
        such_as: what an error gives as an example.

    Raises:
        ConfigError: the text is no whole number of at least 1.

    Example:
        >>> count("1.1e9"), count("70B"), count("350M"), count("7850")
        (1100000000, 70000000000, 350000000, 7850)
    """
    found = _COUNT.fullmatch(text)
    if not found and _COUNT.fullmatch(text.replace(",", "")):
        such_as = text.replace(",", "")
    value = math.nan
    if found:
        value = _number(found[1]) * PREFIX[found[2].lower().replace("b", "g")]
    return _whole(value, 1, f"{brief(text)} is not a whole number of at least 1; write {such_as}")


def size(text: str) -> int:
    """Returns bytes.

    Raises:
        ConfigError: the text is no whole number of bytes.

    Example:
        >>> size("256MB"), size("64MiB"), size("1.5 kB"), size("4096")
        (256000000, 67108864, 1500, 4096)
    """
    found = _SIZE.fullmatch(text)
    value = math.nan
    if found:
        prefixes = BINARY if found[3] else PREFIX
        value = _number(found[1]) * prefixes[(found[2] or "").lower()]
    return _whole(value, 0, f"{brief(text)} is not a number of bytes; write 256MB, 64MiB or 4096")


def share(text: str) -> float:
    """Returns a fraction from 0 to 1.

    Raises:
        ConfigError: the text is none.

    Example:
        >>> share("90%"), share("0.9"), share("0")
        (0.9, 0.9, 0.0)
    """
    found = _SHARE.fullmatch(text)
    value = math.nan if not found else _number(found[1]) / (100 if found[2] else 1)
    if not 0 <= value <= 1:
        raise ConfigError(f"{brief(text)} is not a fraction; write 1% or 0.01")
    return value


def format_poor_speedup(speedup: float, noun: str = "machines") -> str:
    """Returns a clause that describes a speedup too small to be worth having.

    Example:
        >>> format_poor_speedup(0.72)
        'several machines are slower than one for this job (0.72x)'
        >>> format_poor_speedup(1.04, "workers")
        'several workers are barely faster than one for this job (1.04x)'
    """
    comparison = "slower" if round(speedup, 2) < 1 else "barely faster"
    return f"several {noun} are {comparison} than one for this job ({speedup:.2f}x)"


def format_rate(bits: float) -> str:
    """Returns bits per second as a person reads them.

    Example:
        >>> format_rate(1e8), format_rate(2.5e9), format_rate(56e3)
        ('100 Mbit/s', '2.5 Gbit/s', '56 kbit/s')
    """
    return _with_unit(bits, ("bit/s", "kbit/s", "Mbit/s", "Gbit/s", "Tbit/s"), 1e3)


def format_size(n: float) -> str:
    """Returns bytes as a person reads them, in decimal units.

    Example:
        >>> format_size(999), format_size(41_234), format_size(3_200_000)
        ('999 B', '41.2 kB', '3.20 MB')
    """
    if n < 1000:
        return f"{n:.0f} B"
    unit = next(u for u in ("kB", "MB", "GB", "TB", "PB") if (n := n / 1000) < 999.5 or u == "PB")
    return f"{n:.{2 if n < 9.995 else 1 if n < 99.95 else 0}f} {unit}"


def format_seconds(t: float) -> str:
    """Returns seconds as a person reads them.

    Example:
        >>> format_seconds(0.02), format_seconds(3.25), format_seconds(310), format_seconds(8000)
        ('20 ms', '3.25 s', '5.17 min', '2.22 h')
    """
    if t >= 100 * 3600:
        return f"{t / 86400:.3g} days"
    if t >= 3600:
        return f"{t / 3600:.3g} h"
    if t >= 120:
        return f"{t / 60:.3g} min"
    if t >= 1 or t == 0:
        return f"{t:.3g} s"
    return f"{t * 1e3:.3g} ms" if t >= 1e-3 else f"{t * 1e6:.3g} us"


def _right_rate(text: str) -> str:
    """The right spelling of what may have been meant, or of examples."""
    plain = without_comma(text)
    if plain != text:
        try:
            rate(plain)
        except ConfigError:
            return _right_rate(plain)
        return plain.strip()
    found = _EITHER.fullmatch(text)
    if not found or not found[2] or math.isnan(_number(found[1])):
        return "100mbit, 1.5gbit or 12.5MB/s"
    number, prefix = found[1], found[2].lower()
    capital = "k" if prefix == "k" else prefix.upper()
    return f"{number}{prefix}bit for bits, {number}{capital}B/s for bytes"


def _with_unit(value: float, names: tuple[str, ...], step: float) -> str:
    for name in names:
        if value < 999.5 or name == names[-1]:
            return f"{value:.3g} {name}"
        value /= step
    raise AssertionError


def _whole(value: float, least: int, wrong: str) -> int:
    # In floating point, 8.2 * 1e6 is not a whole number.
    if not least <= value < 1e15 or not math.isclose(value, round(value), rel_tol=1e-15):
        raise ConfigError(wrong)
    return round(value)


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:  # such as 1.2.3
        return math.nan
