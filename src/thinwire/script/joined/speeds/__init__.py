"""Lets each machine work at its own speed.

    machine 0   |.|.|.|.|.|.|.|.|  round  |.|.|.|.|.|.|.|.|  round       a `Plan` of (4, 1)
    machine 1   |.......|.......|  round  |.......|.......|  round

Rounds count the steps of the fastest machine, and here a step of the other one counts as four. A
loader is divided in the same ratio, so both end each epoch in the same round.

    ratio.py    the ratio of steps that suits some speeds
    first.py    the plan with which a run begins: typed, remembered, or estimated by probe.py
    review.py   compares the plan with what the rounds measure, and changes it or warns
    pace.py     counts one optimizer's steps by the plan
"""
