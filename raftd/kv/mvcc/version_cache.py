"""Versions that were read lately. A version never changes, so whoever reads it again needs no table."""

from collections.abc import Callable, Sequence
from typing import Final, cast

from raftd.kv.schema.version_rows import Live

KEPT_BYTES: Final = 12 * 1024 * 1024
"""The memory of each of two generations."""
KEPT_TOGETHER_BYTES: Final = 256 * 1024
"""More than that, read together, would displace what is read often."""
OVERHEAD_BYTES: Final = 200
"""The memory that a version takes beside its bytes."""


class VersionCache:
    """Versions as they stand in a reply, by their rows in `keys`. Several threads use it: each step changes a
    dictionary by one call that cannot be interrupted, and what is lost between two threads is read again."""

    def __init__(self, kept_bytes: int = KEPT_BYTES) -> None:
        self._young: dict[Live, bytes] = {}
        self._old: dict[Live, bytes] = {}
        self._young_bytes = 0
        self._kept_bytes = kept_bytes

    def get_all(self, lives: Sequence[Live], read: Callable[[list[Live]], list[bytes]]) -> list[bytes]:
        """Return these versions. `read` is called for those that are not known."""
        found = list(map(self._young.get, lives))
        if all(found):
            return cast(list[bytes], found)
        missing = [number for number, version in enumerate(found) if version is None]
        others = [lives[number] for number in missing]
        versions = list(map(self._old.get, others))
        if not all(versions):
            unknown = iter(read([live for live, it in zip(others, versions, strict=True) if it is None]))
            versions = [it or next(unknown) for it in versions]
        for number, version in zip(missing, versions, strict=True):
            found[number] = version
        self._keep(others, cast(list[bytes], versions))
        return cast(list[bytes], found)

    def _keep(self, lives: list[Live], versions: list[bytes]) -> None:
        size_bytes = sum(map(len, versions)) + OVERHEAD_BYTES * len(versions)
        if size_bytes > KEPT_TOGETHER_BYTES:
            return
        if self._young_bytes + size_bytes > self._kept_bytes:
            self._young, self._old, self._young_bytes = {}, self._young, 0
        self._young.update(zip(lives, versions, strict=True))
        self._young_bytes += size_bytes
