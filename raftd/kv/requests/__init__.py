"""The semantics of etcd's requests: ranges, transactions, leases."""
