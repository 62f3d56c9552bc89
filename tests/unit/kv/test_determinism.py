"""Equal logs make equal tables: in another process, on LMDB, one command or many per entry (hazards 30,
33)."""

import os
import subprocess
import sys
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any

import pytest
from google.protobuf.message import Message

from raftd.core.messages import Entry, EntryKind
from raftd.kv import TABLES, StateMachine
from raftd.kv.limits import Limits
from raftd.kv.schema.key_encoding import CHUNK_BYTES
from raftd.kv.schema.log_entry import Command, Group, Kind, Result
from raftd.kv.schema.payload_codec import encode_payload
from raftd.kv.sessions import RESULTS, SESSION_AGES, SESSIONS
from raftd.shared.encoding.msgpack_packer import pack
from raftd.shared.pb import rpc_pb2, session_pb2
from raftd.store import Store
from tests.support.kv.directories import commit
from tests.support.kv.invariants import check_tables
from tests.support.kv.replica import Replica, group_of, named
from tests.unit.kv.operations import random_compaction, random_request

LIMITS = Limits(
    max_sessions=4,
    session_idle_ms=200,
    session_touch_ms=10,
    session_window_commands=40,
    compaction_step_rows=3,
)
KINDS: dict[type[Message], Kind] = {
    rpc_pb2.PutRequest: Kind.PUT,
    rpc_pb2.DeleteRangeRequest: Kind.DELETE_RANGE,
    rpc_pb2.TxnRequest: Kind.TXN,
    rpc_pb2.LeaseGrantRequest: Kind.LEASE_GRANT,
    rpc_pb2.LeaseRevokeRequest: Kind.LEASE_REVOKE,
    session_pb2.LeaseExpiry: Kind.LEASE_EXPIRE,
    rpc_pb2.CompactionRequest: Kind.COMPACT,
}
ENTRIES = 500


