"""Replies to messages from an older term (§5.1)."""

from raftd.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    LogStart,
    Message,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
)


def refusal_of(message: Message, term: int) -> Message | None:
    """Return the rejection of a request from an older term, which carries the newer term; None if the message
    needs no reply. Even a healthy leader must learn the newer term, or this node could never follow it."""
    match message:
        case RequestVote():
            return RequestVoteReply(term, False, message.pre_vote)
        case AppendEntries():
            return AppendEntriesReply(term, False, 0, message.prev_log_index, 0, 0)
        case LogStart():
            return AppendEntriesReply(term, False, 0, message.index, 0, 0)
        case Heartbeat():
            # The sender may be the leader of the newer term too. Round 0 keeps this reply from confirming one
            # of its rounds there.
            return HeartbeatReply(term, 0)
        case ReadIndex():
            return ReadIndexReply(term, message.nonce, 0, refused=True)
        case _:
            return None
