"""Gives this machine its part of each loader that feeds training.

    loaders.py        the lengths of loaders, and this machine's shard of each
    passes.py         one pass over a loader, from `iter(loader)` to its end
    sampler.py        the batch sampler of such a pass
    subclasses.py     loaders that compute their own length
    sample_counts.py  the samples that all machines together have trained on
    batch_size.py     what sharding means for a run's steps, in words

Read loaders.py first.
"""
