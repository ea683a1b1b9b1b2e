"""Users' tools and environments, and the processes in which they run."""
