"""A node's metrics and health."""
