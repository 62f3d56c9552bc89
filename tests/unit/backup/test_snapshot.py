"""A snapshot holds all that the store held, and a store restored from it behaves like the original."""

import bz2
import gzip
import hashlib
import lzma
import tarfile
from random import Random

import pytest
import trio

from clientctl.tools.backup.snapshot_file import write_snapshot
from raftd.backup import restore
from raftd.backup.__main__ import main
from raftd.backup.snapshot_reader import NotRestorable, checked_digest, restored_rows
from raftd.kv import TABLES
from raftd.kv.auth.commands import encode_change
from raftd.kv.mvcc.events import Compacted, read_changes
from raftd.kv.mvcc.hashes import hash_kv
from raftd.kv.schema.key_encoding import CHUNK_BYTES
from raftd.kv.schema.log_entry import Kind
from raftd.lifecycle.preflight import load_security
from raftd.lifecycle.startup import _open
from raftd.options import NodeConfiguration
from raftd.shared.bolt.reader import BoltFile, NotBolt
from raftd.shared.bolt.writer import write_bolt
from raftd.shared.pb import auth_pb2, rpc_pb2
from raftd.store import Store, StoreRefused, verify
from raftd.store.bulk_load import fill
from tests.support.backup.snapshots import saved
from tests.support.kv.invariants import check_versions
from tests.support.kv.replica import Replica

KEYS = [b"a", b"b", b"b\x00", b"c\xff", b"k" * CHUNK_BYTES, b"k" * (3 * CHUNK_BYTES), b"l"]
ALL = {"key": b"\x00", "range_end": b"\x00"}


def a_history(seed):
    """Puts, deletes, leases and compactions, the last of which may not be done."""
    random = Random(seed)
    replica = Replica()
    for lease in (7, -9, 1 << 40):
        replica.call(rpc_pb2.LeaseGrantRequest(ID=lease, TTL=100 + lease % 50))
    for number in range(200):
        key = random.choice(KEYS)
        if random.random() < 0.2:
            replica.call(rpc_pb2.DeleteRangeRequest(key=key, range_end=random.choice([b"", b"c"])))
        else:
            lease = random.choice([0, 0, 7, -9])
            replica.call(rpc_pb2.PutRequest(key=key, value=b"%d" % number, lease=lease))
        if number in (80, 150):
            revision = replica.machine.current_revision(replica.transaction) - random.randrange(20)
            replica.call(rpc_pb2.CompactionRequest(revision=revision))
    return replica


def restored(path, bump_revision=0):
    replica = Replica()
    for tables in restored_rows(path, checked_digest(path), bump_revision):
        for table, rows in tables.items():
            replica.transaction.insert_all(table, rows)
    return replica


@pytest.mark.sample(first=2)
@pytest.mark.parametrize("seed", range(6))
def test_a_store_restored_from_a_snapshot_equals_the_original(tmp_path, seed):
    original = a_history(seed)
    saved(original, tmp_path / "snapshot")
    copy = restored(tmp_path / "snapshot")
    check_versions(copy.transaction)
    now = original.machine.current_revision(original.transaction)
    compacted = hash_kv(original.transaction, 0).compacted_revision
    leases = [{lease.ID for lease in it.call(rpc_pb2.LeaseLeasesRequest()).leases} for it in (original, copy)]
    assert leases[0] == leases[1] == {7, -9, 1 << 40}
    lookups = [rpc_pb2.LeaseTimeToLiveRequest(ID=lease, keys=True) for lease in leases[0]]
    assert any(original.call(lookup).keys for lookup in lookups)
    assert [*map(original.call, lookups)] == [*map(copy.call, lookups)]
    for change in (
        None,
        rpc_pb2.PutRequest(key=b"b", value=b"new"),
        *(rpc_pb2.LeaseRevokeRequest(ID=lease) for lease in leases[0]),
        rpc_pb2.DeleteRangeRequest(**ALL),
    ):
        if change is not None:
            assert original.call(change) == copy.call(change)
        for revision in range(max(compacted, 1), now + 1):
            request = rpc_pb2.RangeRequest(**ALL, revision=revision)
            assert original.call(request) == copy.call(request)
        assert hash_kv(original.transaction, 0) == hash_kv(copy.transaction, 0)


