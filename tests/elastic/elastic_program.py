"""A worker of an elastic group: `elastic_program.py ADDRESS NAME H ROUNDS [LATE FRAGMENTS [KEY]]`.

In the place of ROUNDS may stand a file in which the last round will be written. The worker that
has the variable MORE_ROUNDS writes it, once it has joined.
"""

from __future__ import annotations

import hashlib
import os
import sys
from pathlib import Path

import torch

import thinwire as tw
from thinwire.elastic import Quorum


def main(
    address: str, name: str, H: int, rounds: str, late: int = 0, fragments: int = 1,
    key: str | None = None,
) -> None:  # fmt: skip
    torch.set_num_threads(1)
    model = torch.nn.Linear(20, 3)
    inner = torch.optim.SGD(model.parameters(), lr=0.01)
    group = Quorum(
        address, N=4, name=name, deadline=10.0, host="127.0.0.1", mean="configured", key=key
    )
    print("joining", flush=True)
    optimizer = tw.LocalSGD(
        model, inner, H=H, compressor=tw.TopK(density=0.1), exchange=tw.Gather(), group=group,
        late=late, fragments=fragments,
    )  # fmt: skip
    if more := os.environ.get("MORE_ROUNDS"):
        # The others wait for this worker, so none can pass the last round before it is written.
        part = Path(rounds).with_suffix(".part")
        part.write_text(str(optimizer.round + int(more)))
        part.replace(rounds)
    said = -1
    while optimizer.round < last(rounds):
        if late and optimizer.round > said:
            said = optimizer.round
            print("round", said, flush=True)
        optimizer.zero_grad()
        model(torch.randn(8, 20)).square().mean().backward()
        optimizer.step()
    optimizer.leave()
    print("digest", hashlib.sha256(optimizer.anchor.numpy().tobytes()).hexdigest())


def last(rounds: str) -> int:
    """The round after which it ends."""
    if rounds.isdecimal():
        return int(rounds)
    return int(Path(rounds).read_text()) if Path(rounds).exists() else 1 << 30


if __name__ == "__main__":
    main(*sys.argv[1:3], int(sys.argv[3]), sys.argv[4], *map(int, sys.argv[5:7]), *sys.argv[7:])
