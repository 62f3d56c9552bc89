"""The history as watches read it: complete revisions, in order, from any revision left (hazard 41)."""

import random

import pytest

from raftd.core.messages import Entry, EntryKind
from raftd.kv.limits import Limits
from raftd.kv.mvcc.events import Change, Compacted, EventFilter, read_changes
from raftd.kv.schema.log_entry import Kind
from raftd.kv.schema.payload_codec import encode_payload
from raftd.kv.schema.version_rows import REVISIONS
from raftd.shared.etcd.key_ranges import KeyRange
from raftd.shared.pb import kv_pb2, rpc_pb2
from tests.support.kv.invariants import check_tables
from tests.support.kv.replica import Replica, events_from, group_of
from tests.support.seeds import seeds

Seen = tuple[str, bytes, int]


def put(replica: Replica, key: bytes, value: bytes = b"") -> None:
    replica.call(rpc_pb2.PutRequest(key=key, value=value))


def seen(event: kv_pb2.Event) -> Seen:
    return kv_pb2.Event.EventType.Name(event.type), event.kv.key, event.kv.mod_revision


def history(replica: Replica, first: int, last: int | None = None) -> list[tuple[int, list[Seen]]]:
    return [
        (revision, [seen(event) for event in events])
        for revision, events in events_from(replica.transaction, first, last)
    ]


@pytest.fixture
def replica() -> Replica:
    """2: put a. 3: put b. 4: delete both. 5: put a, c. 6: put a."""
    replica = Replica(Limits(compaction_step_rows=1))
    put(replica, b"a", b"1")
    put(replica, b"b")
    replica.call(rpc_pb2.DeleteRangeRequest(key=b"\x00", range_end=b"\x00"))
    puts = [rpc_pb2.PutRequest(key=b"c"), rpc_pb2.PutRequest(key=b"a", value=b"2")]
    replica.call(rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_put=put) for put in puts]))
    put(replica, b"a", b"3")
    return replica


EVENTS = [
    (2, [("PUT", b"a", 2)]),
    (3, [("PUT", b"b", 3)]),
    (4, [("DELETE", b"a", 4), ("DELETE", b"b", 4)]),
    (5, [("PUT", b"c", 5), ("PUT", b"a", 5)]),
    (6, [("PUT", b"a", 6)]),
]


@pytest.mark.parametrize("first", [-1, 0, 1, 2, 3, 4, 5, 6, 7, 1 << 60])
@pytest.mark.parametrize("last", [None, 0, 1, 2, 4, 6, 7, 1 << 60])
def test_any_part_of_the_history(replica: Replica, first: int, last: int | None) -> None:
    """A first revision below "never compacted" is what etcd calls compacted only after a compaction."""
    until = 6 if last is None else last
    assert history(replica, first, last) == [group for group in EVENTS if first <= group[0] <= until]


def test_an_event_is_what_etcd_shows(replica: Replica) -> None:
    groups = dict(events_from(replica.transaction, 4, 6))
    assert groups[4][0] == kv_pb2.Event(
        type=kv_pb2.Event.DELETE, kv=kv_pb2.KeyValue(key=b"a", mod_revision=4)
    )
    assert groups[6][0] == kv_pb2.Event(
        kv=kv_pb2.KeyValue(key=b"a", value=b"3", create_revision=5, mod_revision=6, version=2)
    )


def test_below_the_compacted_revision_nothing_is_shown(replica: Replica) -> None:
    """The error is raised by the call, not by the first iteration. From the compacted revision on, all events
    are available."""
    replica.call(rpc_pb2.CompactionRequest(revision=4))
    while True:
        for first in (-5, 0, 2, 3):
            with pytest.raises(Compacted) as compacted:
                events_from(replica.transaction, first)
            assert compacted.value.revision == 4
        assert history(replica, 4) == EVENTS[2:]
        if not replica.compaction_pending():
            break
        replica.step_compaction()


def test_events_carry_the_previous_value(replica: Replica) -> None:
    def before() -> list[bytes | None]:
        found = []
        for _, events in events_from(replica.transaction, 4, wants_prev=True):
            for event in events:
                version = event.prev_kv if event.HasField("prev_kv") else None
                found.append(None if version is None else version.value + b"@%d" % version.mod_revision)
        return found

    assert before() == [b"1@2", b"@3", None, None, b"2@5"]
    replica.call(rpc_pb2.CompactionRequest(revision=4))
    # The state before revision 4 is compacted away, at whatever step its removal is.
    assert before() == [None, None, None, None, b"2@5"]
    replica.call(rpc_pb2.CompactionRequest(revision=5))
    (_, (event,)), *_ = events_from(replica.transaction, 6, wants_prev=True)
    assert event.prev_kv.value == b"2", "what is read at the compacted revision itself is there"


