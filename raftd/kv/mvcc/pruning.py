"""Pruning: removes the links of the key trie that no longer lead to any version
(`raftd.kv.schema.key_encoding`).

A key with versions has a row in `keys` if it is live, and otherwise a row in `history` for its tombstone. So
a link is unused once its child node is empty in both tables, which happens when a compaction removes a
tombstone.

Links count against a transaction's read budget, so all members must remove them at the same entry. Earlier
releases never remove them. Pruning therefore begins with a command, ENABLE_PRUNING. That command also starts
a single *sweep* over all links, to find the unused links that earlier compactions have left behind.

A node's id is higher than its parent's. In descending order, a link thus comes after all links below it.
"""

from itertools import islice
from typing import Final

from raftd.kv.mvcc.masked_view import masked_transaction
from raftd.kv.schema.key_encoding import HISTORY, KEYS, LINKS, is_empty
from raftd.kv.schema.metadata import FIRST_NODE_ID, State
from raftd.kv.schema.tables import Transaction

_END_OF_LINKS: Final = b"\xff"


def enable_pruning(state: State) -> None:
    """Let compactions prune from now on, and begin the sweep. Calling this again changes nothing."""
    if not state.prunes_links:
        state.sweep_cursor = _END_OF_LINKS


def step_sweep(transaction: Transaction, state: State, links_max: int) -> None:
    """Examine up to `links_max` further links, if the sweep is running."""
    if state.sweep_cursor:
        links = dict(islice(transaction.scan(LINKS, b"", state.sweep_cursor, True), links_max))
        state.sweep_cursor = min(links) if len(links) == links_max else b""
        prune(transaction, state, links)


def prune(transaction: Transaction, state: State, links: dict[bytes, bytes]) -> None:
    """Remove the unused links among `links`, which maps each link to its child node."""
    tables = masked_transaction(transaction, state)  # a lazy deletion may have staged a link
    for link, child in sorted(links.items(), reverse=True):
        if is_empty(tables, child):
            for table in (KEYS, HISTORY, LINKS):
                tables.delete_all(table, [link], [child])


def reset_empty_trie(transaction: Transaction, state: State) -> None:
    """Clear `State.has_links` if the last link has been removed. The check has to step over all unflushed
    removals, so call this only at the end of a compaction."""
    if state.has_links and state.prunes_links and next(transaction.scan(LINKS, b"", None), None) is None:
        state.next_node_id = FIRST_NODE_ID
