"""Observes the current state of the machines and the cluster, without changing any files or services."""
