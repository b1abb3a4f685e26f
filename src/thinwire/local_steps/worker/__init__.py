"""One worker: its model, its settings, its place in the group, and its state between rounds.

    worker.py       `Worker`, which holds that state; start here
    settings.py     the settings of a `LocalSGD`, as one value
    parameters.py   which tensors the rounds move
    statistics.py   the running statistics of normalization layers
    membership.py   the worker's rank in its group
    site.py         the ranks that hold one replica together
    probe.py        measures what the inner optimizer does, on a miniature of it
    writes/         finds what a program has written into the model

The other modules each handle one kind of tensor, optimizer or message for a `Worker`.
"""
