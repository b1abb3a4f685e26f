"""Adapts a script to the protocol of join mode, which is in thinwire/coordination/.

Each module or subpackage imports only those listed above it:

    launcher.py   the channel to the machine's launcher
    requested.py  the kind of steps that the command asks for
    watch/        what the script is doing: training or evaluating, and with which loader
    split/        how the script's steps can be split, and this machine's part of a batch
    data/         the sweeps over the script's loaders, which are split or sharded
    process/      this process as a machine: its options, its store, and the start of its run
    progress/     reports the script's steps, losses and signals to the launcher
    optimizers/   each optimizer's steps, alone or with rounds
    synchronous/  each optimizer's steps, with gradients that are averaged in every step
    stepping/     starts local steps or synchronous steps for an optimizer
    trial/        measures the script for `thinwire plan`
    world.py      passes the script's events on to both kinds of steps

Every process of a command imports the first five, so they import nothing heavy.

Terms that these modules share:

    rank        one process of a machine; in round metadata, a machine's number
    sweep       one iteration over a loader, from `iter(loader)` to its end; it need not train
    sharded     each machine trains on different batches, and takes whole steps on them
    split       all machines read the same batches, and each computes a *part* of every step
    cut         what a split step divides: the samples of a batch, or the micro-batches
    plan        each machine's share of the work; the `StepSampler` assigns items according to it
    trainer     Hugging Face's `Trainer` or Lightning, as opposed to the script's own loop
    follower    the `ScriptFollower`, which receives the events of the patched torch functions
"""
