"""Adapts a script to synchronous steps, which `Stepper` in thinwire/sync/ takes.

Read session.py first.

    support.py    whether a script can take synchronous steps, and if not, why
    gradients.py  detects when a step's gradient is complete
    additivity.py checks that the gradients of a step's parts add up
    drops.py      makes all machines drop a batch that one of them has skipped
    schedules.py  undoes a scheduler's step after a dropped batch
    saves.py      repairs the weights before the script saves them
    interrupt.py  stores the state when a signal is about to end the script
    replica.py    the weights and the optimizer state that machines send to each other
    evaluation.py distributes the batches of a trainer's evaluation over the machines
    session.py    one process's exchanges, for all its optimizers and ranks
    steps.py      the hooks of one optimizer
"""
