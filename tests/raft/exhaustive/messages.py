"""All messages that were ever sent, as the bits of one number.

No message is taken away while it can change anything. One that is lost is never delivered, one that is
repeated is delivered again, and any order is possible, so one set of messages stands for all that a network
can do with them.
"""

from typing import NamedTuple

from raftd.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    LogEnds,
    LogStart,
    Message,
    RequestVoteReply,
)
from raftd.core.ready import Role


class Committed(NamedTuple):
    """No message of Raft: the leader's reply to a forwarded write names a committed entry."""

    index: int
    term: int


class ClientRead(NamedTuple):
    """No message of Raft: a client reads, after a leader has acknowledged the entry `index` to it."""

    index: int


class Sent(NamedTuple):
    sender: int
    to: int
    message: Message | Committed | ClientRead


class Messages:
    """Gives each different message a number. Bit n of a set says that message n was sent."""

    def __init__(self) -> None:
        self.all: list[Sent] = []
        self.sent_to: dict[int, int] = {}
        """The set of all messages to each node."""
        self._numbers: dict[tuple[int, int, type, Message], int] = {}
        self._spent: dict[tuple[int, int, Role], tuple[int, int]] = {}
        self._of_leaders: dict[int, dict[int, int]] = {}
        """For each term and node the messages by which that node says that it leads the term."""

    def number(self, sender: int, envelope: Envelope) -> int:
        to, message = envelope
        key = (sender, to, type(message), message)
        number = self._numbers.get(key)
        if number is None:
            number = self._numbers[key] = len(self.all)
            self.all.append(Sent(sender, to, message))
            self.sent_to[to] = self.sent_to.get(to, 0) | 1 << number
            if isinstance(message, AppendEntries | Heartbeat | LogEnds | LogStart):
                leaders = self._of_leaders.setdefault(message.term, {})
                leaders[sender] = leaders.get(sender, 0) | 1 << number
        return number

    def spent(self, to: int, term: int, role: Role) -> int:
        """Return the replies that can no longer change anything at a node with this term and role: those of
        earlier terms, and those to questions that only a role asks in which it will not be again in this
        term."""
        spent, known = self._spent.get((to, term, role), (0, 0))
        if known < len(self.all):
            for number in range(known, len(self.all)):
                sent = self.all[number]
                if sent.to == to and _is_spent(sent.message, term, role):
                    spent |= 1 << number
            self._spent[to, term, role] = spent, len(self.all)
        return spent

    def broken_by(self, sent: int, newly_sent: int) -> str | None:
        """Return how the new messages break Election Safety together with all that were sent, or None."""
        for term, leaders in self._of_leaders.items():
            speakers = sum(bool(sent & messages) for messages in leaders.values())
            if speakers > 1 and any(newly_sent & messages for messages in leaders.values()):
                return f"Election Safety: two nodes have led term {term}"
        return None


def _is_spent(message: Message, term: int, role: Role) -> bool:
    match message:
        case RequestVoteReply(pre_vote=True):
            return message.term <= term
        case RequestVoteReply():
            return message.term < term or (message.term == term and role is not Role.CANDIDATE)
        case AppendEntriesReply() | HeartbeatReply():
            return message.term < term or (message.term == term and role is not Role.LEADER)
        case _:
            return False


def members(numbers: int) -> list[int]:
    """Return the members of a set, in ascending order."""
    found = []
    while numbers:
        lowest = numbers & -numbers
        found.append(lowest.bit_length() - 1)
        numbers ^= lowest
    return found
