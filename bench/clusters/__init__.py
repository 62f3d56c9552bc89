"""Starts and controls the processes of a local raftd or etcd cluster."""
