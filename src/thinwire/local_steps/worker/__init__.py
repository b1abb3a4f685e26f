"""One worker's replica: its model, its settings, its place, and the state of its rounds."""
