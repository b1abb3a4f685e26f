"""The page of the gradient codec and the DDP hook, from its stored rows."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from pathlib import Path
from statistics import fmean, median

from bench.peers.peers_page import PARAMETERS, STEPS
from bench.stored import Row, find, source, table
from bench.suite.fine_tunings_page import JOBS
from thinwire.sync.gradients.widths import format_width

NAME = "gradients"
EXACT = 32
"""The bits that stand for exact gradients."""
GUARDED = 0
"""The bits that stand for the fewest that the guard allows."""
MACHINES = 2
RATE = 100e6
FLOAT16_HOOK = "torch's float16 hook"
GRADIENT_HOOK = "gradient hook"
TOP_K = "top-k"
FURTHER_JOBS = {
    "distilbert": "DistilBERT on half of Banking77",
    "siren": "SIREN, a regression",
    "thin": "two thin layers, SGD at a high rate",
}
"""These had no part in the design of the codec, or are known to lose."""
LABELS = {job: label.removesuffix(r"\*") for job, label in JOBS.items()} | FURTHER_JOBS

LINK = f"""\
Two ranks train [a small GPT](peers.md) of {PARAMETERS:,} parameters with AdamW, for {STEPS} steps.
Each rank is a network namespace with one CPU thread, and their link has {RATE / 1e6:g} Mbit/s and
no added delay. All methods use DDP's learning rate and a single gradient bucket.

Each cell is the median of three seeds, with their range in parentheses. *Loss* is in bits per byte
of held-out text. *MB* is the traffic of a network interface in its busier direction, including all
headers. *Top-k* applies the compressor of Qsparse-local-SGD to the gradients: it sends the given
percentage of the elements in two bits each, with error feedback."""
PICTURE = f"![The loss against the bits on the link, for the hook, PowerSGD and top-k]({NAME}.png)"
QUALITY = """\
Workers in one process train [these recipes](fine_tunings.md), and split each batch equally. They
average their gradients before clipping, either exactly or with compression, on the same batches and
with the same random numbers. With eight workers, gradients are quantized twice: each worker
quantizes its gradient, and the owner of each segment quantizes that segment's sum.

Each cell is the mean of the seeds, with their range in parentheses. *Sent* is the number of bits
per parameter that the workers actually sent, including the first four steps, which use 4 bits.
*Exact loss* is the loss with exact gradients. The last two columns compare the compressed run with
the exact one: the ratio of their losses, and the difference in accuracy.

The codec's levels were tuned on single gradients of BERT-Tiny, of all weights of Pythia, and of the
GPT. Its scale was chosen on BERT-Tiny, the GPT and small synthetic jobs."""
CODING = """\
One thread compresses normally distributed gradients of 448 tensors, and each figure is the median
CPU time of 21 calls. *In copies* is that time as a multiple of `Tensor.copy_` on as many elements.
The smaller model fits in the CPU's cache. `apply` sums two compressed gradients. A *whole step*
also validates the other worker's message."""
DEVICE_MEMORY = """\
One machine holds the gradients of SmolLM2-135M on the mock of a GPU that `make cuda` uses, and
takes one exchange. The figures are bytes per parameter beyond the gradients, as torch's own
allocator counts them. With three machines, each sums one shard."""
FACTORING = """\
One thread does one machine's work in a two-machine exchange, for the 22.7 M parameters of MiniLM.
Half of the parameters are in an embedding table, of which the step uses 150 rows. *MB* is the
amount that the machine sends."""


def spread(middle: float, values: Sequence[float], form: str) -> str:
    if len(values) == 1:
        return f"{middle:{form}}"
    return f"{middle:{form}} ({min(values):{form}} to {max(values):{form}})"


def _bits_on_link(rows: Sequence[Row]) -> float:
    return 8 * median(row["bytes"] for row in rows) / STEPS / PARAMETERS


def _link_table(rows: Sequence[Row]) -> str:
    lines = []
    for method, size in {(row["method"], row["size"]) for row in rows}:
        own = find(rows, method=method, size=size)
        seconds, losses, sent = ([row[key] for row in own] for key in ("seconds", "loss", "bytes"))
        names = {
            GRADIENT_HOOK: f"**{method}, {format_width(size)}**",
            "PowerSGD": f"{method}, rank {size}",
            TOP_K: f"{method}, {size:.1%}",
        }
        cells = [
            names.get(method, method),
            spread(median(seconds), seconds, ".1f"),
            spread(median(losses), losses, ".3f"),
            f"{median(sent) / 1e6:.0f}",
            f"{_bits_on_link(own):.2f}",
        ]
        lines.append((median(seconds), cells))
    head = "method", "seconds", "loss", "MB", "bits per parameter"
    return f"{table(head, [cells for _, cells in sorted(lines)])}\n\n{PICTURE}"


