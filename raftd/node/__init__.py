"""The node's event loop, which connects Raft, the store and the peers, and handles proposals, applying and
reads."""
