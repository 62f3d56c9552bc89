"""Random histories of a state machine, with what it held at each revision."""

from raftd.kv.schema.key_encoding import CHUNK_BYTES
from raftd.shared.pb import kv_pb2, rpc_pb2
from tests.support.kv.replica import Replica
from tests.unit.kv.model import in_range

SHORT = [b"k%02d" % number for number in range(30)] + [b"k", b"k\x00", b"k\x00\xff", b"l"]
LONG = [
    b"k" * CHUNK_BYTES,
    b"k" * (CHUNK_BYTES + 1),
    b"k05" * CHUNK_BYTES,
    b"k05" * CHUNK_BYTES + b"\x00",
    b"k1" + b"x" * 2000,
]


def a_history(random, changes, keys):
    """A replica, and what it held at each revision."""
    replica = Replica()
    now, then = {}, {1: {}}
    while len(then) <= changes:
        key = random.choice(keys)
        revision = len(then) + 1
        if random.random() < 0.2:
            end = random.choice([b"", key + b"\x00", b"k15", b"\x00"])
            deleted = replica.call(rpc_pb2.DeleteRangeRequest(key=key, range_end=end)).deleted
            gone = [it for it in now if in_range(it, key, end)]
            assert deleted == len(gone)
            now = {it: kv for it, kv in now.items() if it not in gone}
            if not gone:
                continue
        else:
            before = now.get(key)
            value = b"%d" % random.randrange(10)
            replica.call(rpc_pb2.PutRequest(key=key, value=value))
            now[key] = kv_pb2.KeyValue(
                key=key,
                value=value,
                create_revision=before.create_revision if before else revision,
                mod_revision=revision,
                version=before.version + 1 if before else 1,
            )
        then[revision] = now.copy()
    return replica, then
