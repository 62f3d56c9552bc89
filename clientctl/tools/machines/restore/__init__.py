"""Restores a cluster. A restore is a delivery that replaces every node's data before starting it."""
