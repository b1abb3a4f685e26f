"""What a second machine gains with the commands of the README."""
