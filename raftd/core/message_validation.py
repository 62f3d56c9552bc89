"""Detects malformed messages, which are counted and dropped before they reach a role.

Only the shape of a message is checked here. Its handler decides whether it is stale or unexpected.
"""

from raftd.core.config import MAX_TERM_OR_INDEX
from raftd.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    LogEnds,
    LogStart,
    Message,
    ReadIndexReply,
    RequestVote,
)


def is_malformed(message: Message) -> bool:
    """True if no correct node could have sent this message."""
    if not 0 < message.term <= MAX_TERM_OR_INDEX:
        return True
    match message:
        case AppendEntries():
            return not _is_valid_append(message)
        case AppendEntriesReply():
            indexes = (message.match_index, message.rejected_index, message.conflict_index)
            return not all(map(_is_index, indexes)) or not 0 <= message.conflict_term <= message.term
        case RequestVote():
            return not _is_position(message.last_log_index, message.last_log_term, message.term)
        case LogStart():
            return not _is_position(message.index, message.index_term, message.term)
        case Heartbeat():
            return not _is_index(message.leader_commit) or message.round < 0
        case LogEnds():
            return not all(_is_position(index, term, message.term) for _, index, term in message.ends)
        case ReadIndexReply():
            return not _is_index(message.index)
        case _:
            return False


def _is_valid_append(message: AppendEntries) -> bool:
    if not _is_position(message.prev_log_index, message.prev_log_term, message.term):
        return False
    if not _is_index(message.leader_commit):
        return False
    index, term = message.prev_log_index, message.prev_log_term
    for entry in message.entries:
        if entry.index != index + 1 or not max(term, 1) <= entry.term <= message.term:
            return False
        index, term = entry.index, entry.term
    return True


def _is_position(index: int, term: int, message_term: int) -> bool:
    """True if a log can have an entry of `term` at `index`. Index 0 and term 0 occur only together, and mean
    "before the log"."""
    return _is_index(index) and 0 <= term <= message_term and (index == 0) == (term == 0)


def _is_index(index: int) -> bool:
    return 0 <= index <= MAX_TERM_OR_INDEX
