"""Injects faults into a cluster, and measures the resulting outages."""
