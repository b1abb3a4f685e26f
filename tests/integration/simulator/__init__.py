"""Runs join mode's protocol and launcher in virtual time, at real sizes, with faults.

    python -m tests.integration.simulator 17          # the timeline of seed 17
    python -m tests.integration.simulator 0 5000      # checks these seeds
    python -m tests.integration.simulator 17 --synchronous

The code under test is the product's own: `JoinProtocol` with its driver, the planner, the rounds
and their compression, the choice of H, and the launcher with its heartbeats. Simulated are what
lies below and above it:

    scheduler.py    processes, threads and clocks
    network.py      links with a bandwidth and a latency
    cuts.py         parts of the network that do not reach each other
    stores.py       a bucket, and a listener with its clients
    peers.py        the connections between scripts
    peer_port.py    the port with which a machine stands in for the listener
    machine.py      a machine: its disk, its restart loop, its port
    script.py       a training script, whose small model stands for a large one
    synchronous.py  the same with a `Manager`, in place of rounds
    data.py         its loader, or its trainer's micro-batches

scenario.py chooses sizes and faults from a seed, cluster.py plays them, and invariants.py judges.
Not covered: several ranks in a machine, and phases.
"""
