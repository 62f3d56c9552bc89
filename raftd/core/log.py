"""The in-memory window of the Raft log, and the indexes up to which it is durable, committed and applied.

This module knows nothing about roles, messages or disks. `Replica` owns the log; the roles read and extend
it.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence

from raftd.core.config import ENTRY_OVERHEAD_BYTES
from raftd.core.messages import Entry, EntryKind


def entry_bytes(entry: Entry) -> int:
    """Return an entry's size, as counted against all limits."""
    return len(entry.payload) + ENTRY_OVERHEAD_BYTES


def _term_of(entry: Entry) -> int:
    return entry.term


class Log:
    """The entries base_index+1 … last_index, without gaps, and the indexes that track their progress.

    Invariants:
    - terms never decrease along the log;
    - base_index ≤ applied_index ≤ applying_index ≤ commit_index ≤ last_index; each but the last only grows;
    - base_index ≤ durable_index ≤ writing_index ≤ last_index;
    - a committed entry is never replaced (§5.4), so nothing at or below commit_index is ever truncated.

    `commit_index` may run ahead of `durable_index`: a majority of the others is enough.
    """

    __slots__ = (
        "_entries",
        "_window_bytes",
        "applied_index",
        "applying_index",
        "base_index",
        "base_term",
        "commit_index",
        "durable_index",
        "last_index",
        "last_term",
        "waiting_bytes",
        "writing_index",
    )

    def __init__(self, base_index: int, base_term: int, entries: Sequence[Entry], applied_index: int) -> None:
        """`entries` are those on disk after `base_index`. Entries above `applied_index` start out as
        uncommitted."""
        self.base_index = base_index
        self.base_term = base_term
        self._entries: list[Entry] = []
        self._window_bytes = 0
        self.waiting_bytes = 0
        """Bytes of the entries above applied_index."""
        self.last_index = base_index
        self.last_term = base_term
        self.append(entries)
        assert base_index <= applied_index <= self.last_index, (
            f"applied {applied_index} outside of the log {base_index}..{self.last_index}"
        )
        self.commit_index = applied_index
        self.applying_index = applied_index
        self.applied_index = base_index
        self.mark_applied(applied_index)
        self.durable_index = self.last_index
        self.writing_index = self.last_index

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if it is not in memory. Index 0 has term 0."""
        if index > self.base_index:
            if index <= self.last_index:
                return self._entries[index - self.base_index - 1].term
            return None
        return self.base_term if index == self.base_index else None

    def rules_out(self, index: int, term: int) -> bool:
        """True if an entry of `term` at `index` would contradict this log's committed entries. Terms never
        decrease along a log, so the check works even if only the last committed entry is in memory."""
        if index > self.commit_index:
            return False
        own_term = self.term_at(index)
        if own_term is not None:
            return term != own_term
        return term > (self.term_at(self.commit_index) or 0)

    def is_up_to_date(self, last_log_index: int, last_log_term: int) -> bool:
        """§5.4.1: True if a log with this last entry is at least as up-to-date as this log."""
        return (last_log_term, last_log_index) >= (self.last_term, self.last_index)

    def slice(self, first_index: int, last_index: int, max_bytes: int) -> tuple[Entry, ...]:
        """Return the entries from `first_index` up to at most `last_index`: as many as fit `max_bytes`, but
        at least one."""
        start = first_index - self.base_index - 1
        assert start >= 0, f"entry {first_index} is not in the window after {self.base_index}"
        entries = self._entries
        end = start
        limit = min(last_index, self.last_index) - self.base_index
        while end < limit:
            max_bytes -= entry_bytes(entries[end])
            if max_bytes < 0 and end > start:
                break
            end += 1
        return tuple(entries[start:end])

    def entries_after(self, index: int) -> list[Entry]:
        """Return all entries after `index`, which must be in memory."""
        assert index >= self.base_index, f"entry {index + 1} is not in the window after {self.base_index}"
        return self._entries[index - self.base_index :]

    def append_new(self, term: int, kind: EntryKind, payload: bytes) -> Entry:
        """Create an entry and append it, as the leader (§5.3: a leader only ever appends)."""
        entry = Entry(self.last_index + 1, term, kind, payload)
        self.append((entry,))
        return entry

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries that follow the last one."""
        size = 0
        for entry in entries:
            assert entry.index == self.last_index + 1, f"entry {entry.index} after {self.last_index}"
            assert entry.term >= self.last_term, f"term {entry.term} after {self.last_term} at {entry.index}"
            self.last_index = entry.index
            self.last_term = entry.term
            size += entry_bytes(entry)
        self._entries.extend(entries)
        self._window_bytes += size
        self.waiting_bytes += size

    def merge(self, entries: Sequence[Entry]) -> int | None:
        """Merge a leader's entries, the first of which follows an entry that both logs share.

        Matching entries are kept, because a delayed or duplicate append must not remove acknowledged entries.
        The first entry with a different term, and all after it, are replaced (§5.3). Return the first
        truncated index, or None.
        """
        if not entries or self.term_at(entries[-1].index) == entries[-1].term:
            return None  # Log Matching: if the last entry matches, all earlier ones do.
        if entries[0].index == self.last_index + 1:
            self.append(entries)
            return None
        position = 0
        while self.term_at(entries[position].index) == entries[position].term:
            position += 1
        first_new = entries[position].index
        truncated_from = first_new if first_new <= self.last_index else None
        if truncated_from is not None:
            self._truncate_from(truncated_from)
        self.append(entries[position:])
        return truncated_from

    def _truncate_from(self, index: int) -> None:
        assert index > self.commit_index, f"cutting {index}, but {self.commit_index} is committed"
        kept_count = index - self.base_index - 1
        size = sum(map(entry_bytes, self._entries[kept_count:]))
        del self._entries[kept_count:]
        self._window_bytes -= size
        self.waiting_bytes -= size
        self.last_index = index - 1
        last_term = self.term_at(self.last_index)
        assert last_term is not None, f"the window {self.base_index}.. ends before {self.last_index}"
        self.last_term = last_term
        self.durable_index = min(self.durable_index, self.last_index)
        self.writing_index = min(self.writing_index, self.last_index)

    def first_index_of_term_at(self, index: int) -> int:
        """Return the first uncommitted index with the same term as the entry at `index` (for the backtracking
        of §5.3)."""
        term = self._entries[index - self.base_index - 1].term
        first = self.base_index + 1 + bisect_left(self._entries, term, key=_term_of)
        return max(first, self.commit_index + 1)

    def last_index_of_term(self, term: int) -> int | None:
        """Return the index of the last entry of this term in memory, if any."""
        index = self.base_index + bisect_right(self._entries, term, key=_term_of)
        return index if self.term_at(index) == term else None

    def commit_to(self, index: int) -> None:
        """Commit everything up to `index`."""
        assert self.commit_index <= index <= self.last_index, (
            f"commit {self.commit_index} → {index}, but the log ends at {self.last_index}"
        )
        self.commit_index = index

    def lags(self, max_bytes: int) -> bool:
        """True if more than `max_bytes` of entries are unapplied and some of them are committed, so that this
        node can reduce the backlog without the leader."""
        return self.waiting_bytes > max_bytes and self.applied_index < self.commit_index

    def take_unwritten(self) -> list[Entry]:
        """Return the entries that have not yet been handed out for writing; each is returned once."""
        entries = self._entries[self.writing_index - self.base_index :]
        self.writing_index = self.last_index
        return entries

    def last_to_apply(self, max_entries: int) -> int:
        """Return the last index that may be handed out for applying, with at most `max_entries`
        outstanding."""
        return min(self.commit_index, self.applied_index + max_entries)

    def take_committed(self, max_bytes: int, max_entries: int) -> list[Entry]:
        """Return the next entries to apply; each is handed out once."""
        last_index = self.last_to_apply(max_entries)
        if self.applying_index >= last_index:
            return []
        entries = list(self.slice(self.applying_index + 1, last_index, max_bytes))
        self.applying_index = entries[-1].index
        return entries

    def mark_durable(self, index: int) -> None:
        """Record that all entries up to `index` are on disk, unless a later write truncates them."""
        assert index <= self.writing_index, f"durable {index}, but written only up to {self.writing_index}"
        self.durable_index = max(self.durable_index, index)

    def mark_applied(self, index: int) -> None:
        """Record that the state machine has applied all entries up to `index`."""
        assert self.applied_index <= index <= self.applying_index, (
            f"applied {self.applied_index} → {index}, but handed out only up to {self.applying_index}"
        )
        start = self.applied_index - self.base_index
        self.waiting_bytes -= sum(map(entry_bytes, self._entries[start : index - self.base_index]))
        self.applied_index = index

    def shrink(self, max_bytes: int) -> None:
        """Evict the oldest applied and durable entries if the window exceeds `max_bytes`.

        The window shrinks to three quarters of `max_bytes`, to amortize the cost of shifting the list.
        """
        if self._window_bytes <= max_bytes:
            return
        evictable_count = min(self.applied_index, self.durable_index) - self.base_index
        target_bytes = max_bytes * 3 // 4
        count = 0
        while count < evictable_count and self._window_bytes > target_bytes:
            self._window_bytes -= entry_bytes(self._entries[count])
            count += 1
        if count:
            self.base_term = self._entries[count - 1].term
            self.base_index += count
            del self._entries[:count]
