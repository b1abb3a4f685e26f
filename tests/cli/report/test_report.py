"""`thinwire report`: the page as a browser sees it, and what bad input is told."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections import Counter
from html import escape
from html.parser import HTMLParser
from pathlib import Path

import pytest
from matplotlib.figure import Figure

from tests.runs.run_cases import own_lines, write_run
from thinwire.base.text import one_line
from thinwire.cli import main
from thinwire.cli.report.figures import _label
from thinwire.cli.report.series import tasks_of
from thinwire.runs import Run, RunLog, read_runs

CHROMIUM = shutil.which("chromium")
PHONE = 400
MEASURE = """<!doctype html><body><iframe style="width: %dpx; height: 2000px; border: 0"
srcdoc="%s"></iframe><script>
const frame = document.querySelector("iframe"), said = document.body.dataset;
frame.onload = () => {
  const page = frame.contentDocument, small = [], out = [];
  for (const text of page.querySelectorAll("figure svg text")) {
    const svg = text.closest("svg"), figure = svg.getBoundingClientRect();
    const box = text.getBoundingClientRect(), scale = figure.width / svg.viewBox.baseVal.width;
    const size = parseFloat(frame.contentWindow.getComputedStyle(text).fontSize) * scale;
    if (size < 11) small.push(text.textContent);
    if (box.left < figure.left - 1 || box.right > figure.right + 1) out.push(text.textContent);
  }
  said.small = small.join("|"); said.out = out.join("|");
  said.wide = page.documentElement.scrollWidth;
  said.figures = page.querySelectorAll("figure svg path").length;
};
</script></body>"""


def report(*arguments: object) -> int:
    with pytest.raises(SystemExit) as stop:
        main(["report", *map(str, arguments)])
    return int(stop.value.code or 0)


@pytest.fixture(scope="module")
def page(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("runs")
    for seed in (0, 1):
        write_run(folder / f"q{seed}.jsonl", "Qsparse SignTopK 1 %", seed, H=8)
        write_run(folder / f"t{seed}.jsonl", "TopK-SGD", seed, H=1)
    write_run(folder / "q4.jsonl", "Qsparse SignTopK 1 %", 0, H=4)
    assert report(folder, "-o", folder / "r.html") == 0
    return folder / "r.html"


@pytest.mark.slow
def test_seeds_of_one_method_are_one_series_and_settings_tell_namesakes_apart(page: Path) -> None:
    runs, _ = read_runs([page.parent])
    (series,) = tasks_of(runs).values()
    assert {s.label: len(s.runs) for s in series} == {
        "Qsparse SignTopK 1 % (H 8)": 2,
        "Qsparse SignTopK 1 % (H 4)": 1,
        "TopK-SGD": 2,
    }


def test_a_curve_is_the_mean_of_its_seeds_within_their_band(page: Path) -> None:
    runs, _ = read_runs([page.parent])
    series = next(s for s in tasks_of(runs)["digits"] if s.label == "TopK-SGD")
    ends = series.last("test_error")
    point = series.curve("evaluations", "uplink", "test_error")[-1]
    assert (point.low, point.high) == (min(ends), max(ends))
    assert point.y == pytest.approx(sum(ends) / 2)
    assert series.ratio == pytest.approx(4 * 1000 * 4 * 48 / series.last("uplink")[0])


def test_fewer_bytes_compares_the_busiest_link_with_ddps(page: Path, tmp_path: Path) -> None:
    with RunLog("case", 0, {"workers": 4}, tmp_path / "a.jsonl", parameters=1000) as log:
        for step in (5, 10):
            log.write("evaluation", step=step, loss=1 / step, busiest_link=64 * step, uplink=step)
    assert report(tmp_path / "a.jsonl", "-o", tmp_path / "r.html") == 0
    text = (tmp_path / "r.html").read_text()
    heads, cells = (re.findall(rf"<{tag}(?: [^>]*)?>(.*?)</{tag}>", text) for tag in ("th", "td"))
    row = dict(zip(heads, cells, strict=True))
    # DDP: 4 kB at its start, and 6 kB at each step.
    assert (row["busiest link"], row["fewer bytes"]) == ("640 B", "100x")
    assert "16000x" in row.values()
    assert text.count("<figure>") == 2
    assert "loss against bytes on the busiest link" in text
    # Logs that have only the uplink make no claim about links.
    assert "fewer bytes" not in page.read_text()
    assert "uplink figure" in page.read_text()


def test_ddps_link_is_the_logs_own_where_it_has_one(tmp_path: Path) -> None:
    with RunLog("case", 0, {"workers": 4}, tmp_path / "a.jsonl", parameters=1000) as log:
        log.write("evaluation", step=10, loss=0.1, busiest_link=640, ddp_link=32_000)
    (series,) = next(iter(tasks_of(read_runs([tmp_path])[0]).values()))
    assert series.fewer_than_ddp == 50
    assert report(tmp_path / "a.jsonl", "-o", tmp_path / "r.html") == 0
    assert not re.search("ddp.link", (tmp_path / "r.html").read_text())


def test_the_page_asks_for_nothing_outside_itself(page: Path) -> None:
    text = page.read_text()
    links = re.findall(r'(?:src|href)="([^"]*)"', text)
    assert all(link.startswith(("#", "data:")) for link in links)
    assert "<script" not in text
    assert not re.findall(r"url\((?!#)", text)
    assert "prefers-color-scheme: dark" in text


def test_figures_table_and_legend_are_there(page: Path) -> None:
    text = page.read_text()
    assert text.count("<figure>") == 9  # two metrics by three axes, classes, two norms
    for name in (
        "test error",
        "bytes sent as updates, all workers",
        "seconds",
        "epochs",
        "header",
        "index",
    ):
        assert name in text
    assert text.count("<tr>") == 4
    assert not re.search(r"(stroke|fill): #(0072b2|d55e00|111111|0a0a0a)", text)


@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed (apt install chromium)")
@pytest.mark.slow
def test_a_phone_reads_the_page_without_an_error(page: Path, tmp_path: Path) -> None:
    measured = tmp_path / "measured.html"
    measured.write_text(MEASURE % (PHONE, escape(page.read_text())))
    flags = (
        "--headless --no-sandbox --disable-gpu --disable-quic --no-first-run --disable-sync "
        "--disable-background-networking --disable-component-update --enable-logging=stderr"
    )
    done = subprocess.run(
        [CHROMIUM, *flags.split(), f"--user-data-dir={tmp_path / 'profile'}",
         "--window-size=800,2000", "--dump-dom", measured.as_uri()],
        capture_output=True, text=True, timeout=120, check=True,
    )  # fmt: skip
    assert [line for line in done.stderr.splitlines() if "CONSOLE" in line] == []
    assert "data-wide" in done.stdout
    said = dict(re.findall(r'data-(\w+)="([^"]*)"', re.search(r"<body[^>]*>", done.stdout)[0]))
    assert said["small"] == ""
    assert said["out"] == ""
    assert int(said["wide"]) <= PHONE
    assert int(said["figures"]) > 100


@pytest.mark.exhaustive
def test_a_picture_is_a_png(page: Path, tmp_path: Path) -> None:
    assert report(page.parent, "-o", tmp_path / "r.png") == 0
    assert (tmp_path / "r.png").read_bytes()[:8] == b"\x89PNG\r\n\x1a\n"


@pytest.mark.exhaustive
def test_runs_of_two_tasks_are_drawn_apart_and_said(page: Path, tmp_path: Path, capsys) -> None:
    other = write_run(tmp_path / "x.jsonl", "TopK-SGD", task="words")
    assert report(page.parent, other, "-o", tmp_path / "r.html") == 0
    assert "2 tasks, which cannot be compared: digits; words" in capsys.readouterr().err
    text = (tmp_path / "r.html").read_text()
    assert "which cannot be compared" in text
    assert text.count("<section>") == 2


@pytest.mark.exhaustive
def test_what_is_readable_is_drawn_beside_what_is_not(page: Path, tmp_path: Path, capsys) -> None:
    (tmp_path / "empty.jsonl").write_text("")
    assert report(page.parent, tmp_path, "-o", tmp_path / "r.html") == 0
    assert "empty.jsonl: the log is empty." in capsys.readouterr().err
    assert "empty.jsonl: the log is empty." in (tmp_path / "r.html").read_text()


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("none.jsonl",), "nothing to draw in none.jsonl"),
        (
            ("none.jsonl", "-o", "r.pdf"),
            "r.pdf: the name must end in .html (a page) or .png (a picture)",
        ),
        ((), "no folders here are named thinwire-run-PORT"),
    ],
)
def test_bad_input_is_one_sentence(
    arguments: tuple[str, ...], said: str, tmp_path: Path, monkeypatch, capsys
) -> None:
    monkeypatch.chdir(tmp_path)
    assert report(*arguments) == 2
    assert said in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def drawn(tmp_path: Path, *logs: list[str], to: str = "r.html") -> str:
    """Writes these logs, draws them, and returns the page, or the letters of a picture's kind."""
    for number, rows in enumerate(logs):
        (tmp_path / f"{number}.jsonl").write_text("\n".join(rows))
    assert report(tmp_path, "-o", tmp_path / to) == 0
    return (tmp_path / to).read_bytes().decode(errors="replace")