def _quality_line(rows: Sequence[Row], job: str, bits: float) -> list[str]:
    coded = find(rows, job=job, bits=bits)
    exact = [find(rows, job=job, bits=EXACT, seed=row["seed"])[0] for row in coded]
    pairs = list(zip(coded, exact, strict=True))
    losses = [row["loss"] for row in exact]
    ratios = [a["loss"] / b["loss"] for a, b in pairs]
    sent = [row["sent_bits"] for row in coded if "sent_bits" in row]
    points = [a["accuracy"] - b["accuracy"] for a, b in pairs if "accuracy" in a]
    return [
        LABELS[job],
        str(coded[0]["workers"]),
        str(bits),
        f"{fmean(sent):.2f}" if sent else "",
        str(len(pairs)),
        spread(fmean(losses), losses, ".3f" if min(losses) > 0.1 else ".2e"),
        spread(fmean(ratios), ratios, ".3f"),
        spread(fmean(points), points, "+.1f") if points else "",
    ]


def _quality_table(rows: Sequence[Row]) -> str:
    widths = sorted({row["bits"] for row in rows} - {EXACT}, reverse=True)
    groups = [find(rows, workers=N) for N in sorted({row["workers"] for row in rows})]
    lines = [
        _quality_line(own, job, bits)
        for own, job, bits in product(groups, LABELS, widths)
        if find(own, job=job, bits=bits)
    ]
    head = "job", "workers", "bits", "sent", "seeds", "exact loss", "loss over exact"
    return table((*head, "accuracy, in points"), lines)


def _coding_table(rows: Sequence[Row]) -> str:
    lines = []
    for row in sorted(rows, key=lambda row: (row["entries"], -row["bits"])):
        cells = [f"{row['entries'] / 1e6:.1f} M", str(row["bits"])]
        for name in ("encode", "apply"):
            cells += [f"{row[name]:.1f}", f"{row[name] / row['copy']:.1f}"]
        lines.append([*cells, f"{row['step']:.1f}"])
    head = "entries", "bits", "`encode`, ms", "in copies", "`apply`, ms", "in copies"
    return table((*head, "whole step, ms"), lines)


def _factoring_table(rows: Sequence[Row]) -> str:
    lines = [
        [str(row["bits"]), f"{row['step']:.0f}", f"{row['bytes'] / 1e6:.2f}"]
        for row in sorted(rows, key=lambda row: -row["bits"])
    ]
    return table(("bits", "whole step, ms", "MB"), lines)


def _device_memory_table(rows: Sequence[Row]) -> str:
    lines = []
    for bits in sorted({row["bits"] for row in rows}, reverse=True):
        two, three = (find(rows, bits=bits, machines=count)[0] for count in (2, 3))
        figures = max(two["kept"], three["kept"]), two["peak"], three["peak"]
        lines.append([str(bits), *(f"{figure:.1f}" for figure in figures)])
    return table(("bits", "kept", "peak, 2 machines", "peak, 3 machines"), lines)


def page(rows: Sequence[Row]) -> list[str]:
    """Returns the paragraphs and tables of the page."""
    parts = ["# Compressed gradients in every step"]
    for kind, title, about, tabulate in (
        ("link", "The DDP hook beside torch's", LINK, _link_table),
        ("quality", "Fine-tunings beside exact gradients", QUALITY, _quality_table),
        ("device memory", "Memory on the device", DEVICE_MEMORY, _device_memory_table),
        ("coding", "The time of the codec", CODING, _coding_table),
        ("factoring", "The time of low-rank factors", FACTORING, _factoring_table),
    ):
        if own := find(rows, kind=kind):
            parts += [f"## {title}", about, tabulate(own), source(own)]
    return parts


def draw(rows: Sequence[Row], file: Path) -> None:
    """Draws the loss against the bits on the link, with the range of the seeds."""
    from matplotlib.figure import Figure

    rows = find(rows, kind="link")
    figure = Figure(figsize=(8, 4.6), dpi=110, layout="constrained")
    axes = figure.subplots()
    exact = median(row["loss"] for row in find(rows, method="DDP"))
    axes.axhline(exact, linestyle=":", color="#909090", label="DDP, 32 bits")
    for method, label, color in (
        (GRADIENT_HOOK, "thinwire's hook", "#0072b2"),
        ("PowerSGD", "torch's PowerSGD hook", "#d55e00"),
        (TOP_K, "top-k in two bits", "#009e73"),
    ):
        sizes = sorted({row["size"] for row in find(rows, method=method)})
        runs = [find(rows, method=method, size=size) for size in sizes]
        bits = [_bits_on_link(each) for each in runs]
        losses = [[row["loss"] for row in each] for each in runs]
        axes.plot(bits, [*map(median, losses)], "o-", color=color, label=label)
        axes.vlines(bits, [*map(min, losses)], [*map(max, losses)], color=color, alpha=0.4)
    axes.set(xscale="log", xlabel="bits per parameter and step on the link", ylabel="held-out loss")
    axes.set_xticks([0.5, 1, 2, 4], ["0.5", "1", "2", "4"])
    axes.minorticks_off()
    axes.legend(frameon=False)
    axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle("A small GPT from scratch on two ranks: loss against bits", weight="bold")
    figure.savefig(file, metadata={"Software": None})
