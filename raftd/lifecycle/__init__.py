"""A node's life cycle: startup, joining a cluster, repairing damaged data, and shutdown."""
