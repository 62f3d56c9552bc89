"""Snapshot transfer to members that are too far behind to catch up from the log (§7).

`compact_copy` copies the tables, `sender` serves the copy, and `fetcher` downloads it and restarts the node
to install it. `defragmenter` does the same with a copy of the node's own tables. The file itself is handled
by `raftd.store.snapshot`; `snapshot save` is in `raftd.backup`.

The copy is LMDB's own, made without the GIL, so members must agree on byte order and format. The restart
means that state is loaded in only one way; the follower's clients go elsewhere for two seconds. A follower
that starts over gets the same copy, so that it cannot keep the leader copying.
"""
