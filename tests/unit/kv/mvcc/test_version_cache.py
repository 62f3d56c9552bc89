"""Recently read versions are cached, up to a bound."""

import pytest

from raftd.kv.mvcc.version_cache import VersionCache

TABLE = {b"%d" % number: b"value %d" % number for number in range(100)}


def recent(kept_bytes=10_000):
    asked = []

    def read(revision_keys):
        asked.extend(revision_keys)
        return [TABLE[revision_key] for revision_key in revision_keys]

    versions = VersionCache(kept_bytes)
    return asked, lambda *revision_keys: versions.get_all(revision_keys, read)


@pytest.mark.interpreted
def test_only_unknown_versions_are_read():
    asked, get_all = recent()
    assert get_all(b"1", b"2") == [TABLE[b"1"], TABLE[b"2"]]
    assert get_all(b"3", b"2", b"3", b"1") == [
        TABLE[revision_key] for revision_key in (b"3", b"2", b"3", b"1")
    ]
    assert sorted(set(asked)) == [b"1", b"2", b"3"]
    assert asked.count(b"1") == asked.count(b"2") == 1


@pytest.mark.interpreted
def test_frequently_read_versions_stay_and_the_rest_are_evicted():
    asked, get_all = recent(kept_bytes=2500)
    get_all(b"0")
    for revision_key in TABLE:
        get_all(b"0", revision_key)
    assert asked.count(b"0") == 1
    asked.clear()
    get_all(b"1")
    assert asked == [b"1"]


def test_a_large_reply_displaces_nothing(monkeypatch):
    monkeypatch.setattr("raftd.kv.mvcc.version_cache.CACHED_READ_BYTES_MAX", 500)
    asked, get_all = recent(kept_bytes=2500)
    get_all(b"1")
    get_all(*TABLE)
    asked.clear()
    get_all(b"1")
    assert not asked
