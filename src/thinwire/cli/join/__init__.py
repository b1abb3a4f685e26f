"""`thinwire run --join` and `--listen`: the launcher, which stays beside one machine's command.

These modules decide. They are given a clock and a store, so tests/integration/simulator runs them,
too:

    launcher.py     admits the machine, runs its command, and chooses the exit code
    numbering.py    gives a machine its number, if the user has given none
    experiment.py   decides whether a changed command begins a new experiment
    supervisor.py   sends this machine's heartbeats, and acts on those of the others
    shutdown.py     ends the command after `thinwire stop`, or when the run is done without it
    hangs.py        tells a script that hangs from one that evaluates or waits
    resize.py       continues a stopped run with another number of machines
    peer_log.py     logs what has happened to the other machines
    port_keeper.py  keeps a listener's port open for as long as other machines need it
    registry.py     the heartbeats in the run's store
    heartbeat.py    one heartbeat, and what follows from those of all machines
    meter.py        turns the script's counters into speed, loss and waiting time
    host.py         what these modules need of the operating system

These connect them to the operating system:

    options.py      reads the command line, and slurm.py a job's variables
    machine.py      opens store and port, and gives the command its environment
    claims.py       remembers this machine's number on its disk
    child.py        runs the command, as a `ProcessTree` of thinwire/base/platforms/
    sidecar.py      the launcher that `thinwire.connect` starts
    serving.py      opens the port, also in a process that outlives the launcher
    command.py      compares and hides command lines, which may hold tokens
    sources.py      finds the files that belong to a command

What happens inside the command's processes is in `thinwire/script/join_mode/`.
"""
