"""Chooses a group's width (bits per gradient element) and its machines by timing real steps.

    steps.py           the measured times of the steps
    width_search.py    tries the widths that the loss allows, and keeps the fastest
    machine_search.py  tries fewer machines if the group seems slower than one of them
    bottleneck.py      names what slows the steps, for the log
    estimates.py       predicts a step's time before any step is timed
    admission.py       decides whether a newcomer is worth the pause for its state
    contention.py      corrects the logged speedup of machines that share a computer
    link.py            measures a machine's links
    routes.py          chooses which members sum the shards of a gradient

Read width_search.py first.
"""
