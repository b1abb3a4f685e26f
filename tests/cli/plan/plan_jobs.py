"""Jobs that the tests of a plan's measurements run inside worker processes."""

import ctypes
import gc
from pathlib import Path

import torch

import thinwire as tw
from thinwire.algorithm.serialization.frame import HEADER, length
from thinwire.base import host
from thinwire.base.link import Link
from thinwire.cli.plan.measure import measured_link
from thinwire.kernels import cpu


def measures(rank, N, args, say):
    """For each list of links, one of each rank: what every rank is told of the line."""
    for links in args["lines"]:
        found = measured_link(tw.Paced(Link.parse(links[rank])).over(HEADER, length))
        say("measured", bandwidth=found.bandwidth, latency=found.latency)


def resident(field):
    """Returns this process's resident bytes: "VmRSS" now, or "VmHWM" at their peak."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(field))


def first_rounds(preset, shapes, rank, rounds):
    """Runs rounds on tensors of these shapes; returns the peak beside model and gradients."""
    torch.manual_seed(0)
    params = [torch.nn.Parameter(torch.rand(shape)) for shape in shapes]
    torch.manual_seed(1 + rank)
    for p in params:
        p.grad = torch.randn_like(p)
    inner = torch.optim.SGD(params, lr=1e-3)
    # Free memory of an earlier run would be used again without raising the peak.
    gc.collect()
    host._shrink_to(0)
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")  # The peak starts anew.
    before = resident("VmRSS")
    optimizer = tw.LocalSGD(params, inner, **{**tw.PRESETS[preset](), "H": 1})
    for _ in range(rounds):
        optimizer.step()
    return resident("VmHWM") - before


def peak_memory(rank, N, args, say):
    """The peak memory of each preset's first rounds, which are its densest."""
    # Modules and kernels take memory that does not grow with the model.
    cpu.warm()
    first_rounds("isoloco", [(64, 64)], rank, 2)
    for preset, tensors, rounds in args["runs"]:
        peak = first_rounds(preset, [(1024, 1024)] * tensors, rank, rounds)
        say("peak", preset=preset, tensors=tensors, bytes=peak)
