"""Compares a range of keys in a backup with a running cluster, for `clientctl.history.take_back`."""

from trio.to_thread import run_sync

from clientctl.backup.catalog import Timeline
from clientctl.backup.errors import BackupError, Damaged
from clientctl.backup.objects import Segment
from clientctl.backup.replay import Moment, Replay, replayed
from clientctl.backup.repository import Repository
from clientctl.backup.snapshot_file import is_tombstone
from clientctl.client import Client
from clientctl.config import REVERT_BYTES_MAX, REVERT_KEYS_MAX
from clientctl.history import Difference, Differences
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import WatchResponse

Range = tuple[bytes, bytes]
_TOO_LARGE = "take a smaller range, or use `clientctl backup restore`"


async def differences(
    client: Client, repository: Repository, timeline: Timeline, keys: Range, moment: Moment
) -> Differences:
    """Compare the keys at this moment with their present. Raises BackupError or `NotDone`."""
    past, _ = await run_sync(replayed, repository, timeline, moment, lambda replay: _values(replay, keys))
    found, revision = [], 0
    async for page in client.get_pages(*keys):
        revision = revision or page.header.revision
        for pair in page.kvs:
            if (value := past.pop(pair.key, None)) != pair.value:
                found.append(Difference(pair.key, value, pair.value))
        if len(found) > REVERT_KEYS_MAX:
            break
    found += [Difference(key, value, None) for key, value in past.items()]
    if len(found) > REVERT_KEYS_MAX:
        raise BackupError(f"more than {REVERT_KEYS_MAX} keys have changed: {_TOO_LARGE}")
    return Differences(*keys, moment.revision, revision, sorted(found, key=lambda it: it.key))


def before_deletions(repository: Repository, timeline: Timeline, keys: Range) -> list[Moment]:
    """Return the moments that may precede the last deletion in the range, newest first: the one before the
    last recorded deletion, and those before each later gap. Blocks."""
    deleted_at = _last_deletion(repository, timeline, keys)
    ends = [it.last.revision for it in reversed(timeline.spans()[:-1]) if it.last.revision >= deleted_at]
    return [Moment(it) for it in [*ends, deleted_at - 1] if it > 0]


def _last_deletion(repository: Repository, timeline: Timeline, keys: Range) -> int:
    """Return the revision of the newest deletion in the range; 0 if there is none. Blocks."""
    for count, entry in enumerate(reversed(timeline.segments)):
        repository.progress("Searching for the deletion", count, len(timeline.segments))
        if entry.after == entry.revision:
            continue
        try:
            batches = repository.get_record(entry, Segment).batches
        except Damaged:
            timeline = timeline.without({entry.name})
            if timeline.covers(entry.after, entry.revision):
                continue
            raise
        for batch in reversed(batches):
            for event in reversed(WatchResponse.FromString(batch.response).events):
                if event.type == Event.DELETE and _contains(keys, event.kv.key):
                    return event.kv.mod_revision
    return 0


def _values(replay: Replay, keys: Range) -> dict[bytes, bytes]:
    values: dict[bytes, bytes] = {}
    size_bytes = 0
    for revision_key, row in replay.versions():
        pair = KeyValue.FromString(row)
        if _contains(keys, pair.key):
            if (old := values.pop(pair.key, None)) is not None:
                size_bytes -= len(pair.key) + len(old)
            if not is_tombstone(revision_key):
                values[pair.key] = pair.value
                size_bytes += len(pair.key) + len(pair.value)
            if size_bytes > REVERT_BYTES_MAX:
                raise BackupError(f"the range has more than {REVERT_BYTES_MAX >> 20} MiB: {_TOO_LARGE}")
    return values


def _contains(keys: Range, key: bytes) -> bool:
    start, end = keys
    return start <= key and (end == b"\0" or key < end) if end else key == start
