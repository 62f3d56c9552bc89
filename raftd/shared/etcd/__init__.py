"""The conventions of etcd: key ranges, the lock recipe, tokens and versions."""
