"""Adapts a script to the protocol of join mode, which is in thinwire/coordination/.

Each room imports only those above it:

    launcher.py   the channel to the machine's launcher
    watch/        what the script is doing: training or evaluating, and with which loader
    split/        what its steps can be split into, and this machine's part of a batch
    data/         the passes over its loaders, which are split or sharded
    process/      this process as a machine: its options, its store, and the start of its run
    progress/     its steps, losses and signals, for the launcher
    optimizers/   each optimizer's steps, alone or with rounds
    synchronous/  the same with synchronous steps
    stepping/     starts each of those two kinds of steps
    world.py      tells them what the script does

Every process of a command imports the first four, so they import nothing heavy.
"""
