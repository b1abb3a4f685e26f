"""Follows each optimizer of the script, whether it trains alone or with rounds.

A *round* is the exchange in which the machines combine their updates after some local steps.
Read state.py first.

    learned.py        reads and writes the training state other than weights
    handover.py       sends that state to a machine that joins late
    overlap.py        finds out whether two machines train on the same samples
    data_checks.py    compares the machines' data in each round
    join_block.py     whether the script is inside a `join()` block of DDP
    rates.py          overrides the learning rates for one step
    model_changes.py  detects replaced weights, and tensors that begin to train
    split_steps.py    the weights and times of steps that the machines split
    run_position.py   where the run stands, in steps of its fastest machine
    ratio_check.py    notices a step ratio that does not match the machines' speeds
    resume_checks.py  warns of a checkpoint that has counted in another unit
    step_counter.py   counts steps on machines of unequal speed
    state.py          publishes the script's progress in rounds, and follows the run
    ddp.py            adapts the DDP wrappers inside a machine
    counted_steps.py  counts the steps of an optimizer without rounds
    plain_steps.py    an optimizer that has no rounds yet, since no other machine trains
    registry.py       all optimizers of the script
"""
