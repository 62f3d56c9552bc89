"""The state machine's tables: memtables over LMDB."""
