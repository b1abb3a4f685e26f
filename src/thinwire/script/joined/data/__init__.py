"""Shards a script's data and manages its RNG state in join mode; docs/join.md has the rules.

    deal.py        the rule by which machines divide batches, or the samples of a split step
    shards.py      which batches belong to which machine, and the sampler that yields them
    generators.py  the global RNGs, whose state is either shared by all machines or per machine
    activity.py    whether the script is training or evaluating, and the RNG state for each
    roles.py       the heuristics that decide whether a loader feeds training, and their check
    loaders.py     the lengths of loaders, and this machine's shard of each
    passes.py      one pass over a loader, from `iter(loader)` to its end
    checks.py      consistency checks between machines, and log messages about the data

Every process of a command imports all of these but `checks.py`, so they must import nothing heavy.
"""
