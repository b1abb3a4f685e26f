"""Adds rounds to the optimizers of a training script that was written without thinwire.

A round is H local steps, an exchange of compressed updates, and an outer step. In DDP mode, rounds
replace the all-reduce of the script's DDP wrapper. In join mode (`--join`), each machine runs the
script with its own process group, and the machines exchange updates through a store.

The parts are listed from the top down, and each imports only those below it:

    startup/, prefix.py   detect when a process under `thinwire run` imports a library
    wrapper.py            `tw.DistributedDataParallel`
    libraries/            the patches, one file for each library
    ddp_mode/, join_mode/ the two `World`s
    follower.py           finds the optimizers and their models, and ends their rounds
    rounds.py             the rounds of one optimizer
"""
