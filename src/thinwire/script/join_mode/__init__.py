"""Adapts a script to the protocol of join mode, which is in thinwire/coordination/.

Each module or subpackage imports only those listed above it:

    launcher.py   the channel to the machine's launcher
    watch/        what the script is doing: training or evaluating, and with which loader
    split/        how the script's steps can be split, and this machine's part of a batch
    data/         the passes over the script's loaders, which are split or sharded
    process/      this process as a machine: its options, its store, and the start of its run
    progress/     reports the script's steps, losses and signals to the launcher
    optimizers/   each optimizer's steps, alone or with rounds
    synchronous/  each optimizer's steps, with gradients that are averaged in every step
    stepping/     starts local steps or synchronous steps for an optimizer
    world.py      passes the script's events on to both kinds of steps

Every process of a command imports the first four, so they import nothing heavy.
"""
