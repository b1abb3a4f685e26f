"""Synchronous training: in every step, all machines get the same mean of their gradients.

Start with stepper/stepper.py, which both `thinwire.connect` and the patches of `thinwire run` call,
and then read manager.py. Each part imports only those above it:

    gradients/    the codec, and the DDP hook
    reducer/      from each machine's gradient to the mean
    harm/         what compression costs the loss, and how few bits that allows
    costs/        times the steps and the links, and finds the fastest width and machines
    group/        the members' exchanges, and how they agree on a new view after a fault
    state/        weights and optimizer state: stores, compares and repairs them
    membership/   how machines find each other, hand over the training state, and stay or leave
    manager.py    combines the parts above for one machine
    shared_map.py shares out work that needs no gradient
    stepper/      times a loop's steps, builds its frames, compares its weights, and logs
    common/       the options and the memory placement that both callers share
    connect/      `thinwire.connect`

A *member* is a machine in the group, and a *view* lists the members from some step on. A *frame* is
the metadata that a member sends beside its gradient. The *listener* is the machine that all join.

Gradients are messages between the members. The listener's store serves only their rendezvous, under
steps/, and the stored states. Only thinwire.transport.peers touches a socket or a clock.
"""
