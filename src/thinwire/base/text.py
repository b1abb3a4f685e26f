"""Escapes text from outside thinwire for each place that thinwire writes it to.

The name of a run, a tensor, a worker or a metric, a path, and the error message of another library
may hold anything: markup, escape codes, line ends. Readers see these characters, and no program
interprets them. There is one function for each kind of place:

==================  =======================================================
`one_line`          a terminal, a log, an error's sentence
`for_html`          HTML, between tags and in a quoted attribute
`for_figure`        any text of matplotlib's, in a PNG or an SVG
`for_rich`          what `rich` prints, where it reads [markup]
`brief`             a value of any type and size, in an error's sentence
==================  =======================================================
"""

from __future__ import annotations

import html
import re
import reprlib

_OBEYED = re.compile(
    "[\x00-\x1f\x7f-\x9f"  # control characters: line ends, bells, and what begins an escape code
    "\u2028\u2029"  # line ends of Unicode
    "\u202a-\u202e\u2066-\u2069"  # turn around the text that follows
    "\ufeff\ud800-\udfff]"  # byte-order marks, and halves of characters, which UTF-8 cannot write
)
LONGEST = 200
"""Characters of a value that an error repeats whole."""


def one_line(text: object, longest: int | None = None) -> str:
    r"""Returns a text as one line that steers no terminal: control characters are spelled out.

    Args:
        text: anything that `str` takes.
        longest: characters at most; what is longer ends in "...".

    Example:
        >>> print(one_line("red \x1b[31m\nH"), one_line("x" * 9000, 8))
        red \x1b[31m\nH xxxxx...
    """
    text = str(text)
    shown = _OBEYED.sub(lambda found: ascii(found[0])[1:-1], text[:longest])
    if longest is None or len(text) <= longest >= len(shown):
        return shown
    return shown[: longest - 3] + "..."


def for_html(text: object) -> str:
    """Returns a text for HTML: between tags, or in an attribute with quotes around it.

    Example:
        >>> for_html('a "b" <c>')
        'a &quot;b&quot; &lt;c&gt;'
    """
    return html.escape(one_line(text))


def for_figure(text: object, longest: int = 120) -> str:
    r"""Returns a text for matplotlib, which reads what stands between two dollars as mathematics.

    Example:
        >>> print(for_figure("costs $5 or $6"))
        costs \$5 or \$6
    """
    return one_line(text, longest).replace("$", r"\$")


def for_rich(text: object) -> str:
    r"""Returns a text for a place where `rich` reads markup.

    Example:
        >>> print(for_rich("[bold]"))
        \[bold]
    """
    from rich.markup import escape

    return escape(one_line(text))


def first_sentence(error: BaseException) -> str:
    """Returns the start of an error's message, without the advice and figures that torch adds."""
    return str(error).partition("\n")[0].partition(". ")[0]


def brief(value: object) -> str:
    """Returns the `repr` of a value, or where that is long, how it begins.

    Example:
        >>> brief([1, 2]), brief(list(range(150_000)))
        ('[1, 2]', 'a list of 150,000: [0, 1, 2, 3, 4, 5, ...]')
    """
    try:
        whole = repr(value)
    except (RecursionError, ValueError):  # Nested too deep, or an integer of too many digits.
        return f"a {type(value).__name__}"
    if len(whole) <= LONGEST:
        return whole
    size = f" of {len(value):,}" if isinstance(value, (str, list, tuple, dict)) else ""
    return one_line(f"a {type(value).__name__}{size}: {_SHORT.repr(value)}", LONGEST)


_SHORT = reprlib.Repr()
_SHORT.maxstring = _SHORT.maxother = 60
