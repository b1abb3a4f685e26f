"""Gives this machine its part of each loader that feeds training.

    loaders.py        assembles the objects below
    division.py       whether a loader is split or sharded, by the machines' plans
    lengths.py        the length of a loader, as the script sees it
    records.py        the latest sweep over each loader, and the samples that were trained on
    sweeps.py         one sweep over a loader, from `iter(loader)` to its end. Its parts are:
        facts.py          what it must know about its loader
        guess.py          whether the script trains on its batches
        seeds.py          its random numbers
        cutting.py        how its steps are split
        sampler.py        the batch sampler that shards it
    subclasses.py     loaders that compute their own length
    sample_counts.py  the samples that all machines together have trained on
    batch_size.py     log messages on how sharding changes a run's number of steps

Read sweeps.py first.
"""