def cells(page: str) -> list[str]:
    return re.findall(r"<td>(.*?)</td>", page)


NAN, INF = float("nan"), float("inf")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("losses", "cell", "said"),
    [
        ((0.9, 0.5, NAN), "NaN", "(last 0.5 at step 16)"),
        ((0.9, 0.5, None), "NaN", "(last 0.5 at step 16)"),  # as jq and JavaScript write a NaN
        ((0.9, 0.5, "nan"), "NaN", "(last 0.5 at step 16)"),
        ((0.9, INF), "inf", "(last 0.9 at step 8)"),
        ((NAN, NAN), "NaN", "(it never was)"),
    ],
)
def test_a_run_that_diverged_is_not_shown_with_an_earlier_loss(
    losses: tuple[object, ...], cell: str, said: str, tmp_path: Path, capsys
) -> None:
    page = drawn(tmp_path, own_lines(losses=losses))
    assert cells(page)[1] == cell
    for place in (page, capsys.readouterr().err):
        assert f"loss is not finite at the end of Q in 0.jsonl {said}" in place
    if said != "(it never was)":
        assert f", then {cell}." in re.search(r'aria-label="([^"]*)"', page)[1]


def test_seeds_that_diverged_are_counted_beside_the_mean_of_the_others(tmp_path: Path) -> None:
    seeds = ((0.9, 0.2), (0.9, NAN), (0.9, 0.4))
    page = drawn(tmp_path, *(own_lines(losses=x, seed=n) for n, x in enumerate(seeds)))
    assert cells(page)[1] == "0.3 +- 0.1; 1 of 3 NaN"
    assert "<strong>loss 1 of 3 NaN</strong>" in page


