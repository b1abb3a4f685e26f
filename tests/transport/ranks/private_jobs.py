"""Jobs that the tests of private groups run inside worker processes."""

import hashlib

import torch
import torch.distributed as dist

import thinwire as tw
from thinwire.errors import ThinwireError


def trains(rank, N, args, say):
    """Two rounds of each preset and size, with and without a key."""
    for preset, d in args["cases"]:
        for key in (None, args["key"]):
            torch.manual_seed(0)
            net = torch.nn.Linear(d, 10)
            inner = torch.optim.SGD(net.parameters(), lr=1e-5)
            group = None if key is None else tw.Private(None, key)
            optimizer = tw.LocalSGD(net, inner, group=group, **tw.PRESETS[preset]())
            for step in range(2):
                optimizer.zero_grad()
                net(torch.linspace(-1, 1 + rank + step, d)).square().sum().backward()
                optimizer.sync()
            digest = hashlib.sha256(optimizer.anchor.numpy().tobytes()).hexdigest()
            say("trained", preset=preset, d=d, key=key, digest=digest)


def with_keys(rank, N, args, say):
    """Makes a LocalSGD with the key that each rank was given, and says what came of it."""
    net = torch.nn.Linear(2, 1)
    inner = torch.optim.SGD(net.parameters(), lr=0.1)
    key = args["keys"][rank]
    error = ""
    try:
        tw.LocalSGD(net, inner, group=None if key is None else tw.Private(None, key))
    except ThinwireError as found:
        error = str(found)
    say("made", error=error)
    dist.barrier()  # Nobody ends before all have said what they found.
