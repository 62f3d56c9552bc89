"""Snapshots in etcd's format: saving and restoring.

The continuous backup is `clientctl.tools.backup`. The snapshots that members send to each other are in
`raftd.snapshots`.
"""
