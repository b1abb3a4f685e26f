"""Starts a command on other machines over SSH, for the option `--hosts`.

A *host* is such a machine. One `ssh` process per host runs the *agent* there, and carries all of
their messages, the files, and the output of the host's command.

    members.py     makes the hosts the other machines of a run
    group.py       handles all hosts of a command together
    remote.py      follows one host, and connects to it again if it fails
    ssh.py         the `ssh` command, which finds thinwire on the host
    workspace.py   decides what a host needs: files, variables, and the paths in its command
    paths.py       finds the paths that a command names
    files.py       lists the files to send, for which it asks git.py
    variables.py   chooses the variables, and silences a host's trackers
    messages.py    what the two sides say to each other
    agent.py       runs on the host, and answers the questions of checks.py for a job
    mirror.py      the host's copy of the working folder
"""
