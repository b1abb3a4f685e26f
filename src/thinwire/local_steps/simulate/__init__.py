"""Simulates many workers in one process, in lock-step or in virtual time over modelled links.

`lockstep` runs the frames of a real group; `virtual_time` adds a clock; `run` can replace frames by
their sizes alone, `fast` is a compiled version of that, and `plan` uses it to estimate the cost of
each method.
"""

from thinwire.local_steps.simulate.lockstep import LockStep

__all__ = ["LockStep"]
