"""Takes a step in a drawn way: with a closure, with mode switches, or after a failed attempt."""

from __future__ import annotations

import random
from contextlib import ExitStack, suppress

POINTS = ("start", "after forward", "in backward", "after backward", "in a hook of the step")


class OutOfMemory(RuntimeError):
    pass


def drawn_step(rng: random.Random, model, optimizer, loss_of) -> None:
    """Takes one step, whose result does not depend on what is drawn."""
    has_closure = rng.random() < 0.6
    if rng.random() < 0.3:
        with suppress(OutOfMemory):
            attempt(model, optimizer, loss_of, has_closure, rng.choice(POINTS), rng.choice(POINTS))
    attempt(model, optimizer, loss_of, has_closure, rng.choice([*POINTS, None]), None)


def attempt(model, optimizer, loss_of, has_closure, switches_at, fails_at) -> None:
    def reach(point):
        if point == switches_at:
            model.eval()
            model.train()
        if point == fails_at:
            raise OutOfMemory

    def closure():
        reach("start")
        # A gradient that is set to None without a step would count as a skipped step.
        optimizer.zero_grad(set_to_none=False)
        loss = loss_of()
        reach("after forward")
        loss.register_hook(lambda _: reach("in backward"))
        loss.backward()
        reach("after backward")
        return loss

    with ExitStack() as stack:
        hook = optimizer.register_step_pre_hook(lambda *_: reach("in a hook of the step"))
        stack.callback(hook.remove)
        if has_closure:
            optimizer.step(closure)
        else:
            closure()
            optimizer.step()
