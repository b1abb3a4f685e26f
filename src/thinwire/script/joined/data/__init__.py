"""Divides a script's data and its random numbers among joined machines; docs/join.md has the rules.

    split.py       which batches are whose, and in which order a pass hands them out
    generators.py  the global generators: common to all machines, or each one's own
    activity.py    what the script is doing
    roles.py       whether a loader trains: the guess, and its check
    loaders.py     the lengths of loaders, and this machine's part of each
    passes.py      one pass over a loader
    checks.py      what the machines compare, and what the log says of the data

Each process of a command imports all but `checks.py`, so these import nothing heavy.
"""
