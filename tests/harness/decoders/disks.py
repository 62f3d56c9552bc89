"""Decoders of what comes from a disk: the store's records and files, etcd's snapshots, files of options."""

from pathlib import Path

from raftd.backup.snapshot_reader import NotRestorable, checked_digest, restored_rows
from raftd.backup.snapshot_writer import write_snapshot
from raftd.core.messages import Entry, EntryKind
from raftd.shared.pb import rpc_pb2
from raftd.shared.settings.configuration_files import ConfigurationError, read_options
from raftd.store import StoreRefused
from raftd.store.files.directory import SNAPSHOT_FILE, SNAPSHOT_PART_FILE
from raftd.store.files.environment import Environment
from raftd.store.log.journal import Journal
from raftd.store.meta.records import decode_entry, encode_entry, log_key, seal, unseal
from raftd.store.snapshot import copy_tables, crc_of_file, stage_snapshot
from raftd.store.tables import row_encoding
from tests.harness.decoders.trial import Target
from tests.support.kv.directories import TABLES, entry, open_member, write
from tests.support.kv.replica import Replica

ENTRY = Entry(300, 70_000, EntryKind.COMMANDS, b"payload" * 5)
STATE = b"state"
TOML = b"""
name = "n1"
data-dir = "/var/lib/raftd"  # a comment
listen-client-urls = ["http://127.0.0.1:2379", 'http://127.0.0.1:2380']
election-timeout = 1000
begun = 2001-11-30
[log]
level = "info"
"""
YAML = b"""
name: n1
data-dir: /var/lib/raftd
listen-client-urls: http://127.0.0.1:2379
election-timeout: 1000
begun: 2001-11-30
cors: [a, b]
client-transport-security:
  cert-file: &file server.pem
  key-file: *file
"""


def subjects(folder: Path) -> list[Target]:
    """`folder` is empty, and holds their files."""
    record, _ = encode_entry(77, ENTRY)
    (row,), _ = row_encoding.encode_rows([b"key"], [[1, b"value", {b"a": 2}]])
    return [
        Target(
            "records of the log", [record], lambda data: decode_entry(300, 77, data), (StoreRefused,), True
        ),
        Target(
            "rows of tables",
            [row],
            lambda data: row_encoding.decode_row("keys", b"key", data),
            (StoreRefused,),
            True,
        ),
        Target(
            "records of meta",
            [seal(STATE, [70_000, [["keys", 3, 1 << 63]]])],
            lambda data: unseal(STATE, data, 2),
            (StoreRefused,),
            True,
        ),
        *_records_of_a_store(folder / "store"),
        _journal(folder / "journal"),
        _tables_of_a_member(folder / "tables"),
        _snapshot_of_etcd(folder / "with digest", is_checked=True),
        _snapshot_of_etcd(folder / "without digest", is_checked=False),
        _options(folder / "options.toml", TOML),
        _options(folder / "options.yaml", YAML),
    ]


def _records_of_a_store(folder: Path) -> list[Target]:
    """The same records where they lie in the databases of an open store, read as a server reads them."""
    folder.mkdir()
    store = open_member(folder / "data")
    write(store, *(entry(index, b"key%d=%d" % (index, index)) for index in range(2, 30)))
    store.commit_log()
    key = b"key20"
    with store.read() as reader, store.read_log() as log:
        row, record = reader.get_record("keys", key), log.get_record("log", log_key(20))
    assert row is not None
    assert record is not None

    def put(environment: Environment, table: str, key: bytes, data: bytes) -> None:
        with environment.lmdb.begin(write=True) as transaction:
            transaction.put(key, data, db=environment.handles[table])

    def read_row(data: bytes) -> object:
        put(store.data, "keys", key, data)
        with store.read() as reader:
            return reader.get("keys", key)

    def read_entry(data: bytes) -> object:
        put(store.log, "log", log_key(20), data)
        return store.load_entries(20, 1)

    return [
        Target("rows in a store", [row], read_row, (StoreRefused,), True),
        Target("log entries in a store", [record], read_entry, (StoreRefused,), True),
    ]


def _journal(folder: Path) -> Target:
    """A crash may cut records off at the end, but none may change or be missing before others."""
    folder.mkdir()
    journal = Journal(folder)
    journal.begin(3)
    bodies = [b"first", b"second" * 1000, b"third"]
    for body in bodies:
        journal.append(body)
    file = next(path for path in folder.iterdir() if path.stat().st_size >= journal.used_bytes)
    sample = file.read_bytes()[: journal.used_bytes]

    def read(data: bytes) -> None:
        file.write_bytes(data)
        found = journal.read(3)
        assert found == bodies[: len(found)], "another record is taken"

    return Target("the journal", [sample], read, (StoreRefused,))


def _tables_of_a_member(folder: Path) -> Target:
    """A copy of the tables, as one member sends it to another."""
    folder.mkdir()
    with open_member(folder / "sender") as store:
        write(store, *(entry(index, b"key%d=%d" % (index, index)) for index in range(2, 30)))
        with (folder / "copy").open("wb") as file:
            copy_tables(store.data, file.fileno())
    crc = crc_of_file(folder / "copy")
    receiver = folder / "receiver"
    receiver.mkdir()

    def take(data: bytes) -> None:
        (receiver / SNAPSHOT_PART_FILE).write_bytes(data)
        stage_snapshot(receiver, TABLES, 1, 29, 1, crc)
        (receiver / SNAPSHOT_FILE).unlink()

    return Target(
        "copies of a member's tables", [(folder / "copy").read_bytes()], take, (StoreRefused,), True
    )


def _snapshot_of_etcd(file: Path, *, is_checked: bool) -> Target:
    """Without the check of its digest, as `--skip-hash-check` leaves it out, a damaged one may mean something
    else."""
    replica = Replica()
    replica.call(rpc_pb2.LeaseGrantRequest(TTL=60, ID=7))
    for number in range(40):
        replica.call(rpc_pb2.PutRequest(key=b"%d" % (number % 9), value=b"%d" % number, lease=number % 2 * 7))
    with file.open("w+b") as opened:
        write_snapshot(replica.transaction, opened)

    def restore(data: bytes) -> list[object]:
        file.write_bytes(data)
        return list(restored_rows(file, checked_digest(file, is_stored=is_checked)))

    name = "etcd's snapshots" + ("" if is_checked else ", unchecked")
    return Target(name, [file.read_bytes()], restore, (NotRestorable,), is_checked)


def _options(file: Path, sample: bytes) -> Target:
    def read(data: bytes) -> None:
        file.write_bytes(data)
        read_options(file)

    return Target(f"options in {file.suffix[1:].upper()}", [sample], read, (ConfigurationError,))
