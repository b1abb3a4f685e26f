"""The HTML skeleton, style sheet and legend markers that all report pages share."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.base.text import for_html
from thinwire.cli.report.figures import COLOURS, GRID, INK, style

DARK = ("#e8e8e8", "#6cb6ee", "#ff9d5c", "#3fd0a0", "#efa6cf", "#e0c04a", "#9fd0f5", "#c79be6")
MARKS = "●■▲◆▼✚✖⬟"

_CSS = """
:root { color-scheme: light dark; --paper: #ffffff; --ink: %(ink)s; --grid: %(grid)s;
  --soft: #f3f3f3; %(light)s }
@media (prefers-color-scheme: dark) { :root { --paper: #161616; --ink: #ececec; --grid: #474747;
  --soft: #232323; %(dark)s } }
* { box-sizing: border-box }
body { margin: 0 auto; padding: 12px; max-width: 1280px; background: var(--paper);
  color: var(--ink); font: 16px/1.45 system-ui, sans-serif }
h1 { font-size: 1.35rem; margin: .2em 0 } h2 { font-size: 1.15rem; margin: 1.4em 0 .4em }
p { margin: .4em 0; max-width: 46em }
.figures { display: grid; gap: 12px; grid-template-columns: repeat(auto-fill, minmax(min(100%%, 320px), 1fr)) }
figure { margin: 0; padding: 6px; border: 1px solid var(--grid); border-radius: 6px; max-width: 480px }
figure svg { display: block; width: 100%%; height: auto }
svg text { font-family: system-ui, sans-serif !important }
.legend { list-style: none; padding: 0; margin: .4em 0 .8em; display: grid; gap: 2px 18px;
  grid-template-columns: repeat(auto-fill, minmax(min(100%%, 290px), 1fr)) }
.legend li { display: grid; grid-template-columns: 52px 1fr }
.legend svg { width: 46px; height: 14px; margin-top: 5px }
.wide { overflow-x: auto } table { border-collapse: collapse; font-size: .9rem }
th, td { text-align: right; padding: 4px 9px; border-bottom: 1px solid var(--grid); white-space: nowrap }
th:first-child, td:first-child { text-align: left; white-space: normal; min-width: 9em }
li, td, p, h1, h2 { overflow-wrap: anywhere }
.notes { background: var(--soft); border-left: 4px solid var(--ink); padding: 4px 12px }
small { opacity: .8 }
@media print { figure { break-inside: avoid } }
"""  # noqa: E501


def document(title: str, parts: Sequence[str]) -> str:
    """Returns a whole page, given its title as text and its body as HTML."""
    head = [
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">',
        '<meta name="viewport" content="width=device-width, initial-scale=1">',
        '<link rel="icon" href="data:,">',
        f"<title>{for_html(title)}: thinwire report</title>",
        f"<style>{_css()}</style></head><body>",
    ]
    return "\n".join([*head, *parts, "</body></html>\n"])


def notes_box(notes: Sequence[str]) -> list[str]:
    """Returns an HTML box with the given notes; an empty list if there are none."""
    shown = "".join(f"<p>{for_html(note)}</p>" for note in notes)
    return [f'<div class="notes" role="note">{shown}</div>'] if notes else []


def swatch(number: int) -> str:
    """Returns the line and the marker of a curve, for a legend."""
    _, _, line = style(number)
    dashes = "" if line == "-" else " ".join(f"{1.6 * n:g}" for n in line[1])
    n = number % len(COLOURS)
    return (
        '<svg viewBox="0 0 46 14" aria-hidden="true"><path d="M1 7H45" style="stroke-width: 2; '
        f'stroke: var(--c{n}); stroke-dasharray: {dashes or "none"}"/><text x="23" y="11.5" '
        f'style="fill: var(--c{n}); font-size: 13px; text-anchor: middle">{MARKS[n]}</text></svg>'
    )


def _css() -> str:
    def variables(colours: Sequence[str]) -> str:
        return " ".join(f"--c{n}: {colour};" for n, colour in enumerate(colours))

    values = {"ink": INK, "grid": GRID, "light": variables(COLOURS), "dark": variables(DARK)}
    return _CSS % values
