"""Splits a script's steps: all machines take them, and each computes a part of every one.

    cuts.py       chooses what is split, or says why nothing can be
    coupling.py   finds models and losses that need the samples of a batch together
    choice.py     decides whether the machines of a new run split, and logs that
    splitter.py   follows what this process splits, and the parts that the script receives
    batches.py    cuts the batches of one pass; script/libraries/windows/ deals micro-batches
    timer.py      times this machine's steps, and derives the time of a whole step

Read splitter.py first.
"""
