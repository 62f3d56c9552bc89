"""Compresses and checksums objects on their way to and from a storage. All methods block."""

import gzip
import hashlib
import io
import tempfile
import threading
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import IO, Final

import msgspec

from clientctl.tools.backup.catalog import Timeline, timelines_of
from clientctl.tools.backup.config import CHUNK_BYTES, COMPRESSION_LEVEL, READ_AHEAD_BYTES_MAX
from clientctl.tools.backup.errors import Damaged, StorageError
from clientctl.tools.backup.objects import DIGEST_DIGITS, MARKS, Check, Entry, Mark, Segment
from clientctl.tools.backup.storage import Storage

_GZIP_WINDOW_BITS: Final = 16 + zlib.MAX_WBITS

Progress = Callable[[str, int, int], None]
"""Called with a step's label, the work done and the total. It may raise to abort."""


class Repository:
    """Reads and writes a backup's objects in a `Storage`. Methods may raise StorageError. Those that read
    raise Damaged."""

    def __init__(self, storage: Storage, progress: Progress = lambda label, done, total: None) -> None:
        self.storage = storage
        self.progress = progress
        self.stored_bytes = 0
        """The total size of the objects that this instance has stored."""

    def timelines(self) -> list[Timeline]:
        """Return all timelines, oldest first."""
        # List the marks first, so that no mark refers to an object that is newer than the listing of entries.
        marks = self.marks()
        return timelines_of(self.entries(), marks)

    def entries(self, folder: str = "", start: str = "") -> list[Entry]:
        """Return the objects that `Storage.list` finds with these arguments."""
        return list(
            filter(None, (Entry.parse(*name_and_size) for name_and_size in self.storage.list(folder, start)))
        )

    def marks(self) -> list[Mark]:
        return list(filter(None, (Mark.parse(name) for name, _ in self.storage.list(MARKS))))

    def delete(self, names: Sequence[str]) -> None:
        for count, name in enumerate(names):
            self.progress("Deleting objects", count, len(names))
            self.storage.delete(name)

    def put_mark(self, mark: Mark) -> None:
        self.storage.write(mark.name, io.BytesIO())

    def put_record(self, entry: Entry, record: Segment | Check) -> Entry:
        """Store a record, and return its entry with digest and size."""
        packed = gzip.compress(msgspec.msgpack.encode(record), COMPRESSION_LEVEL, mtime=0)
        return self._put(entry, io.BytesIO(packed))

    def put_file(self, entry: Entry, path: Path, *, deletes: bool = False) -> Entry:
        """Like `put_record`, for a file of any size. With `deletes`, the local file is deleted once it is
        compressed."""
        with tempfile.TemporaryFile(dir=path.parent) as packed:
            with (
                path.open("rb") as source,
                gzip.GzipFile("", "wb", COMPRESSION_LEVEL, packed, mtime=0) as compressor,
            ):
                while chunk := source.read(CHUNK_BYTES):
                    compressor.write(chunk)
                    self.progress("Compressing the snapshot", source.tell(), path.stat().st_size)
            if deletes:
                path.unlink()
            return self._put(entry, packed)

    def get_record[Record: (Segment, Check)](self, entry: Entry, kind: type[Record]) -> Record:
        return _decode_record(entry, kind, partial(self._fetch, entry))

    def get_records[Record: (Segment, Check)](
        self, entries: Sequence[Entry], kind: type[Record]
    ) -> Iterator[Callable[[], Record]]:
        """Yield a function for each entry, which returns its record or raises as `get_record` does. The next
        objects are fetched meanwhile."""
        prefetched = deque[tuple[Entry, Callable[[], bytes]]]()
        prefetched_bytes = 0
        for entry in entries:
            while prefetched and (
                len(prefetched) == self.storage.parallel_reads
                or prefetched_bytes + entry.size_bytes > READ_AHEAD_BYTES_MAX
            ):
                oldest, fetched = prefetched.popleft()
                prefetched_bytes -= oldest.size_bytes
                yield partial(_decode_record, oldest, kind, fetched)
            fetch = partial(self._fetch, entry)
            prefetched.append((entry, _fetch_in_thread(fetch) if self.storage.parallel_reads > 1 else fetch))
            prefetched_bytes += entry.size_bytes
        yield from (partial(_decode_record, oldest, kind, fetched) for oldest, fetched in prefetched)

    def _fetch(self, entry: Entry) -> bytes:
        packed = io.BytesIO()
        self.check(entry, packed.write)
        return packed.getvalue()

    def get_file(self, entry: Entry, path: Path) -> None:
        """Unpack an object as it arrives, so that it needs no second file."""
        decompressor, received_bytes = zlib.decompressobj(_GZIP_WINDOW_BITS), 0

        def receive(chunk: bytes) -> None:
            nonlocal received_bytes
            received_bytes += len(chunk)
            while not decompressor.eof and (unpacked := decompressor.decompress(chunk, CHUNK_BYTES)):
                file.write(unpacked)
                chunk = decompressor.unconsumed_tail
                self.progress("Fetching the snapshot", received_bytes, entry.size_bytes)

        try:
            with path.open("wb") as file:
                self.check(entry, receive)
        except zlib.error as error:
            self.check(entry)  # if the checksum is wrong too, report that instead
            raise Damaged(entry.name, f"is damaged: {error}") from None
        if not decompressor.eof:
            raise Damaged(entry.name, "is damaged: it is truncated")

    def check(self, entry: Entry, receive: Callable[[bytes], object] = len) -> None:
        """Pass an object's chunks to `receive`, and then compare its checksum with its name."""
        if _digest(self.storage.read(entry.name), receive) != entry.digest:
            raise Damaged(entry.name, "is damaged: its checksum does not match")

    def _put(self, entry: Entry, packed: IO[bytes]) -> Entry:
        """Store an object and read it back, because not every S3 server checks what it receives."""
        packed.seek(0)
        digest = _digest(iter(partial(packed.read, CHUNK_BYTES), b""))
        entry = replace(entry, digest=digest, size_bytes=packed.tell())
        packed.seek(0)
        self.storage.write(entry.name, packed)
        self.stored_bytes += entry.size_bytes
        try:
            self.check(entry)
        except Damaged as damaged:
            with suppress(StorageError):
                self.storage.delete(entry.name)
            raise StorageError(f"an upload failed: {damaged}") from None
        return entry


def _fetch_in_thread(fetch: Callable[[], bytes]) -> Callable[[], bytes]:
    """Start `fetch` in a thread, and return a function that waits for its result."""
    fetched = Future[bytes]()

    def run() -> None:
        try:
            fetched.set_result(fetch())
        except Exception as error:
            fetched.set_exception(error)

    try:
        # Python would wait for an executor's threads at its exit, so a hung storage would delay Ctrl-C.
        threading.Thread(target=run, name="backup reader", daemon=True).start()
    except RuntimeError:  # the system has no thread to spare
        return fetch
    return fetched.result


def _decode_record[Record: (Segment, Check)](
    entry: Entry, kind: type[Record], fetch: Callable[[], bytes]
) -> Record:
    packed = fetch()
    try:
        return msgspec.msgpack.decode(gzip.decompress(packed), type=kind)
    except (gzip.BadGzipFile, EOFError, zlib.error, msgspec.DecodeError) as error:
        raise Damaged(entry.name, f"is not in a format that this release can read ({error})") from None


def _digest(chunks: Iterable[bytes], receive: Callable[[bytes], object] = len) -> str:
    digest = hashlib.sha256()
    for chunk in chunks:
        digest.update(chunk)
        receive(chunk)
    return digest.hexdigest()[:DIGEST_DIGITS]
