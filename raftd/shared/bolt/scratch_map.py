"""A sorted map in a temporary file, for work on more keys than fit into memory."""

import errno
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import Final

CACHE_KIB: Final = 16 * 1024
"""The memory limit of one map. A map that fits into this is never written to disk."""


class ScratchMap:
    """Maps bytes to bytes. Create it with `scratch_map`. Methods block."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._execute = database.execute

    def get(self, key: bytes) -> bytes | None:
        row = self._execute("SELECT value FROM map WHERE key = ?", (key,)).fetchone()
        return None if row is None else bytes(row[0])

    def __contains__(self, key: bytes) -> bool:
        return self._execute("SELECT 1 FROM map WHERE key = ?", (key,)).fetchone() is not None

    def put(self, key: bytes, value: bytes = b"") -> None:
        self._execute("REPLACE INTO map VALUES (?, ?)", (key, value))

    def add(self, key: bytes, value: bytes) -> bool:
        """Put a key unless it already exists, and return whether it was new."""
        return self._execute("INSERT OR IGNORE INTO map VALUES (?, ?)", (key, value)).rowcount == 1

    def delete(self, key: bytes) -> None:
        self._execute("DELETE FROM map WHERE key = ?", (key,))

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys in order, with their values."""
        return self._execute("SELECT key, value FROM map ORDER BY key")

    def close(self) -> None:
        """Free the map's space early, before the `with` block ends."""
        self._database.close()


@contextmanager
def scratch_map(directory: Path | None = None, *, has_large_values: bool = False) -> Iterator[ScratchMap]:
    """Provide an empty map, backed by a file that has no name and so cannot outlive the process.

    By default, the file is in TMPDIR or /var/tmp; on Windows, no other `directory` is allowed. The `with`
    block raises OSError if the file cannot be read or written.
    """
    # A table without row ids is smaller and faster, but reads a row's whole value to compare its key.
    layout = "" if has_large_values else "WITHOUT ROWID"
    try:
        # Leaving this block removes the name of the file, while SQLite keeps it open.
        with tempfile.NamedTemporaryFile(dir=directory) if directory else nullcontext() as file:
            database = sqlite3.connect(file.name if file else "", check_same_thread=False)
        with closing(database):
            database.executescript(
                f"PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -{CACHE_KIB}; "
                f"BEGIN; CREATE TABLE map (key BLOB PRIMARY KEY, value BLOB) {layout}"
            )
            yield ScratchMap(database)
    except sqlite3.OperationalError as error:
        code = errno.ENOSPC if error.sqlite_errorcode == sqlite3.SQLITE_FULL else errno.EIO
        raise OSError(code, f"cannot use a temporary file: {error}") from None
