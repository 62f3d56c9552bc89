"""A cache of recently read versions. Versions are immutable, so entries never need invalidating."""

from collections.abc import Callable, Sequence
from typing import Final, cast

from raftd.kv.schema.version_rows import KeyRow

GENERATION_BYTES: Final = 12 * 1024 * 1024
"""The capacity of each of the two generations."""
CACHED_READ_BYTES_MAX: Final = 256 * 1024
"""A single read larger than this is not cached: it would evict the hot entries."""
OVERHEAD_BYTES: Final = 200
"""The memory that an entry takes in addition to its bytes."""


class VersionCache:
    """Maps rows of `keys` to versions encoded for a reply. Thread-safe: each change is one atomic dictionary
    call, and an entry that is lost in a race is simply read again.

    New entries go into the young generation. When that is full, it replaces the old generation. An entry that
    is found in the old generation is copied to the young one, so entries in use survive.
    """

    def __init__(self, kept_bytes: int = GENERATION_BYTES) -> None:
        self._young: dict[KeyRow, bytes] = {}
        self._old: dict[KeyRow, bytes] = {}
        self._young_bytes = 0
        self._kept_bytes = kept_bytes

    def get_all(self, key_rows: Sequence[KeyRow], read: Callable[[list[KeyRow]], list[bytes]]) -> list[bytes]:
        """Return these versions, calling `read` for the cache misses."""
        found = list(map(self._young.get, key_rows))
        if all(found):
            return cast(list[bytes], found)
        missing = [number for number, version in enumerate(found) if version is None]
        missing_rows = [key_rows[number] for number in missing]
        versions = list(map(self._old.get, missing_rows))
        if not all(versions):
            from_tables = iter(
                read([live for live, version in zip(missing_rows, versions, strict=True) if version is None])
            )
            versions = [version or next(from_tables) for version in versions]
        for number, version in zip(missing, versions, strict=True):
            found[number] = version
        self._keep(missing_rows, cast(list[bytes], versions))
        return cast(list[bytes], found)

    def _keep(self, key_rows: list[KeyRow], versions: list[bytes]) -> None:
        size_bytes = sum(map(len, versions)) + OVERHEAD_BYTES * len(versions)
        if size_bytes > CACHED_READ_BYTES_MAX:
            return
        if self._young_bytes + size_bytes > self._kept_bytes:
            self._young, self._old, self._young_bytes = {}, self._young, 0
        self._young.update(zip(key_rows, versions, strict=True))
        self._young_bytes += size_bytes
