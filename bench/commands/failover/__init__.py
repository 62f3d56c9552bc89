"""`raftd-bench failover`: one command, with a module for each place where the leader can be failed."""
