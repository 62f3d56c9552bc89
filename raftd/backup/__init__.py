"""Snapshots in etcd's format: saving and restoring."""