def test_a_key_deleted_and_created_at_one_revision(replica: Replica) -> None:
    """etcd lets a put follow a delete without end. Both events are shown, also from that revision when it is
    the compacted one; the put creates the key, so nothing was there before."""
    delete = rpc_pb2.DeleteRangeRequest(key=b"a", range_end=b"\x00")
    put_again = rpc_pb2.PutRequest(key=b"a", value=b"4")
    operations = [
        rpc_pb2.RequestOp(request_delete_range=delete),
        rpc_pb2.RequestOp(request_put=put_again),
    ]
    replica.call(rpc_pb2.TxnRequest(success=operations))
    ((_, (deleted, _, created)),) = events_from(replica.transaction, 7, wants_prev=True)
    assert not created.HasField("prev_kv")
    assert deleted.prev_kv.value == b"3"
    expected = [(7, [("DELETE", b"a", 7), ("DELETE", b"c", 7), ("PUT", b"a", 7)])]
    assert history(replica, 7) == expected
    replica.call(rpc_pb2.CompactionRequest(revision=7))
    while replica.compaction_pending():
        replica.step_compaction()
    assert history(replica, 7) == expected
    check_tables(replica.transaction)
    put(replica, b"a")
    replica.call(rpc_pb2.CompactionRequest(revision=8))
    while replica.compaction_pending():
        replica.step_compaction()
    assert len(replica.tables()[REVISIONS]) == 1


def test_an_entry_says_which_revisions_it_made() -> None:
    """The events of an entry are read from the rows of those revisions."""
    replica = Replica()
    put(replica, b"k")
    requests = [
        (Kind.PUT, rpc_pb2.PutRequest(key=b"a").SerializeToString()),
        (Kind.PUT, rpc_pb2.PutRequest(key=b"", value=b"refused").SerializeToString()),
        (Kind.DELETE_RANGE, rpc_pb2.DeleteRangeRequest(key=b"k").SerializeToString()),
    ]
    commands = [group_of(kind, 0, 0, request) for kind, request in requests]
    entry = Entry(9, 1, EntryKind.COMMANDS, encode_payload(0, commands))
    applied = replica.machine.apply(replica.transaction, entry)
    assert (applied.first_revision, applied.revision) == (3, 4)
    assert history(replica, applied.first_revision, applied.revision) == [
        (3, [("PUT", b"a", 3)]),
        (4, [("DELETE", b"k", 4)]),
    ]
    applied = replica.machine.apply(replica.transaction, Entry(10, 1, EntryKind.NOOP, b""))
    assert (applied.first_revision, applied.revision) == (5, 4)


def is_wanted(change: Change, wanted: EventFilter) -> bool:
    is_in = any(keys.holds(change.key) for keys in wanted.ranges)
    return is_in and (change.is_delete or not wanted.deletes)


@pytest.mark.sample(first=5)
@pytest.mark.parametrize("seed", seeds(20, 1000))
def test_wanted_changes_are_found(seed, monkeypatch):
    """Finding events by their keys gives the same ones as a full scan."""
    monkeypatch.setattr("raftd.kv.mvcc.events.ROWS_PER_LOOKUP", 1e-9)  # so that it always seems worthwhile
    dice = random.Random(seed)
    at_once = dice.choice([0, 100])  # deletions of ranges go in steps, or not
    replica = Replica(Limits(compaction_step_rows=5, eager_delete_keys_max=at_once, deletion_step_rows=1))
    keys = [b"a", b"a\0", b"b", b"k" * 1000, b"k" * 1001, b"never"]
    for _ in range(dice.randrange(1, 150)):
        key, end = dice.choice(keys[:-1]), dice.choice([b"", b"", b"", b"b"])
        match dice.randrange(10):
            case 0 | 1:
                replica.call(rpc_pb2.DeleteRangeRequest(key=key, range_end=end))
            case 2:
                revision = replica.machine.current_revision(replica.transaction)
                compacted = max(0, replica.machine.compacted_revision(replica.transaction))
                if dice.random() < 0.3 and compacted < revision:
                    replica.call(rpc_pb2.CompactionRequest(revision=dice.randint(compacted + 1, revision)))
            case 3:
                if replica.compaction_pending():
                    replica.step_compaction()
            case _:
                replica.call(rpc_pb2.PutRequest(key=key, value=b"v" * dice.randrange(3)))
    newest = replica.machine.current_revision(replica.transaction)
    oldest = max(1, replica.machine.compacted_revision(replica.transaction))
    for first in range(oldest, newest + 2):
        last = dice.choice([None, dice.randint(first, newest + 2)])
        changes = list(read_changes(replica.transaction, first, last, wants_prev=True))
        for wanted in (
            *(EventFilter([KeyRange(key, key + b"\0")], deletes=False) for key in keys),
            EventFilter([KeyRange(b"a\0", None)], deletes=True),
            EventFilter([KeyRange(b"a\0", b"k" * 1001)], deletes=False),
            EventFilter([KeyRange(b"a", b"b"), KeyRange(b"a\0", b"c"), KeyRange(b"k", None)], deletes=False),
        ):
            found = list(read_changes(replica.transaction, first, last, wants_prev=True, wanted=wanted))
            expected = [change for change in changes if is_wanted(change, wanted)]
            assert found == expected, (first, last, wanted)
