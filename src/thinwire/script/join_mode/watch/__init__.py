"""Finds out what a script is doing; docs/reference/compatibility.md has the rules.

    generators.py  the global RNGs, whose state is either shared by all machines or per machine
    script_rng.py  keeps the numbers that the script would draw alone
    activity.py    whether the script is training or evaluating, and the RNG state for each
    train_mode.py  the end of an evaluation in a script without a loader
    roles.py       the heuristics that decide whether a loader feeds training, and their check
    source.py      reads a loader's sampler or stream in the same order on all machines
    content.py     digests of a dataset and of its batches
    caches.py      a loop that takes its data from a cache, by its count of the batches
    lineage.py     a name for each process that is the same on all machines

Read activity.py first.
"""
