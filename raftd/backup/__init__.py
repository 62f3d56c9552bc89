"""Snapshots in etcd's format: saving and restoring. The continuous backup is `clientctl.tools.backup`."""
