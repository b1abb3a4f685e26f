"""`thinwire run --join`: each machine runs its own command, and rounds join the machines."""
