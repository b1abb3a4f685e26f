"""Runs the rounds of a worker between its local steps, in any kind of group.

    runner.py         `RoundRunner`: when rounds begin, and when they are applied; start here
    round.py          `Round`: one round of one worker
    group.py          `Group`: the interface by which a round reaches the other workers
    step_cycle.py     whether a step is running, and which weights the model holds
    pacer.py          times steps and rounds, and applies the rule of `H="auto"`
    handshake.py      compares settings, and starts all workers from one model
    agreed_model.py   lets a program read the global model between rounds
    saver.py          saves and restores one rank's state
    resumer.py        finds which checkpoint each rank has loaded, and where the run resumes
    finish.py         ends training with one model on all ranks

With `H="auto"`, pacer.py sends its timings with each update, so all ranks of a process group
compute the same stage. In join mode the writer of a round's manifest computes the stage for all.
Round 0 has no manifest before it, so machines take its stage from an object that is created once.
"""
