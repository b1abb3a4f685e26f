"""What a machine knows of its run: its trainings and phases, its position, its last round."""
