"""The state of a run with local steps: its members, its data position, and its last round."""
