"""Batching of commands into entries, and their outcomes, against a fake leader."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import cast

import pytest

from raftd import config
from raftd.core.messages import Entry, EntryKind
from raftd.core.proposal import NotLeader, Overloaded, Proposed
from raftd.core.raft import Raft
from raftd.core.ready import Role
from raftd.kv.applied import Applied
from raftd.kv.evaluate.evaluator import Evaluator
from raftd.kv.evaluate.proposed_state import ProposedState
from raftd.kv.limits import LIMITS
from raftd.kv.schema.log_entry import Command, Group, GroupResults, Kind, Result, Written, single
from raftd.kv.schema.payload_codec import decode_payload
from raftd.node.proposals import Proposals, Refusal, Submission
from raftd.shared.limits import COMMANDS_AT_ONCE

pytestmark = pytest.mark.interpreted


@dataclass
class Log:
    """The part of Raft that `Proposals` uses: it appends or refuses."""

    role: Role = Role.LEADER
    term: int = 1
    refused: NotLeader | Overloaded | None = None
    entries: list[Entry] = field(default_factory=list)

    def refusal(self, payload_bytes: int) -> NotLeader | Overloaded | None:
        return self.refused

    def propose(self, payload: bytes) -> Proposed:
        entry = Entry(len(self.entries) + 1, self.term, EntryKind.COMMANDS, payload)
        self.entries.append(entry)
        return Proposed(entry.index, entry.term)

    @property
    def commands(self) -> list[list[bytes]]:
        return [requests_of(entry) for entry in self.entries]


class Client:
    """Submits commands and records their results."""

    def __init__(self) -> None:
        self.decisions = Evaluator(LIMITS, ProposedState(lambda: None))
        self.proposals = Proposals(self.decisions, 0, 1)
        self.log = Log()
        self.answers: dict[str, GroupResults | Refusal] = {}

    def submit(self, name: str, *commands: bytes) -> Submission:
        def done(answer: GroupResults | Refusal) -> None:
            assert name not in self.answers, f"{name} is answered twice"
            self.answers[name] = answer

        group = Group.of(0, 0, [Command(Kind.PUT, 0, request) for request in commands])
        submission = Submission(group, sum(map(len, commands)), done)
        self.proposals.add(submission)
        return submission

    def propose(self) -> None:
        self.proposals.propose(cast(Raft, self.log), 7)

    def apply(self, entry: Entry) -> None:
        groups = decode_payload(entry.payload).groups if entry.kind is EntryKind.COMMANDS else []
        self.proposals.on_applied(entry, applied(*(results(*group.requests) for group in groups)))


def requests_of(entry: Entry) -> list[bytes]:
    return [request for group in decode_payload(entry.payload).groups for request in group.requests]


def applied(*results: GroupResults, revision: int = 1) -> Applied:
    highest = [max(each.sequences) if isinstance(each, Written) else -1 for each in results]
    return Applied(list(results), 1, revision, -1, False, (), highest_numbers=highest)


def results(*bodies: bytes) -> list[Result]:
    return [Result(body=body) for body in bodies]


@pytest.fixture
def client() -> Iterator[Client]:
    made = Client()
    yield made
    # All accounted capacity is released in the end, whatever happened.
    made.log.role, made.log.refused = Role.FOLLOWER, NotLeader(None, 9)
    made.propose()
    for entry in made.log.entries:
        made.apply(entry)
    assert len(made.proposals) == 0
    assert made.proposals._pending_bytes == 0


def test_queued_commands_share_one_entry_in_order(client: Client) -> None:
    client.submit("one", b"1")
    client.submit("two", b"2", b"3")
    client.propose()
    assert client.log.commands == [[b"1", b"2", b"3"]]
    assert not client.answers
    client.apply(client.log.entries[0])
    assert client.answers == {"one": results(b"1"), "two": results(b"2", b"3")}


def test_an_entry_is_bounded_in_bytes(client: Client) -> None:
    half = bytes(config.MAX_ENTRY_BYTES // 2)
    for number in range(5):
        client.submit(str(number), half)
    client.propose()
    assert [len(commands) for commands in client.log.commands] == [2, 2, 1]


def test_an_entry_is_bounded_in_commands(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.node.proposals.COMMANDS_AT_ONCE", 3)
    client.submit("one", b"1", b"2")
    client.submit("two", b"3", b"4")
    client.submit("three", b"5")
    client.propose()
    assert client.log.commands == [[b"1", b"2"], [b"3", b"4", b"5"]]


def test_a_larger_command_travels_alone(client: Client) -> None:
    large = bytes(config.MAX_ENTRY_BYTES + 1)
    client.submit("before", b"1")
    client.submit("large", large)
    client.submit("after", b"2")
    client.propose()
    assert client.log.commands == [[b"1"], [large], [b"2"]]


def test_several_commands_never_make_a_larger_entry(client: Client) -> None:
    """Hazard 90: an entry of several commands could exceed what a link carries, for ever."""
    with pytest.raises(AssertionError, match="do not fit into an entry"):
        client.submit("too many bytes", bytes(config.MAX_ENTRY_BYTES), b"1")
    with pytest.raises(AssertionError, match="do not fit into an entry"):
        client.submit("too many", *[b""] * (COMMANDS_AT_ONCE + 1))


def test_a_follower_refuses_at_once(client: Client) -> None:
    client.log.role, client.log.refused = Role.FOLLOWER, NotLeader(2, 1)
    client.submit("one", b"1")
    client.submit("two", b"2")
    client.propose()
    assert client.answers == {"one": Refusal.NOT_LEADER, "two": Refusal.NOT_LEADER}
    assert len(client.proposals) == 0


@pytest.mark.parametrize("refusal", [NotLeader(None, 1), Overloaded(5)])
def test_commands_wait_while_the_leader_cannot_accept_them(
    client: Client, refusal: NotLeader | Overloaded
) -> None:
    """While leadership is handed over, and while too much waits for a majority."""
    client.log.refused = refusal
    client.submit("one", b"1")
    client.propose()
    assert not client.answers
    client.log.refused = None
    client.propose()
    assert client.log.commands == [[b"1"]]


class PutClient(Client):
    """Its puts belong to a session, and can be evaluated once that is known."""

    def __init__(self) -> None:
        super().__init__()
        self.decisions.on_elected()
        self.submitted = 0

    def submit(self, name: str, *commands: bytes) -> Submission:
        submission = super().submit(name, *commands)
        first = self.submitted + 1
        self.submitted += len(commands)
        puts = [Command(Kind.PUT, number, value, b"key") for number, value in enumerate(commands, first)]
        submission.group = Group.of(9, first, puts)
        return submission

    def commit(self, entry: Entry) -> None:
        self.proposals.on_committed(entry)

    def written(self, first: int, count: int = 1) -> Written:
        """The first put makes revision 2."""
        return Written(9, tuple(range(first, first + count)), first + 1)


def test_puts_are_answered_when_they_are_committed() -> None:
    client = PutClient()
    client.submit("first", b"1")
    client.propose()
    first = client.log.entries[0]
    client.commit(first)
    assert not client.answers, "its session may be anything"
    assert client.proposals.has_waiters_after(0)
    client.proposals.on_applied(first, applied(client.written(1), revision=2))
    assert client.answers == {"first": client.written(1)}
    for name in ("second", "third"):
        client.submit(name, name.encode())
        client.propose()
    _, second, third = client.log.entries
    client.commit(second)
    client.commit(third)
    assert client.answers["second"] == client.written(2)
    assert client.answers["third"] == client.written(3)
    assert len(client.proposals) == 0
    assert not client.proposals.has_waiters_after(1)
    assert (client.proposals.answered_index, client.proposals.answered_revision) == (3, 4)


def test_only_the_committed_entry_is_answered() -> None:
    """Hazard 87: another leader's entry at the same index says nothing about the result of this leader's."""
    client = PutClient()
    client.submit("known", b"1")
    client.propose()
    client.proposals.on_applied(client.log.entries[0], applied(client.written(1), revision=2))
    client.submit("lost", b"2")
    client.propose()
    others = Entry(2, 2, EntryKind.NOOP, b"")
    client.commit(others)
    assert "lost" not in client.answers
    assert client.proposals.has_waiters_after(1)
    client.proposals.on_applied(others, applied(revision=2))
    assert client.answers["lost"] is Refusal.OVERWRITTEN


def test_an_entry_of_another_term_overwrites(client: Client) -> None:
    """§5.3, hazard 87: another entry at the index, and the command surely never happened."""
    client.submit("lost", b"1")
    client.propose()
    client.apply(Entry(1, 2, EntryKind.NOOP, b""))
    assert client.answers == {"lost": Refusal.OVERWRITTEN}
    assert len(client.proposals) == 0


@pytest.mark.parametrize("survivor", [1, 3])
def test_two_terms_may_wait_for_one_index(client: Client, survivor: int) -> None:
    """A leader lost its entry uncommitted, leads again and proposes at that index: neither outcome is
    known."""
    client.submit("old", b"1")
    client.propose()
    (old,) = client.log.entries
    client.log.entries.clear()
    client.log.term = 3
    client.submit("new", b"2")
    client.propose()
    (new,) = client.log.entries
    assert old.index == new.index
    assert not client.answers
    client.apply(old if survivor == 1 else new)
    decided, lost = ("old", "new") if survivor == 1 else ("new", "old")
    assert client.answers == {decided: results(b"1" if survivor == 1 else b"2"), lost: Refusal.OVERWRITTEN}


def test_what_was_not_proposed_can_be_withdrawn(client: Client) -> None:
    """Hazard 92: a caller that times out gets a definite outcome, and its command causes no further work."""
    client.log.refused = Overloaded(5)
    early = client.submit("early", b"1")
    client.submit("other", b"2")
    client.propose()
    assert client.proposals.withdraw(early)
    client.log.refused = None
    client.propose()
    assert client.log.commands == [[b"2"]]
    assert not client.proposals.withdraw(early)
    assert "early" not in client.answers


def test_what_was_proposed_cannot_be_withdrawn(client: Client) -> None:
    submission = client.submit("one", b"1")
    client.propose()
    assert not client.proposals.withdraw(submission)
    client.apply(client.log.entries[0])
    assert client.answers == {"one": results(b"1")}


@pytest.mark.parametrize(("bound", "value"), [("MAX_PENDING_COMMANDS", 3), ("MAX_PENDING_BYTES", 6)])
def test_commands_beyond_the_limit_are_refused_and_forgotten(
    client: Client, monkeypatch: pytest.MonkeyPatch, bound: str, value: int
) -> None:
    """Hazard 95: load is shed before the log, and accepted again once there is capacity."""
    monkeypatch.setattr(config, bound, value)
    client.submit("one", b"11", b"22")
    client.submit("two", b"33")
    client.submit("too much", b"44")
    assert client.answers == {"too much": Refusal.OVERLOADED}
    client.propose()
    client.apply(client.log.entries[0])
    client.submit("again", b"44")
    client.propose()
    client.apply(client.log.entries[1])
    assert client.answers["again"] == results(b"44")
    assert client.log.commands == [[b"11", b"22", b"33"], [b"44"]]


def test_lease_expiry_neither_waits_behind_a_flood_nor_is_refused(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "MAX_PENDING_COMMANDS", 2)
    client.submit("flood", b"11", b"22")
    expiry = Submission(single(Kind.LEASE_EXPIRE, b""), 1, lambda answer: None)
    client.proposals.add(expiry)
    assert client.proposals.waiting[0] is expiry


def test_too_few_results_are_noticed() -> None:
    client = Client()
    client.submit("one", b"1")
    client.propose()
    with pytest.raises(ValueError, match="longer than argument 1"):
        client.proposals.on_applied(client.log.entries[0], applied(results(b"1"), results(b"2")))
