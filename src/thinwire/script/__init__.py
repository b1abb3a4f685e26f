"""Follows a script that knows nothing of thinwire, and gives its optimizers rounds.

From the top down; each part imports only those below it:

    startup/, prefix.py   notice when a process under `thinwire run` imports a library
    wrapper.py            `tw.DistributedDataParallel`
    libraries/            the patches, a file for each library
    shared/, joined/      the two `World`s: one process group for all machines, or one for each
    follower.py           finds the optimizers and their models, and ends their rounds
    rounds.py             the rounds of one optimizer
"""
