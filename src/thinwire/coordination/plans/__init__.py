"""Who takes what from which step on, and whom a round waits for.

A `Plan` gives each machine a share. Its unit says what the shares divide:

    "sample", "micro-batch"    step t      | a b c d e f g h |     shares of (3, 1)
                               machine 0   | a b c d e f     |
                               machine 1   |             g h |

    "batch"                    machine 0   |.|.|.|.|.|.|.|.|  round     shares of (4, 1)
                               machine 1   |.......|.......|  round

With the first two, all machines take the script's own steps. With the third, each takes whole steps
on its shard of the data, and rounds count the steps of the fastest machine.

    plan.py       a plan, and the position in the data from which it holds
    shape.py      the ranks and batches of a machine's steps
    planner.py    the one function that changes plans, by arrivals, departures and speeds
    shares.py     the shares of a split step that fit some speeds
    ratio.py      the same for whole steps
    streak.py     when the evidence for other shares is enough
    slowdown.py   when a run that is slower than one machine drops machines, and tries them again
    deal.py       which items of a step a share stands for
    shards.py     which batches of an epoch it stands for
    dealer.py     one machine's side: its part of each step, and how far it has read
    timer.py      times the steps that it reports
    speed_up.py   compares the run's speed with that of one machine
    log.py        what a new plan changes, in words
    stored.py     the plans that a machine reads before it has joined

Every process of a command imports most of these, so they import nothing heavy.
"""
