"""raftd: the data node of a replicated key-value store that implements etcd's v3 API."""
