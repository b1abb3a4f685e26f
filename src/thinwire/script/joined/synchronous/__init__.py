"""Adapts a script to synchronous steps, whose protocol is in thinwire/join_mode/steps/.

Read session.py first.

    support.py    whether a script can take them, and why not
    gradients.py  when a step's gradient is complete
    overlap.py    sends its buckets during the backward pass
    skips.py      lets any optimizer skip a step whose gradient is not finite
    memory.py     whether the GPU has room for our buffers
    equalizer.py  compares and repairs the weights after steps, and before saves
    replica.py    the weights and the optimizer state that machines give each other
    summary.py    what the log says
    step_log.py   the file of --log
    session.py    one process's exchanges, for all its optimizers and ranks
    steps.py      the hooks of one optimizer
"""
