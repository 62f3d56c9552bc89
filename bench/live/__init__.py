"""Measures a running cluster that `bench` did not start, and that may contain real data."""