@pytest.mark.parametrize("batch_rows", [1, 2, 7])
def test_the_rows_do_not_depend_on_the_batches(tmp_path, monkeypatch, batch_rows):
    saved(a_history(batch_rows), path := tmp_path / "snapshot")
    expected = restored(path, 10).tables()
    monkeypatch.setattr("raftd.backup.snapshot_reader.BATCH_ROWS", batch_rows)
    monkeypatch.setattr("raftd.backup.external_sort.RUN_BYTES", 1000)
    assert restored(path, 10).tables() == expected


@pytest.mark.parametrize("second", [b"short", *(n.to_bytes(8) + b"_" + bytes(8) + b"t" for n in (2, 3))])
def test_a_revision_that_is_malformed_or_out_of_order_is_refused(tmp_path, second):
    first = (3).to_bytes(8) + b"_" + bytes(8)
    write_snapshot(tmp_path / "snapshot", {b"key": [(first, b""), (second, b"")]})
    with pytest.raises(NotRestorable, match="not a valid revision, or is out of order"):
        restored(tmp_path / "snapshot")


def test_a_directory_is_filled_whole_or_not_at_all(tmp_path):
    original = a_history(1)
    saved(original, tmp_path / "snapshot")
    rows = list(restored_rows(tmp_path / "snapshot", checked_digest(tmp_path / "snapshot")))

    def broken():
        yield from rows[:-1]
        raise NotRestorable("the rest is missing")

    with Store.open(tmp_path / "data", tables=TABLES, runtime=tmp_path) as store:
        with pytest.raises(NotRestorable):
            fill(store, broken())
    with Store.open(tmp_path / "data", tables=TABLES, runtime=tmp_path) as store:
        assert not any(verify(store).keys.values())
        fill(store, rows)
    with Store.open(tmp_path / "data", tables=TABLES, runtime=tmp_path) as store, store.read() as reader:
        assert hash_kv(reader, 0) == hash_kv(original.transaction, 0)
        assert sum(verify(store).keys.values()) == sum(len(new) for it in rows for new in it.values())


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda whole: whole[:-1], "digest"),
        (lambda whole: whole[:8192], "digest"),
        (lambda whole: whole[:9000] + b"x" + whole[9001:], "digest"),
        *((module.compress, "compressed") for module in (gzip, bz2, lzma)),
        (lambda whole: tarfile.TarInfo("snapshot").tobuf() + whole, "an archive"),
        (lambda whole: b"", "digest"),
        (lambda whole: b"just a text", "digest"),
        (lambda whole: b"x" * 4096 + hashlib.sha256(b"x" * 4096).digest(), "not an etcd database"),
    ],
)
def test_what_is_not_a_whole_snapshot_is_refused(tmp_path, damage, reason):
    saved(a_history(2), tmp_path / "snapshot")
    bad = tmp_path / "bad"
    bad.write_bytes(damage((tmp_path / "snapshot").read_bytes()))
    with pytest.raises(NotRestorable, match=reason):
        list(restored_rows(bad, checked_digest(bad)))
    if reason != "digest":  # the route of `snapshot status` and of --skip-hash-check
        with pytest.raises(NotBolt, match=reason):
            BoltFile(bad)


