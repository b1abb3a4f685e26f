"""The prefix, and the changed import: all ranks of all machines share one process group."""
