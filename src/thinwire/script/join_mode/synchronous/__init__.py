"""Adapts a script to synchronous steps, which `Stepper` in thinwire/sync/ takes.

Read session.py first.

    support.py    whether a script can take synchronous steps, and if not, why
    gradients.py  detects when a step's gradient is complete
    additivity.py checks that the gradients of a step's parts add up
    replica.py    the weights and the optimizer state that machines send to each other
    caller.py     what else the stepper asks about the script
    ranks.py      lets all ranks of a machine follow its stepper
    meeting.py    meets the other machines, and catches up with them
    drops.py      makes all machines drop a batch that one of them has skipped
    schedules.py  undoes a scheduler's step after a dropped batch
    notes.py      carries small messages among the machines during a step
    log.py        the warnings of a step
    exchange.py   averages one gradient
    saves.py      repairs the weights before the script saves them
    interrupt.py  stores the state when a signal is about to end the script
    evaluation.py distributes the batches of a trainer's evaluation over the machines
    session.py    one process's steps, for all its optimizers
    steps.py      the hooks of one optimizer
"""
