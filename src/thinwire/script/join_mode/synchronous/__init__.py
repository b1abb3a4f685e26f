"""Adapts a script to synchronous steps, which `Stepper` in thinwire/sync/ takes.

Read session.py first.

    support.py    whether a script can take them, and why not
    gradients.py  when a step's gradient is complete
    drops.py      all machines drop a batch that one of them has skipped
    schedules.py  takes back the step of a scheduler after such a batch
    saves.py      repairs the weights before the script saves them
    replica.py    the weights and the optimizer state that machines give each other
    evaluation.py shares out the batches of a trainer's evaluation
    session.py    one process's exchanges, for all its optimizers and ranks
    steps.py      the hooks of one optimizer
"""
