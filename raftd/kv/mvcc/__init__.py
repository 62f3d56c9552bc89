"""Multi-version storage of keys: history, compaction and lazy deletion."""
