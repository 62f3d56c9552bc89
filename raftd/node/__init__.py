"""The event loop that joins Raft, store and peers; proposals, applying and reads."""
