"""Runs a command as one torch.distributed *job* on this machine and on those of `--hosts`.

That is DDP mode, for the methods that need a process group. torchrun starts the ranks.

    script.py         decides whether a command is a job, and what its ranks run
    connections.py    finds each machine's address and interface, and tests the connections
    outputs.py        finds the checkpoints that the hosts need in order to resume
    record.py         tells other commands about the latest job
    ranks.py          runs torchrun on one machine
    launcher.py       starts all machines, and ends or restarts them if one fails
"""
