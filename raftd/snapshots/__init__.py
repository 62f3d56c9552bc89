"""Snapshot transfer to members that are too far behind to catch up from the log (§7).

`compact_copy` copies the tables, `sender` serves the copy, and `fetcher` downloads it and restarts the node
to install it. `defragmenter` does the same with a copy of the node's own tables. The file itself is handled
by `raftd.store.snapshot`; `snapshot save` is in `raftd.backup`.

LMDB makes the copy itself, without holding the GIL, so members must have the same byte order and format.
Because the follower restarts, only one code path loads state; the cost is that the follower's clients go
elsewhere for two seconds. A follower that starts its download over gets the same copy again, so that it
cannot make the leader copy its tables endlessly.
"""
