"""Chooses a group's width (bits per gradient element) and its machines.

    choice.py      the one function that chooses both, from the time of a step at each width
    estimates.py   predicts those times from the link's rate
    steps.py       the measured times of the steps
    timings.py     corrects the predictions by those measurements
    subsets.py     finds the subset of the machines that promises the fastest steps
    controller.py  makes the choice for a group, and confirms it by timing
    admission.py   makes the choice for a newcomer, before any step is timed
    bottleneck.py  names what slows the steps, for the log
    contention.py  corrects the logged speedup of machines that share a computer
    link.py        measures a machine's links
    routes.py      chooses which members sum the shards of a gradient

Read choice.py first.
"""