def random_write(random: Random, index: int, grants: list[session_pb2.LeaseExpiry.Lease]) -> Message:
    """Commands that may appear in a log, also those that only a leader writes."""
    kind = random.random()
    if kind < 0.03:
        return random_compaction(random, index, index // 2)
    if kind < 0.06:
        leases = random.choices(grants, k=5) if grants else []
        return session_pb2.LeaseExpiry(term=random.choice((1, 1, 2)), leases=leases)
    while type(request := random_request(random, index)) not in KINDS:
        pass
    return request


def random_log(seed: int) -> list[Entry]:
    """Commands of several sessions and of none, repeated, acknowledged, expired, malformed and refused."""
    random = Random(seed)
    log: list[Entry] = []
    sessions: list[int] = []
    grants: list[session_pb2.LeaseExpiry.Lease] = []
    time_ms = 0
    for index in range(2, ENTRIES + 2):
        time_ms += random.choice((0, 1, 30, -20))
        commands = []
        for position in range(random.randint(1, 6)):
            session = random.choice([0, *sessions[-6:]])
            if random.random() < 0.06:
                sessions.append(index << 16 | position)
                commands.append(group_of(Kind.REGISTER, 0, 0, b""))
            elif session and random.random() < 0.2:
                kind = Kind.CLOSE if random.random() < 0.1 else None
                commands.append(group_of(kind, session, random.randint(0, index), b""))
            elif random.random() < 0.1:
                commands.append(group_of(Kind.COMPACT_STEP, 0, 0, b""))
            else:
                request = random_write(random, index, grants[-20:])
                if isinstance(request, rpc_pb2.LeaseGrantRequest):
                    revision_key = index << 16 | position
                    grants.append(session_pb2.LeaseExpiry.Lease(id=request.ID, grant=revision_key))
                data = request.SerializeToString() if random.random() > 0.03 else random.randbytes(9)
                sequence = random.randint(max(0, index - 30), index + 30)
                commands.append(group_of(KINDS[type(request)], session, sequence, data))
        log.append(Entry(index, 1, EntryKind.COMMANDS, encode_payload(max(0, time_ms), commands)))
    return log


def digest(tables: dict[str, dict[bytes, Any]], results: list[list[Result]]) -> str:
    content = sha256()
    for table in sorted(tables):
        for key, value in sorted(tables[table].items()):
            content.update(pack((table, key, value)))
    content.update(repr(results).encode())
    return content.hexdigest()


def digest_in_memory(seed: int) -> str:
    replica = Replica(LIMITS)
    results = [replica.apply_entry(entry) for entry in random_log(seed)]
    return digest(replica.tables(), results)


def digest_on_lmdb(seed: int, directory: Path, entries_per_commit: int) -> str:
    machine = StateMachine(LIMITS)
    results = []
    log = random_log(seed)
    with Store.open(directory, tables=TABLES, map_size=1 << 28, runtime=directory.parent) as store:
        transaction = store.begin_write()
        for begin in range(0, len(log), entries_per_commit):
            results += [
                named(machine.apply(transaction, entry)) for entry in log[begin : begin + entries_per_commit]
            ]
            commit(store, transaction)
        transaction.close()
        with store.read() as reader:
            tables = {table: dict(reader.scan(table, b"", None)) for table in TABLES}
    return digest(tables, results)


@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.slow
def test_memory_and_lmdb_hold_the_same(seed: int, tmp_path: Path) -> None:
    """Regardless of flushes: an entry sees what earlier ones wrote, flushed or not."""
    expected = digest_in_memory(seed)
    for entries_per_commit in (1, 50):
        directory = tmp_path / f"{entries_per_commit}"
        assert digest_on_lmdb(seed, directory, entries_per_commit) == expected


@pytest.mark.slow
@pytest.mark.parametrize("hash_seed", ["0", "1", "4711"])
def test_another_process_with_another_hash_seed_holds_the_same(hash_seed: str) -> None:
    """Hazard 33: neither the order of sets nor anything else of a process leaks into the state."""
    code = "from tests.unit.kv.test_determinism import digest_in_memory; print(digest_in_memory(1))"
    output = subprocess.run(
        [sys.executable, "-c", code],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        cwd=Path(__file__).parents[3],
        check=True,
        capture_output=True,
        text=True,
    ).stdout
    assert output.strip() == digest_in_memory(1)


def test_the_random_log_is_worth_comparing() -> None:
    replica = Replica(LIMITS)
    results = [result for entry in random_log(1) for result in replica.apply_entry(entry)]
    assert len({(result.code, result.outcome, result.text[:30]) for result in results}) >= 8
    assert replica.machine.current_revision(replica.transaction) > 100
    assert replica.machine.compacted_revision(replica.transaction) > 10
    check_tables(replica.transaction)


def random_batches(seed: int) -> list[tuple[int, list[tuple[int, rpc_pb2.PutRequest]]]]:
    """Puts in a session: the first outstanding number, then number and request of each. Most are new and in
    order; some are repeated, in the same batch too, some have been acknowledged."""
    random = Random(seed)
    keys = [b"a", b"b", b"a\x00", b"\x00", b"k" * CHUNK_BYTES, b"k" * (CHUNK_BYTES + 1), b"k" * 2000]
    batches = []
    next_number = 1
    for _ in range(60):
        numbers = [next_number + offset for offset in range(random.randint(1, 12))]
        if random.random() < 0.3:
            numbers += random.choices(range(max(1, next_number - 20), next_number + 5), k=3)
        puts = [
            (
                number,
                rpc_pb2.PutRequest(key=random.choice(keys), value=random.randbytes(random.choice((0, 9)))),
            )
            for number in numbers
        ]
        if random.random() < 0.3:
            puts[0][1].lease = 7
        batches.append((max(0, next_number - random.randint(0, 20)), puts))
        next_number = max(numbers) + 1
    return batches


def data_of(replica: Replica) -> dict[str, dict[bytes, Any]]:
    """All tables except the sessions' stored results, whose layout depends on how commands were batched."""
    return {
        name: rows for name, rows in replica.tables().items() if name not in (SESSIONS, SESSION_AGES, RESULTS)
    }


@pytest.mark.sample("0")
@pytest.mark.parametrize("seed", range(5))
def test_a_plain_put_in_the_log_is_a_put(seed: int) -> None:
    """Parsed by the leader, and executed together or one by one: the same tables and the same results."""
    replicas = [Replica(LIMITS), Replica(LIMITS), Replica(LIMITS)]
    lease = rpc_pb2.LeaseGrantRequest(ID=7, TTL=60).SerializeToString()
    for replica in replicas:
        replica.apply((Kind.LEASE_GRANT, 0, 0, lease))
        session = replica.register()
    for first_outstanding, puts in random_batches(seed):
        serialized = [Command(Kind.PUT, number, put.SerializeToString()) for number, put in puts]
        logged = [
            Command(Kind.PUT, number, put.SerializeToString())
            if put.lease
            else Command(Kind.PUT, number, put.value, put.key)
            for number, put in puts
        ]
        three_encodings = (
            [Group.of(session, first_outstanding, serialized)],
            [Group.of(session, first_outstanding, logged)],
            [Group.of(session, first_outstanding, [command]) for command in logged],
        )
        for _ in ("executed", "answered from what was kept"):
            results = [
                replica.apply_groups(groups)
                for replica, groups in zip(replicas, three_encodings, strict=True)
            ]
            assert results[0] == results[1] == results[2]
        assert data_of(replicas[0]) == data_of(replicas[1]) == data_of(replicas[2])
        for replica in replicas:
            check_tables(replica.transaction)
    assert replicas[0].machine.current_revision(replicas[0].transaction) > 200
