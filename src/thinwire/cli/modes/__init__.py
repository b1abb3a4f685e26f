"""The modes of `thinwire run`. cli/run.py parses the command line, and chooses one of them.

Each mode checks the options that it takes, runs the command, and exits as the command did.

    request.py   the command line, as every mode receives it
    checks.py    the checks that several modes make before they start the command
    ddp.py       DDP mode: the command already spans the machines, and replaces this process
    job.py       DDP mode with `--hosts`: thinwire starts the job on all machines; see cli/job/
    join.py      join mode: each machine runs its own command under a launcher; see cli/join/
"""
