"""Gives this machine its part of each loader that feeds training.

    loaders.py        the lengths of loaders, and this machine's shard of each
    sweeps.py         one sweep over a loader, from `iter(loader)` to its end
    sampler.py        the batch sampler that shards one sweep
    subclasses.py     loaders that compute their own length
    sample_counts.py  the samples that all machines together have trained on
    batch_size.py     log messages on how sharding changes a run's number of steps

Read loaders.py first.
"""
