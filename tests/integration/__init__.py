"""Whole servers in the test's process, on real sockets."""