@pytest.mark.parametrize("digest", [b"", b"x" * 32])
def test_the_database_file_of_an_etcd_that_does_not_run(tmp_path, digest):
    """It has no digest behind it."""
    original = a_history(2)
    saved(original, tmp_path / "snapshot")
    file = tmp_path / "db"
    file.write_bytes((tmp_path / "snapshot").read_bytes()[:-32] + digest)
    with pytest.raises(StoreRefused, match="digest"):
        main(file, tmp_path / "data")
    main(file, tmp_path / "data", has_digest=False)
    with Store.open(tmp_path / "data", tables=TABLES, runtime=tmp_path) as store, store.read() as reader:
        assert hash_kv(reader, 0) == hash_kv(original.transaction, 0)


@pytest.mark.parametrize("damage", [lambda whole: whole[:-1], lambda whole: whole])
def test_a_restore_that_fails_leaves_an_empty_directory(tmp_path, damage, monkeypatch):
    """Before or after the first rows. Then the right file can be given."""
    saved(a_history(2), tmp_path / "snapshot")
    bad = tmp_path / "bad"
    bad.write_bytes(damage((tmp_path / "snapshot").read_bytes()))

    def broken(path, *arguments):
        yield next(restored_rows(path, *arguments))
        raise NotRestorable("the rest is missing")

    with monkeypatch.context() as patched:
        patched.setattr(restore, "restored_rows", broken)
        for number, begin in enumerate((main, open_for_raftd)):
            directory = tmp_path / f"data{number}"
            with pytest.raises(StoreRefused):
                begin(bad, directory)
            assert not list(directory.iterdir())
    for number, begin in enumerate((main, open_for_raftd)):
        begin(tmp_path / "snapshot", tmp_path / f"data{number}")
        assert (tmp_path / f"data{number}" / "data.mdb").exists()


def open_for_raftd(snapshot, directory):
    configuration = NodeConfiguration(data_dir=directory, restore=snapshot)
    store, _ = trio.run(_open, configuration, load_security(configuration))
    store.close()


def test_users_and_roles_move_with_a_snapshot(tmp_path):
    original = a_history(4)
    for method, request in (
        ("UserAdd", auth_pb2.AuthUserAddRequest(name="root", hashedPassword="aGFzaA==")),
        ("UserAdd", auth_pb2.AuthUserAddRequest(name="guest", options={"no_password": True})),
        ("UserGrantRole", auth_pb2.AuthUserGrantRoleRequest(user="root", role="root")),
        ("RoleAdd", auth_pb2.AuthRoleAddRequest(name="reader")),
        (
            "RoleGrantPermission",
            auth_pb2.AuthRoleGrantPermissionRequest(name="reader", perm={"key": b"a", "range_end": b"b"}),
        ),
        ("AuthEnable", auth_pb2.AuthEnableRequest()),
    ):
        command = encode_change(method, request.SerializeToString())
        (result,) = original.apply((Kind.AUTH, 0, 0, command))
        assert not result.code, result.text
    saved(original, tmp_path / "snapshot")
    begun = restored(tmp_path / "snapshot")
    policy = begun.machine.policy(begun.transaction)
    assert policy == original.machine.policy(original.transaction)
    assert policy.enabled
    assert policy.is_root("root")
    assert not policy.users["guest"].password


def test_what_etcd_3_6_adds_to_the_file_is_ignored(tmp_path):
    """The version of its storage, beside what 3.5 notes of Raft and of the members."""
    original = a_history(3)
    saved(original, tmp_path / "snapshot")
    with BoltFile(tmp_path / "snapshot", (tmp_path / "snapshot").stat().st_size - 32) as file:
        buckets = {name: list(file.rows(name)) for name in file.buckets()}
    added = {
        b"confState": b'{"voters":[10276657743932975437],"auto_leave":false}',
        b"consistent_index": (9).to_bytes(8, "big"),
        b"storageVersion": b"3.6.0",
        b"term": (2).to_bytes(8, "big"),
    }
    buckets[b"meta"] = sorted({**dict(buckets[b"meta"]), **added}.items())
    buckets[b"cluster"] = [
        (b"clusterVersion", b"3.6.0"),
        (b"downgrade", b'{"target-version":"","enabled":false}'),
    ]
    buckets[b"members"] = [(b"8e9e05c52164694d", b'{"id":10276657743932975437,"peerURLs":[],"name":"a"}')]
    newer = tmp_path / "newer"
    with newer.open("w+b") as file:
        write_bolt(file, dict(sorted(buckets.items())))
        file.flush()
        file.write(hashlib.sha256(newer.read_bytes()).digest())
    assert hash_kv(restored(newer).transaction, 0) == hash_kv(original.transaction, 0)


