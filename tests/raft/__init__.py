"""Raft alone, on a fake network."""
