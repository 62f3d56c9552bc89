"""Collects the status of a cluster's members, and reconciles the membership with a declared list."""
