"""`thinwire.connect`: synchronous steps for a loop that calls them itself. It patches nothing.

    run.py        the public calls, and the checks of their order; start here
    session.py    what those calls do once there is a listener; it calls thinwire/sync/
    loops.py      the loops over steps and batches, in which a newcomer finds its place
    progress.py   what the launcher and the log are told
    replica.py    the loop as that package sees it
    objects.py    the user's objects, as the state that a newcomer gets
    rng.py        the global generators: equal on all machines, except while each computes its share
    batches.py    cuts a loader's batch
    sidecar.py    a launcher for a program that `thinwire run` has not started

The patches of `thinwire run` use these, too:

    options.py    what a launcher tells its machine's training process
    memory.py     whether the GPU has room for our buffers
    skips.py      lets any optimizer skip a step whose gradient is not finite
    step_log.py   the file of --log
    export.py     the model in a stored state
"""
