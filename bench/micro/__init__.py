"""Microbenchmarks of a node, in one process. Unlike the rest of `bench`, they import the code of `raftd`, and
need it uncompiled."""
