"""Measures a cluster that `bench` has not started, and that may hold real data."""
