"""The machines that train together. Read group.py first."""
