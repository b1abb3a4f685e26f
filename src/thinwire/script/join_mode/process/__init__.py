"""This process as a machine of a run: its options, its store, and the start of its run."""
