"""Adapts a script to synchronous steps, whose core is thinwire/sync/.

Read session.py first.

    support.py    whether a script can take them, and why not
    gradients.py  when a step's gradient is complete
    drops.py      all machines drop a batch that one of them has skipped
    schedules.py  takes back the step of a scheduler after such a batch
    equalizer.py  compares and repairs the weights after steps, and before saves
    replica.py    the weights and the optimizer state that machines give each other
    summary.py    what the log says
    session.py    one process's exchanges, for all its optimizers and ranks
    steps.py      the hooks of one optimizer
"""
