"""Synchronous steps: machines exchange compressed gradients in every step, through a listener.

Each machine computes its part of a step. Before the script clips and steps, all get the same mean
gradient. So they keep equal weights and optimizer state, and take the steps of one machine.

    protocol.py   one machine's part; start here
    group.py      one exchange among the members, and what happens if one of them is gone
    meeting.py    how machines find each other, and who gives whom its state
    frames.py     what a machine sends in a step
    mean.py       from gradients to a frame's body, and from all bodies to their mean
    buckets.py    the parts of a gradient that travel by themselves, without their zeros
    ahead.py      sends those during the backward pass
    notes.py      numbers that machines tell each other before that pass
    rank_notes.py the same for local steps, and for machines with several ranks
    link.py       how fast a machine's link is
    choice.py     how many bits the link affords, or that local steps are faster
    admission.py  whether a machine on a slow link is worth local steps
    drift.py      how far the members' weights are apart
    repair.py     gives all of them the leader's
    replica.py    what the protocol needs of a training
    states.py     weights and optimizer state in the run's folder
    writer.py     when those are stored, and when not
    export.py     the model in such a state

All objects under steps/ and notes/ live in the listener's memory, and are lost when it ends.
"""
