"""`thinwire run --join` and `--listen`: the launcher, which runs beside one machine's command.

cli/modes/join.py enters this package at machine.py, which runs a `Launcher`. The terms are:

    store           where a run is kept: a shared folder, an object store, or a listener's folder
    start           one execution of a machine's command; a restart begins the next start
    heartbeat       the status that a launcher writes to the store every two seconds
    seed            a random number that identifies a run
    channel         a temporary folder through which a launcher and its script communicate
    experiment      a command with its source files; a changed command may begin a new run
    peer port       the port that a machine other than the listener opens for the other machines
    deputy          a machine whose peer port serves the store while the listener does not answer
    successor       a process that keeps a listener's port open after its launcher has exited

These modules make the launcher's decisions. They take the clock and the store as arguments, so
tests/integration/simulator can run them, too:

    launcher.py     admits the machine, restarts its command, and returns the exit code
    start.py        runs the command once, and records how it has ended
    stored_run.py   decides whether the stored run must be replaced before the command starts
    numbering.py    assigns a machine its number, unless the user has set it
    experiment.py   decides whether a changed command begins a new experiment
    supervisor.py   reports this machine's state, and acts on the other machines' heartbeats
    sender.py       writes the supervisor's heartbeats, and the machine's history
    shutdown.py     ends the command after `thinwire stop`, or when the run has finished without it
    hangs.py        distinguishes a hung script from a script that is evaluating or waiting
    resize.py       continues a stopped run with another number of machines
    peer_log.py     logs what has happened to the other machines, and finds outlying losses
    port_keeper.py  keeps a listener's port open for as long as other machines need it
    failover.py     finds another port to serve the run while the listener does not answer
    registry.py     reads and writes the heartbeats in the run's store
    heartbeat.py    the heartbeat format; history.py has the format of a machine's history
    meter.py        turns the script's counters into speed, loss and waiting time
    host.py         the interfaces through which these modules use the operating system

These modules implement the connection to the operating system:

    options.py      parses the options of join mode; slurm.py reads a job's variables
    machine.py      opens the store and the port, and builds the command's environment
    claims.py       remembers this machine's number on its disk
    child.py        runs the command, as a `ProcessTree` of thinwire/base/platforms/
    sidecar.py      the launcher that `thinwire.connect` starts
    serving.py      opens the port, also in a process that outlives the launcher
    peer_port.py    opens the port of a machine that is not the listener
    command.py      hashes and redacts command lines, which may contain tokens
    sources.py      finds the files that belong to a command
    fast_forward.py protects this machine's files from a script that is behind the run
    changes.py      remembers the data and the variables with which a command has trained

What happens inside the command's processes is in `thinwire/script/join_mode/`.
"""