def test_a_run_that_failed_is_said_with_its_error(tmp_path: Path, capsys) -> None:
    end = {"event": "end", "t": 9, "status": "failed", "error": "NaN in round 5"}
    page = drawn(tmp_path, [*own_lines()[:-1], json.dumps(end)])
    assert "<strong>failed</strong>" in page
    assert "Failed: Q in 0.jsonl (NaN in round 5)." in capsys.readouterr().err


def test_what_is_of_one_ranks_part_is_said_to_be(tmp_path: Path, capsys) -> None:
    start, *rest = own_lines()
    line = {"event": "round", "t": 1, "step": 8, "delta_norm": 0.5, "shards": 4}
    drawn(tmp_path, [start, json.dumps(line), *rest])
    said = "the norms and the parts of the bytes are those of one rank: Q in 0.jsonl."
    assert said in capsys.readouterr().err


def test_a_loss_that_never_was_a_number_still_makes_a_picture(tmp_path: Path) -> None:
    assert "PNG" in drawn(tmp_path, own_lines(losses=[NAN] * 3), to="r.PNG")


NAMES = (
    'x"><script>alert(1)</script>',
    "a' onload='alert(1)",
    'id="x" href="#y" url(#z) #111111',
    "costs $5 or $6",
    r"$\frac$ \$ {x}",
    "\x1b[31mred\x07\u202e\ud800",
    "<!-- --><metadata>",
)


