"""Rows of versions are made in several ways, and are the same each time."""

from hypothesis import given
from hypothesis import strategies as st

from raftd.kv.schema.version_rows import (
    CREATED,
    DELETED,
    NO_PLACE,
    change_of,
    delete_rows,
    first_rows,
    not_live,
    parsed,
    place_in,
    put_row,
    put_rows,
)
from raftd.shared.pb.kv_pb2 import KeyValue

KEYS = st.binary(min_size=1, max_size=3) | st.just(b"k" * (1 << 14))
VALUES = st.binary(max_size=3) | st.sampled_from([b"v" * 200, b"v" * (1 << 14)])
REVISIONS = st.integers(1, 1 << 30)


@given(
    puts=st.lists(st.tuples(KEYS, VALUES, REVISIONS), min_size=1, max_size=5),
    lease=st.sampled_from([0, 1, -1, 1 << 62]),
)
def test_first_versions_together_are_those_made_alone(
    puts: list[tuple[bytes, bytes, int]], lease: int
) -> None:
    rows = first_rows(*zip(*puts, strict=True), lease)
    assert rows == [
        put_row(NO_PLACE, key, value, revision, revision, 1, lease) for key, value, revision in puts
    ]
    for row, (key, value, revision) in zip(rows, puts, strict=True):
        assert change_of(row) == CREATED
        assert parsed(row) == KeyValue(
            key=key, value=value, create_revision=revision, mod_revision=revision, version=1, lease=lease
        )


@given(
    puts=st.lists(
        st.tuples(
            REVISIONS.map(not_live)
            | st.tuples(REVISIONS, REVISIONS, st.integers(0, 3), REVISIONS, st.just(0)),
            KEYS,
            VALUES,
            REVISIONS,
        ),
        min_size=1,
        max_size=5,
    ),
    lease=st.sampled_from([0, 1, -1]),
)
def test_rows_made_together_are_those_made_alone(
    puts: list[tuple[tuple[int, int, int, int, int], bytes, bytes, int]], lease: int
) -> None:
    assert put_rows(*zip(*puts, strict=True), lease) == [
        put_row(place_in(before), key, value, before[0], revision, before[3] + 1, lease)
        for before, key, value, revision in puts
    ]


@given(keys=st.lists(KEYS, min_size=1, max_size=3), revision=REVISIONS)
def test_a_delete_has_key_and_revision(keys: list[bytes], revision: int) -> None:
    places = [bytes([number]) * 16 for number, _ in enumerate(keys)]
    for place, key, row in zip(places, keys, delete_rows(places, keys, [revision] * len(keys)), strict=True):
        assert row.startswith(place)
        assert change_of(row) == DELETED
        assert parsed(row) == KeyValue(key=key, mod_revision=revision)
