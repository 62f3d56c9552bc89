"""Copies the tables to a file, omitting free pages."""

import os
import tempfile
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import BinaryIO, Final, cast

import google_crc32c
import trio

from raftd import config
from raftd.node.node import Node
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import POLL_S
from raftd.shared.tasks.clock import current_time
from raftd.snapshots.disk_space import missing_bytes
from raftd.store import DiskFull, Store
from raftd.store.files.directory import sync_data
from raftd.store.files.disk_usage import NO_SPACE, disk_full
from raftd.store.snapshot import copy_tables

_PIPE_READ_BYTES = 1 << 20
MERGE_WAIT_S: Final = 300.0
"""How long a copy waits for the change buffer to be merged. A gp3 volume needs a tenth of that at most."""


@dataclass(frozen=True, slots=True)
class Copy:
    """A copy of the tables as of the applied index `last_index`."""

    file: BinaryIO
    size_bytes: int
    crc: int
    """The CRC-32C of the file."""
    last_index: int


def check_disk_space(store: Store) -> None:
    """Raise Status if there is not enough disk space for another copy of the data."""
    if missing := missing_bytes(store, store.data.used_bytes()):
        text = f"raftd: a snapshot needs {(missing >> 20) + 1} MiB more free disk space on the node"
        raise Status(errors.RESOURCE_EXHAUSTED, text)


@contextmanager
def refused_if_full(store: Store) -> Iterator[None]:
    """Raise Status if a copy runs out of space or inodes. The member does not depend on the copy, and keeps
    running."""
    try:
        yield
    except DiskFull as full:
        raise Status(errors.RESOURCE_EXHAUSTED, f"raftd: {full.text}") from full
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        raise Status(errors.RESOURCE_EXHAUSTED, f"raftd: {disk_full(store.directory, error).text}") from error


def write_all(file: BinaryIO, data: bytes) -> None:
    """Write all of `data` to an unbuffered file. A single write may take only a part when the disk fills up.
    Raises OSError."""
    rest = memoryview(data)
    while rest:
        rest = rest[file.write(rest) :]


@asynccontextmanager
async def empty_change_buffer(node: Node, store: Store) -> AsyncIterator[None]:
    """Merge the change buffer, in which flushes collect changed rows, into the tables. Keep it empty, so that
    every release can read a copy that is made meanwhile. Raises Status."""
    await trio.to_thread.run_sync(check_disk_space, store)  # on a full disk, the flush would never finish
    with store.change_buffer.suspended():
        earlier_flush, deadline = node.applier.flush, current_time() + MERGE_WAIT_S
        # A flush that began before the suspension may still add to the buffer, so wait for it to end too.
        while (earlier_flush and earlier_flush is node.applier.flush) or not store.change_buffer.is_empty:
            if current_time() >= deadline:
                raise Status(errors.UNAVAILABLE, "raftd: the tables are still being flushed: retry later")
            await trio.sleep(POLL_S)
        yield


def make_copy(store: Store) -> Copy:
    """Copy the tables to an unnamed temporary file. Raises Status if the disk is too full, lmdb.Error or
    OSError."""
    with refused_if_full(store), ExitStack() as stack:
        file = cast(BinaryIO, stack.enter_context(tempfile.TemporaryFile(dir=store.files, buffering=0)))
        copy = copy_into(store, file)
        stack.pop_all()  # keep the file open for the caller
    return copy


def copy_into(store: Store, file: BinaryIO) -> Copy:
    """Copy the tables to an empty file. Blocks for seconds per GiB. Raises Status if the disk is too full,
    lmdb.Error or OSError."""
    check_disk_space(store)
    read_end, write_end = os.pipe()
    # Close the pipe before joining the other thread, which could otherwise block on it.
    with ThreadPoolExecutor(1) as copier, open(read_end, "rb", buffering=0) as pipe:
        copying = copier.submit(_copy_and_close, store, write_end)
        size_bytes, crc = _write_in_steps(pipe, file)
    return Copy(file, size_bytes, crc, copying.result())


def _copy_and_close(store: Store, descriptor: int) -> int:
    try:
        return copy_tables(store.data, descriptor)
    finally:
        os.close(descriptor)


def _write_in_steps(source: BinaryIO, file: BinaryIO) -> tuple[int, int]:
    """Copy `source` to `file`, syncing in small steps. Return the size and the CRC."""
    size_bytes = crc = unsynced_bytes = 0
    while data := source.read(_PIPE_READ_BYTES):
        write_all(file, data)
        crc = google_crc32c.extend(crc, data)
        size_bytes += len(data)
        unsynced_bytes += len(data)
        if unsynced_bytes >= config.COPY_SYNCED_BYTES:
            sync_data(file.fileno())
            unsynced_bytes = 0
    return size_bytes, crc