@pytest.mark.slow
@pytest.mark.in_ci("*<script>*")
@pytest.mark.parametrize("name", NAMES)
def test_names_stay_text_in_a_page_a_picture_and_a_terminal(
    name: str, tmp_path: Path, capsys
) -> None:
    rows = own_lines(task=name, method=name, losses=(0.9, NAN), settings={name: name})
    rows = [row.replace('"loss"', json.dumps(name)) for row in rows]
    page = drawn(tmp_path, rows, [*rows[:2], json.dumps({"event": "end", "status": name})])
    seen = Seen(page)
    assert seen.tags <= TAGS
    assert not {a for a in seen.attributes if a.startswith("on")}
    shown = one_line(name)
    assert seen.texts.count(shown) >= 3  # the title of the page, a figure's, and the table's
    assert any(label.startswith(f"{shown} against") for label in seen.labels)
    assert "\x1b" not in page + capsys.readouterr().err
    assert "PNG" in drawn(tmp_path, rows, to="r.png")


TAGS = {
    "html", "head", "meta", "link", "title", "style", "body", "h1", "h2", "div", "p", "ul", "li",
    "svg", "path", "text", "span", "b", "small", "strong", "figure", "defs", "g", "use", "clippath",
    "rect", "table", "thead", "tbody", "tr", "th", "td", "section",
}  # fmt: skip


class Seen(HTMLParser):
    """What a browser makes of a page: its tags, attributes, texts and labels."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.tags, self.attributes = set[str](), set[str]()
        self.texts, self.labels = list[str](), list[str]()
        self.feed(page)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        self.attributes |= {name for name, _ in attrs}
        self.labels += [value or "" for name, value in attrs if name == "aria-label"]

    def handle_data(self, data: str) -> None:
        self.texts.append(data)


@pytest.mark.slow
def test_hundreds_of_methods_have_letters_and_take_no_longer_each() -> None:
    def calls(n: int) -> int:
        runs = [
            Run(Path("a"), "t", "Q", {"settings": {"lr": k, "H": 8}}, evaluations=[{"loss": 1.0}])
            for k in range(n)
        ]
        count = Counter[str]()
        sys.setprofile(lambda frame, event, _: count.update([event]))
        (series,) = tasks_of(runs).values()
        axes = Figure().add_subplot()
        _label(axes, [(s.letter, 0.5, 0.5, "black") for s in series])
        sys.setprofile(None)
        assert len({s.letter for s in series}) == len({s.label for s in series}) == n
        assert [text.get_text() for text in axes.texts][-1] == f"+{n - 6}"
        return count["call"] + count["c_call"]

    calls(10)
    assert calls(2000) < 12 * calls(200)


def test_a_picture_too_tall_to_be_drawn_is_refused_at_once(tmp_path: Path, capsys) -> None:
    rows = [row for n in range(900) for row in own_lines(task=f"t{n}", losses=[NAN])]
    (tmp_path / "a.jsonl").write_text("\n".join(rows))
    assert report(tmp_path, "-o", tmp_path / "r.png") == 2
    assert "900 methods on 900 tasks is too tall" in capsys.readouterr().err


def test_the_table_says_how_long_a_rank_computed_and_how_long_it_waited(tmp_path: Path) -> None:
    with RunLog("mine", 0, {}, tmp_path / "run.jsonl", task="digits", method="late") as log:
        log.write("evaluation", step=1, loss=1.0)
    lines = (tmp_path / "run.jsonl").read_text().splitlines()
    rounds = [
        {"event": "round", "t": 10.0 + 2 * n, "step": n, "took": 1.0, "waited": 0.1}
        for n in range(6)
    ]
    lines[1:1] = [json.dumps(line) for line in rounds]
    (tmp_path / "run.jsonl").write_text("\n".join(lines) + "\n")
    assert report(tmp_path / "run.jsonl", "-o", tmp_path / "r.html") == 0
    text = (tmp_path / "r.html").read_text()
    heads = re.findall(r'<th scope="col">([^<]*)</th>', text)
    cells = dict(zip(heads, re.findall(r"<td>(.*?)</td>", text), strict=True))
    assert [cells[h] for h in ("computes", "on the wire", "waits")] == ["95.0%", "50.0%", "5.0%"]
