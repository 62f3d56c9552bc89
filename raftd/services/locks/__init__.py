"""The Lock and Election services."""