def bumped(path, revisions):
    """The file as etcd leaves it after `--bump-revision --mark-compacted`: a row without a value at the new
    revision, at which the next start is to compact."""
    with BoltFile(path, path.stat().st_size - 32) as file:
        buckets = {name: list(file.rows(name)) for name in file.buckets()}
    latest = buckets[b"key"][-1][0][:17]
    marked = (int.from_bytes(latest[:8], "big") + revisions).to_bytes(8, "big") + latest[8:]
    buckets[b"key"].append((marked, b""))
    buckets[b"meta"] = sorted({**dict(buckets[b"meta"]), b"scheduledCompactRev": marked}.items())
    made = path.with_suffix(".bumped")
    with made.open("w+b") as file:
        write_bolt(file, dict(sorted(buckets.items())))
        file.flush()
        file.write(hashlib.sha256(made.read_bytes()).digest())
    return made


@pytest.mark.parametrize("seed", range(4))
def test_a_revision_bump_works_as_in_etcd(tmp_path, seed):
    """Read from a file that etcd has bumped, or made by --bump-revision: the same history. The row without a
    value is no key, and nobody's event."""
    original = a_history(seed)
    saved(original, tmp_path / "snapshot")
    now = original.machine.current_revision(original.transaction)
    theirs = restored(bumped(tmp_path / "snapshot", 1000))
    ours = restored(tmp_path / "snapshot", 1000)
    live = original.call(rpc_pb2.RangeRequest(**ALL))
    for copy in (theirs, ours):
        check_versions(copy.transaction)
        found = copy.call(rpc_pb2.RangeRequest(**ALL))
        assert (found.header.revision, found.kvs, found.count) == (now + 1000, live.kvs, live.count)
        with pytest.raises(Compacted) as compacted:
            next(read_changes(copy.transaction, now))
        assert compacted.value.revision == now + 1000
        copy.call(rpc_pb2.PutRequest(key=b"b", value=b"new"))
        assert [it.key for it in read_changes(copy.transaction, now + 1000, wants_prev=True)] == [b"", b"b"]
    sums = [hash_kv(copy.transaction, 0) for copy in (theirs, ours)]
    assert sums[0] == sums[1]
    for copy in (theirs, ours):
        copy.step_compaction()
        check_versions(copy.transaction)
    assert [hash_kv(copy.transaction, 0) for copy in (theirs, ours)] == sums
    # Saved again, restored again and bumped again, each is still a history that can be read.
    saved(ours, tmp_path / "again")
    again = restored(tmp_path / "again", 10)
    latest = again.call(rpc_pb2.PutRequest(key=b"b", value=b"newer")).header.revision
    assert latest == now + 1012
    again.call(rpc_pb2.CompactionRequest(revision=latest))
    while again.compaction_pending():
        again.step_compaction()
    check_versions(again.transaction)
    assert again.call(rpc_pb2.RangeRequest(**ALL)).count == ours.call(rpc_pb2.RangeRequest(**ALL)).count


def test_an_empty_store_has_a_snapshot_too(tmp_path):
    saved(Replica(), tmp_path / "snapshot")
    with BoltFile(tmp_path / "snapshot", (tmp_path / "snapshot").stat().st_size - 32) as file:
        assert b"key" in file.buckets()
    assert restored(tmp_path / "snapshot").call(rpc_pb2.RangeRequest(**ALL)).header.revision == 1
