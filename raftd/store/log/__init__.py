"""The Raft log and its write-ahead journal."""
