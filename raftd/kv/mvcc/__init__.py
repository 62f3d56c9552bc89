"""Versions of keys: history, compaction, lazy deletion."""
