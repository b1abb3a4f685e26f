"""`thinwire run --join` and `--listen`: the launcher, which stays beside one machine's command.

    options.py    reads what was typed
    machine.py    does the rest in order
    child.py      runs the command, through the process of keeper.py
    serving.py    keeps a listener's port open for as long as other machines need it
    watcher.py    keeps this machine's record true, and acts on those of the others
    meter.py      turns the script's counts into speed, loss and waiting
    command.py    compares and hides command lines, which may hold tokens
    roster.py     the records in the run's store
    record.py     one record, and what follows from all of them

What happens inside the command's processes is in `thinwire/script/joined/`.
"""
