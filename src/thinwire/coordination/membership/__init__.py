"""A run's membership: what heartbeats say, which machines begin together, and which have left."""
