"""Who is in a run: what heartbeats say, who begins together, and who has left."""
