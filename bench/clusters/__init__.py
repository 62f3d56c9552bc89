"""Processes of a cluster, ours or etcd's."""
