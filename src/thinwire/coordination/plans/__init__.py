"""Plans that divide the work among machines, and decide which machines a round waits for.

A `Plan` gives each machine a share. Its unit says what the shares divide:

    "sample", "micro-batch"    step t      | a b c d e f g h |     shares of (3, 1)
                               machine 0   | a b c d e f     |
                               machine 1   |             g h |

    "batch"                    machine 0   |.|.|.|.|.|.|.|.|  round     shares of (4, 1)
                               machine 1   |.......|.......|  round

With the first two units, all machines take the script's own steps together. With "batch", each
machine takes whole steps on its shard of the data, and rounds count the fastest machine's steps.

    plan.py       a plan, and the position in the data from which it applies
    shape.py      the ranks and batches of a machine's steps
    planner.py    the one function that changes plans, after arrivals, departures and speed changes
    shares.py     computes the shares of a split step from the machines' speeds
    ratio.py      computes the ratio of whole steps from the machines' speeds
    streak.py     decides when there is enough evidence to change the shares
    slowdown.py   when a run that is slower than one machine drops machines, and tries them again
    cut.py        maps a share to the items of a step
    shards.py     maps a share to the batches of an epoch
    step_sampler.py  tracks one machine's part of each step, and how far the machine has read
    timer.py      times the steps that a machine reports
    speed_up.py   compares the run's speed with the speed of a single machine
    log.py        logs what a new plan changes
    stored.py     the plans that a machine reads before it has joined

Every process of a command imports most of these modules, so they import nothing heavy.
"""
