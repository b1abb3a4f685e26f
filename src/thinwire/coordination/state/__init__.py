"""The trainings of a run, and the phases of each training."""
