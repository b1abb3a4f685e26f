"""Balances the work between machines of unequal speed, in join mode.

    machine 0   |.|.|.|.|.|.|.|.|  round  |.|.|.|.|.|.|.|.|  round       a `StepRatioPlan` of (4, 1)
    machine 1   |.......|.......|  round  |.......|.......|  round

A plan is the ratio of the steps that the machines take in the same time. Rounds count the steps of
the fastest machine, so here one step of machine 1 counts as four. A loader is sharded in the same
ratio, so both machines end each epoch in the same round. With `--batch split` all machines take
equally many steps, and a plan holds their shares of each; see split/.

    ratio.py          computes the step ratio for given speeds
    first.py          chooses the initial plan, from user-set, cached or estimated speeds
    probe.py          estimates a machine's speed with a short benchmark
    review.py         compares the plan with the measured speeds, and rebalances or warns
    streak.py         says when the evidence for another plan is enough
    step_counter.py   counts one optimizer's steps according to the plan
    stragglers.py     finds the machines that are too slow to be waited for
    batch_size.py     tells a short run how to keep one machine's steps
"""
