"""The hand-written encoding of version rows matches protobuf's."""

from hypothesis import given
from hypothesis import strategies as st

from raftd.kv.schema.version_rows import (
    CREATED,
    DELETED,
    NO_REVISION_KEY,
    change_of,
    delete_rows,
    key_value_of,
    parsed,
    put_row,
)
from raftd.shared.pb.kv_pb2 import KeyValue

KEYS = st.binary(min_size=1, max_size=3) | st.just(b"k" * (1 << 14))
VALUES = st.binary(max_size=3) | st.sampled_from([b"v" * 200, b"v" * (1 << 14)])
REVISIONS = st.integers(1, 1 << 30)


@given(KEYS, VALUES, REVISIONS, REVISIONS, st.just(1) | REVISIONS, st.sampled_from([0, 1, -1, 1 << 62]))
def test_a_put_is_encoded_as_by_protobuf(key, value, created, revision, version, lease):
    row = put_row(NO_REVISION_KEY, key, value, created, revision, version, lease)
    expected = KeyValue(
        key=key, value=value, create_revision=created, mod_revision=revision, version=version, lease=lease
    )
    assert key_value_of(row) == expected.SerializeToString()
    assert (change_of(row) == CREATED) == (version == 1)


@given(keys=st.lists(KEYS, min_size=1, max_size=3), revision=REVISIONS)
def test_a_delete_has_key_and_revision(keys: list[bytes], revision: int) -> None:
    revision_keys = [bytes([number]) * 16 for number, _ in enumerate(keys)]
    for revision_key, key, row in zip(
        revision_keys, keys, delete_rows(revision_keys, keys, [revision] * len(keys)), strict=True
    ):
        assert row.startswith(revision_key)
        assert change_of(row) == DELETED
        assert parsed(row) == KeyValue(key=key, mod_revision=revision)
