"""`--batch split`: all machines take the script's own steps, and divide each step's samples.

    step t      | a b c d e f g h |      micro-batches, or the samples of one batch
    machine 0   | a b c d e f     |      shares of (3, 1)
    machine 1   |             g h |

data/ finds the loader that trains, and gives all machines the same batches in the same order.

    cuts.py       chooses what is split, or says why nothing can be
    choice.py     decides whether the machines of a new run split, and logs that
    coupling.py   finds models and losses that need the samples of a batch together
    plans.py      which share each machine has, from which step on
    splitter.py   this machine's part of each step, under the run's plans
    batches.py    cuts the batches of one pass; script/libraries/windows/ splits trainers' windows
    fallback.py   starts the command again with shards, if split steps turn out not to work
    gain.py       finds that split steps save no time
    vote.py       lets all machines agree on a restart after that
    shares.py     computes the shares for the machines' speeds
    timer.py      times this machine's steps, and derives the time of a whole step
    speed_up.py   compares the run with its fastest machine alone
    balancer.py   changes the shares when machines come, leave or change their speed
    steps.py      connects all this to one optimizer's rounds

Every process of a command imports the first six, so they must import nothing heavy.
"""
