"""Adapts a script to synchronous steps, whose protocol is in thinwire/join_mode/steps/.

Read session.py first.

    support.py    whether a script can take them, and why not
    gradients.py  when a step's gradient is complete
    overlap.py    sends its buckets during the backward pass
    rounding.py   makes the CPUs of different systems step alike
    replica.py    the weights and the optimizer state that machines give each other
    summary.py    what the log says
    session.py    one process's exchanges, for all its optimizers and ranks
    steps.py      the hooks of one optimizer
"""
