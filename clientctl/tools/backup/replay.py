"""Rebuilds the database at a point in time from a snapshot and segments.

No server takes part, so no lease can expire during the replay. All functions block, and raise BackupError, or
OSError if a local file fails.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from struct import Struct
from typing import Final

from google.protobuf.message import DecodeError

from clientctl.files.output_file import move_into_place, sync
from clientctl.tools.backup import snapshot_file
from clientctl.tools.backup.catalog import Timeline, by_position, is_complete_by
from clientctl.tools.backup.config import ENDED_TTL_MIN_S, HEARTBEAT_S, LEASE_SEARCH_SEGMENTS, UNKNOWN_TTL_S
from clientctl.tools.backup.errors import BackupError, Damaged
from clientctl.tools.backup.moments import Moment
from clientctl.tools.backup.objects import SEGMENT, SNAPSHOT, Entry, Row, Segment
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.scratch import scratch_directory
from clientctl.tools.backup.snapshot_file import SnapshotFile, is_tombstone, revision_of, rows_of, shortened
from raftd.shared.bolt.reader import NotBolt
from raftd.shared.bolt.scratch_map import scratch_map
from raftd.shared.etcd.lock_recipe import is_lock_key
from raftd.shared.first_revision import REACHED_KEY
from raftd.shared.lineage import SNAPSHOT_KEY, Lineage
from raftd.shared.pb.kv_pb2 import KeyValue
from raftd.shared.pb.rpc_pb2 import WatchResponse

_ROWS_PER_PROGRESS: Final = 4096
_ATTACHMENT: Final = Struct("qqq?")
"""A key's lease id, the lease's TTL (0 if unknown), when the key was written, and whether the key belongs to
a lock."""


@dataclass(frozen=True, slots=True)
class Restored:
    revision: int
    seen_ms: int
    """When the uploader last saw the cluster at this revision."""
    stale_auth_ms: int | None
    """None if the users and roles are those of the restored moment. If the backup lacks these, the time of
    the earlier snapshot from which they were taken."""
    guessed_ttls: dict[int, int]
    """The guessed TTL, by lease id, of each lease for which the backup shows neither the TTL nor when it
    ended."""
    bypassed: list[Damaged]


class Replay:
    """One attempt to replay, from the objects that `Timeline.chain` selects. Raises Damaged."""

    def __init__(
        self, repository: Repository, timeline: Timeline, moment: Moment, scratch: Path, stack: ExitStack
    ) -> None:
        self._repository = repository
        self._timeline = timeline
        self._moment = moment
        self._scratch = scratch
        self._stack = stack
        self._open_files: dict[str, SnapshotFile] = {}
        self.base, self._segments = timeline.chain(moment.revision, moment.time_ms)
        self._base_file = self._open(self.base)
        earlier = (segment for segment in timeline.segments if segment.revision <= moment.revision)
        # The last object that recorded leases and users before the moment.
        self._last_observation = max(
            [self.base, *(entry for entry in earlier if is_complete_by(entry, moment.time_ms))],
            key=by_position,
        )
        self._seen_ms = self._last_observation.end_ms
        self._ttls = self._base_file.leases()
        """The TTLs that were recorded around the row that `versions` has last yielded."""
        self._written_ms = self.base.end_ms
        """Roughly when the row that `versions` has last yielded was written."""

    def versions(self) -> Iterator[Row]:
        """Yield all versions up to the moment, in order. A replay allows only one call of either this method
        or `write`."""
        row = None
        size_bytes = 0
        try:
            for count, row in enumerate(self._base_file.take_versions()):
                size_bytes += len(row[1])
                if not count % _ROWS_PER_PROGRESS:
                    self._repository.progress("Reading the snapshot", size_bytes, self._base_file.size_bytes)
                yield row
            last_revision = self._base_file.revision(row)
        except NotBolt as error:
            raise Damaged(self.base.name, f"is damaged: {error}") from None
        if last_revision != self.base.revision:
            raise Damaged(self.base.name, f"is misnamed: it holds revision {last_revision}")
        previous_ttls = self._ttls
        recorded_ms = self.base.end_ms
        records = self._repository.get_records(self._segments, Segment)
        for count, (entry, read_segment) in enumerate(zip(self._segments, records, strict=True)):
            self._repository.progress("Replaying the changes", count, len(self._segments))
            segment = read_segment()
            segment_ttls = {lease: ttl_s for lease, ttl_s in segment.leases.items() if ttl_s}
            self._ttls = previous_ttls | segment_ttls
            previous_ttls = segment_ttls
            # If more than a heartbeat interval lies between two objects, the uploader was down, and saw the
            # changes later than they were made.
            self._written_ms = min(entry.begin_ms, recorded_ms + int(1000 * HEARTBEAT_S))
            yield from self._rows_of_segment(entry, segment, last_revision)
            last_revision, recorded_ms = entry.revision, entry.end_ms

    def _rows_of_segment(self, entry: Entry, segment: Segment, after_revision: int) -> Iterator[Row]:
        """Yield a segment's rows after a revision, up to the moment."""
        revision, last_revision = entry.after, self._moment.revision
        for batch in segment.batches:
            try:
                events = WatchResponse.FromString(batch.response).events
            except DecodeError:
                raise Damaged(entry.name, "is damaged: its events cannot be read") from None
            for row in rows_of(events):
                previous = revision
                revision = revision_of(row[0])
                if not previous <= revision <= previous + 1:
                    raise Damaged(entry.name, f"is damaged: revision {revision} follows {previous}")
                if revision > last_revision:
                    return
                if revision > after_revision:
                    self._seen_ms = max(self._seen_ms, batch.seen_ms)
                    yield row
        if revision != entry.revision:
            raise Damaged(entry.name, f"is misnamed: it ends at revision {revision}")

    def write(self, path: Path, reached: int = 0) -> tuple[int, int | None, dict[int, int]]:
        """Write the moment as a snapshot. Return `Restored.seen_ms`, `stale_auth_ms` and `guessed_ttls`.
        `reached` is the highest revision in the whole backup."""
        guessed_ttls: dict[int, int] = {}
        attachments = self._stack.enter_context(scratch_map())

        def versions() -> Iterator[Row]:
            has_leases = False
            for row in self.versions():
                pair = KeyValue.FromString(row[1])
                if pair.lease and not is_tombstone(row[0]):
                    ttl_s = self._ttls.get(pair.lease, 0)
                    packed = _ATTACHMENT.pack(pair.lease, ttl_s, self._written_ms, is_lock_key(pair))
                    attachments.put(shortened(pair.key), packed)
                    has_leases = True
                elif has_leases:
                    attachments.delete(shortened(pair.key))
                yield row

        def leases() -> Iterator[Row]:
            """Yield the lease rows, after `versions` has been consumed. They include the lease of every key,
            even if no poll of the uploader has seen that lease."""
            if self._last_observation is self.base:
                ttls = self._base_file.leases()
            else:
                ttls = self._repository.get_record(self._last_observation, Segment).leases
            first_keys: dict[int, tuple[int, bytes]] = {}
            leases_with_data = set[int]()
            for key, packed in attachments.items():
                lease, ttl_s, written_ms, is_lock = _ATTACHMENT.unpack(packed)
                ttls[lease] = ttls.get(lease) or ttl_s
                if not ttls[lease]:
                    first_keys[lease] = min(first_keys.get(lease, (written_ms, key)), (written_ms, key))
                    if not is_lock:
                        leases_with_data.add(lease)
            ttls |= self._search_ttls({lease for lease, ttl_s in ttls.items() if not ttl_s})
            ttls |= self._lifetimes({lease: first for lease, first in first_keys.items() if not ttls[lease]})
            ttls |= {
                lease: ENDED_TTL_MIN_S for lease in first_keys.keys() - leases_with_data if not ttls[lease]
            }
            # The remaining leases may hold data, which would be deleted if the guessed TTL were too short.
            longest_s = max([UNKNOWN_TTL_S, *ttls.values()])
            guessed_ttls.update({lease: longest_s for lease, ttl_s in ttls.items() if not ttl_s})
            yield from snapshot_file.lease_rows(ttls | guessed_ttls)

        auth_snapshot = self._auth_snapshot()
        auth_file = (
            self._base_file if auth_snapshot in (None, self.base) else self._open(auth_snapshot or self.base)
        )
        buckets: dict[bytes, Iterable[Row]] = {
            name: self._base_file.rows(name) for name in self._base_file.buckets()
        }
        buckets |= {name: auth_file.rows(name) for name in snapshot_file.AUTH_BUCKETS}
        buckets |= {snapshot_file.VERSIONS: versions(), snapshot_file.LEASES: leases()}
        buckets[snapshot_file.META] = self._meta_rows(reached)
        snapshot_file.write_snapshot(path, buckets)
        return self._seen_ms, None if auth_snapshot else self.base.end_ms, guessed_ttls

    def _meta_rows(self, reached: int) -> list[Row]:
        """Return the base's bucket `meta`, from which a restored cluster learns its ancestors and the
        revision of the fork."""
        rows = dict(self._base_file.rows(snapshot_file.META))
        lineage = self._base_file.lineage(self.base.revision)
        if lineage is None and self._timeline.origin:  # the servers were upgraded after the base was taken
            lineage = Lineage(self._timeline.id.cluster_id)
        if lineage:
            rows[SNAPSHOT_KEY] = lineage.encode(self._moment.revision)
        # etcd writes this row. With it, a restore would take the file for a migration from etcd, and would
        # not bump the revision.
        rows.pop(b"consistent_index", None)
        rows[REACHED_KEY] = max(reached, self._moment.revision).to_bytes(8)
        return sorted(rows.items())

    def _search_ttls(self, leases: set[int]) -> dict[int, int]:
        """Search later segments, the base snapshot and the next snapshot for the TTLs of these leases. Return
        the TTLs that are found."""
        found_ttls: dict[int, int] = {}

        def take(ttls: dict[int, int]) -> None:
            found_ttls.update({lease: ttls[lease] for lease in leases if ttls.get(lease)})
            leases.difference_update(found_ttls)

        later = [
            entry for entry in self._timeline.entries if entry.position > self._last_observation.position
        ]
        consecutive_misses = 0
        for entry in later:
            if entry.kind != SEGMENT:
                continue
            if not leases or consecutive_misses == LEASE_SEARCH_SEGMENTS:
                break
            with suppress(Damaged):
                ttls = self._repository.get_record(entry, Segment).leases
                consecutive_misses = consecutive_misses + 1 if leases.isdisjoint(ttls) else 0
                take(ttls)
        if leases:
            take(self._base_file.leases())
        if leases and (snapshot := next((entry for entry in later if entry.kind == SNAPSHOT), None)):
            with suppress(Damaged, NotBolt):
                take(self._open(snapshot).leases())
        return found_ttls

    def _lifetimes(self, first_keys: Mapping[int, tuple[int, bytes]]) -> dict[int, int]:
        """Return the approximate lifetime in seconds of each lease whose end the backup shows. `first_keys`
        maps each lease to the time at which its oldest key was written, and that key."""
        if not first_keys:
            return {}
        lifetimes: dict[int, int] = {}
        leases_by_key = {key: lease for lease, (_, key) in first_keys.items()}
        detached_leases = set[int]()
        later = [entry for entry in self._timeline.segments if entry.revision > self._moment.revision]
        with suppress(Damaged, DecodeError):
            for entry in later[:LEASE_SEARCH_SEGMENTS]:
                segment = self._repository.get_record(entry, Segment)
                for batch in segment.batches:
                    for event in WatchResponse.FromString(batch.response).events:
                        lease = leases_by_key.get(shortened(event.kv.key), event.kv.lease)
                        if lease != event.kv.lease and event.kv.mod_revision > self._moment.revision:
                            detached_leases.add(lease)
                # A lease has ended if its key is detached and the segment does not list the lease. One sign
                # is not enough, because a lease can outlive its keys, and a poll can have failed.
                for lease in detached_leases - segment.leases.keys() - lifetimes.keys():
                    lived_s = math.ceil((entry.end_ms - first_keys[lease][0]) / 1000)
                    lifetimes[lease] = max(ENDED_TTL_MIN_S, lived_s)
        return lifetimes

    def _auth_snapshot(self) -> Entry | None:
        """Return a snapshot with the users and roles of the moment. Only snapshots have passwords."""
        wanted_auth = self._last_observation.auth
        if wanted_auth in (0, self.base.auth):
            return self.base
        later = (snapshot for snapshot in self._timeline.snapshots if snapshot.position > self.base.position)
        return next((entry for entry in later if entry.auth == wanted_auth), None)

    def _open(self, entry: Entry) -> SnapshotFile:
        if entry.digest in self._open_files:
            return self._open_files[entry.digest]
        path = self._scratch / entry.digest
        self._stack.callback(path.unlink, missing_ok=True)
        self._repository.get_file(entry, path)
        try:
            return self._open_files.setdefault(entry.digest, self._stack.enter_context(SnapshotFile(path)))
        except NotBolt as error:
            raise Damaged(entry.name, f"is damaged: {error}") from None


