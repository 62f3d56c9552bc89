"""Builds the parts of a node, in three steps: its core, its duties, and its services."""
