"""Saves and restores snapshots in etcd's format.

The continuous backup is `clientctl.tools.backup`. The snapshots that members send to each other are in
`raftd.snapshots`.
"""