def replayed[Value](
    repository: Repository,
    timeline: Timeline,
    moment: Moment,
    consume: Callable[[Replay], Value],
    scratch: Path | None = None,
) -> tuple[Value, list[Damaged]]:
    """Call `consume` with a replay of the moment. If an object turns out to be damaged, start over without
    it. Return the result of `consume`, and the errors of the objects that were left out."""
    bypassed: list[Damaged] = []
    with scratch_directory(scratch) as directory:
        while True:
            usable = timeline.without({entry.name for entry in bypassed})
            try:
                with ExitStack() as stack:
                    return consume(Replay(repository, usable, moment, Path(directory), stack)), bypassed
            except Damaged as damaged:
                bypassed.append(damaged)
            except BackupError as error:
                raise type(error)("; ".join(map(str, [*bypassed, error]))) from None


def restore(
    repository: Repository, timeline: Timeline, moment: Moment, path: Path, reached: int = 0
) -> Restored:
    """Write the moment to a new file, which appears only once it is complete. For `reached`, see
    `Replay.write`."""
    with scratch_directory(path.parent) as directory:
        partial_path = Path(directory) / "restored"
        facts, bypassed = replayed(
            repository,
            timeline,
            moment,
            lambda replay: replay.write(partial_path, reached),
            partial_path.parent,
        )
        partial_path.chmod(0o600)
        sync(partial_path)
        move_into_place(partial_path, path)
    return Restored(moment.revision, *facts, bypassed)
