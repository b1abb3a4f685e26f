"""Finds out what a script is doing; docs/reference/compatibility.md has the rules.

    generators.py  the global RNGs, whose state is either shared by all machines or per machine
    script_rng.py  preserves the random numbers that the script would generate without thinwire
    activity.py    whether the script is training or evaluating, and the RNG state for each
    train_mode.py  detects the end of an evaluation in a script without a loader
    roles.py       the heuristics that decide whether a loader feeds training, and their check
    source.py      reads a loader's sampler or stream in the same order on all machines
    content.py     digests of a dataset and of its batches
    caches.py      detects a loop that indexes cached data by its batch counter
    advice.py      phrases hints on command-line options for warnings
    lineage.py     a name for each process that is the same on all machines

Read activity.py first.
"""
