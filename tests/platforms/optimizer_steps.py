"""Steps of torch's optimizers on fixed gradients. As a program, it prints their checksums."""

from __future__ import annotations

import zlib
from contextlib import nullcontext
from functools import partial

import torch
from torch import optim

from thinwire.script.joined.synchronous.rounding import SameRounding, stepping_alike

OPTIMIZERS = {
    "AdamW": optim.AdamW,
    "fused AdamW": partial(optim.AdamW, fused=True),
    "foreach Adam": partial(optim.Adam, foreach=True, weight_decay=0.1, amsgrad=True),
    "SGD": partial(optim.SGD, momentum=0.9, nesterov=True, weight_decay=0.1),
    "RMSprop": partial(optim.RMSprop, momentum=0.9, centered=True),
    "Adagrad": optim.Adagrad,
}


def trained(name: str, is_alike: bool, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """Returns the weights after some clipped steps. Odd sizes reach the ends of vector loops."""
    draw = partial(torch.rand, generator=torch.Generator().manual_seed(0))
    params = [draw(size).to(dtype).requires_grad_() for size in (1, 7, 31, 1007)]
    optimizer = OPTIMIZERS[name](params, lr=0.01)
    settings = optimizer.state_dict()["param_groups"]
    for _ in range(20):
        for p in params:
            p.grad = (draw(len(p)) - 0.5).to(dtype)
        with SameRounding() if is_alike else nullcontext():
            torch.nn.utils.clip_grad_norm_(params, 1.0)
        with stepping_alike(optimizer) if is_alike else nullcontext():
            optimizer.step()
    assert optimizer.state_dict()["param_groups"] == settings
    return torch.cat(params).detach().float()


if __name__ == "__main__":
    for is_alike in (False, True):
        cases = ((n, is_alike, t) for n in OPTIMIZERS for t in (torch.float32, torch.bfloat16))
        print(*(zlib.crc32(trained(*case).numpy().tobytes()) for case in cases))
