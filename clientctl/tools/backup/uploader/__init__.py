"""Keeps a backup current. The overview in `clientctl.tools.backup` describes its tasks."""

from collections.abc import Callable
from contextlib import suppress
from typing import Never

import trio

from clientctl.client import Client
from clientctl.errors import KeyValueError
from clientctl.tools.backup import config
from clientctl.tools.backup.errors import (
    Lost,
    OtherCluster,
    Overtaken,
    Spliced,
    StorageError,
    is_lack_of_space,
)
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.retention import delete_expired
from clientctl.tools.backup.storage import Storage
from clientctl.tools.backup.storage.directory import Directory
from clientctl.tools.backup.times import now_ms
from clientctl.tools.backup.uploader.attachment import Attachment, Start
from clientctl.tools.backup.uploader.clock import SteadyClock
from clientctl.tools.backup.uploader.context import FAILURES, Context, in_thread
from clientctl.tools.backup.uploader.limit_enforcement import SizeLimit
from clientctl.tools.backup.uploader.maintenance import Maintenance
from clientctl.tools.backup.uploader.mark_writer import MarkWriter
from clientctl.tools.backup.uploader.recorder import Recorder
from clientctl.tools.backup.uploader.source import Source
from clientctl.tools.backup.uploader.status import Status
from clientctl.tools.backup.volume import Volume

__all__ = ["OtherCluster", "Uploader"]


class Uploader:
    """Backs up one cluster to one storage. With `new_timeline`, the first cluster that it finds is accepted
    even if it cannot be shown to descend from the existing backup."""

    def __init__(
        self,
        client: Client,
        storage: Storage,
        policy: config.Policy,
        status: Status,
        *,
        new_timeline: bool = False,
        clock: Callable[[], int] = now_ms,
    ) -> None:
        repository = Repository(storage, lambda label, done, total: trio.from_thread.check_cancelled())
        self._client = client
        self._status = status
        volume = Volume(storage) if isinstance(storage, Directory) else None
        steady_clock = SteadyClock(clock, status.say)
        mark_writer = MarkWriter(repository, volume)
        self._context = Context(repository, policy, status, steady_clock, mark_writer, volume=volume)
        self._attachment = Attachment(self._context, new_timeline)
        self._limit = SizeLimit(self._context, self._attachment)

    async def run(self) -> Never:
        """Back up until cancelled. Raises OtherCluster. Other failures are raised only until the cluster's
        timeline is found, because they then point to a wrong setting; later they are retried."""
        self._context.stored_at = trio.current_time()
        try:
            async with trio.open_nursery() as nursery:
                for duty in (self._renew_mark, self._expire, self._limit.run, self._report_age):
                    nursery.start_soon(duty)
                failure = await self._back_up()
                nursery.cancel_scope.cancel()
        finally:
            with trio.move_on_after(config.STOP_WAIT_S, shield=True), suppress(StorageError):
                await in_thread(self._context.mark_writer.leave)
        raise failure

    async def _back_up(self) -> Exception:
        """Back up the cluster, and open a new `Source` after each failure. Return the failure that ends the
        uploader."""
        while True:
            try:
                async with Source.open(self._client) as source:
                    await self._follow(source)
            except FAILURES as error:
                is_starting = self._attachment.timeline is None and not is_lack_of_space(error)
                if isinstance(error, OtherCluster) or is_starting:
                    return error
                # Pause longer if space is lacking, because each attempt makes the cluster send a snapshot.
                pause_max_s = config.AUDIT_S_MAX if is_lack_of_space(error) else config.PAUSE_MAX_S
                await trio.sleep(self._status.failed("resuming", error, pause_max_s, blocks_backup=True))

    async def _follow(self, source: Source) -> None:
        """Record the source's changes, until the cluster at the endpoints may have been replaced."""
        end_error: Exception | None = None
        while end_error is None or isinstance(end_error, Lost | Overtaken | Spliced):
            needs_snapshot = isinstance(end_error, Overtaken | Spliced)
            await self._limit.apply_before_attaching(source)
            start = await self._attachment.attach(source, needs_snapshot=needs_snapshot)
            self._status.succeeded("resuming")
            end_error = await self._record(source, start)
            self._status.ended(end_error)
            await trio.sleep(min(config.PAUSE_MAX_S, self._context.policy.interval_s * config.RESUME_SHARE))

    async def _record(self, source: Source, start: Start) -> Exception:
        tip = start.tip.entry
        self._status.verified(start.verified_ms)
        self._status.say(f"backing up timeline {tip.timeline.number} from revision {tip.revision}")
        recorder = Recorder(self._context, source, start)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Maintenance(self._context, source, recorder, self._limit).run)
            try:
                await recorder.run()
            except FAILURES as error:
                end_error = error
            nursery.cancel_scope.cancel()
        return end_error

    async def _renew_mark(self) -> None:
        """Renew the mark periodically, even while the cluster is down. Otherwise, a restore could take the
        timeline of a copy of the cluster for the only live one."""
        status = self._status
        complete_ms = 0
        while True:
            await trio.sleep(self._context.policy.audit_interval_s)
            has_written = status.complete_ms not in (0, complete_ms)
            complete_ms = status.complete_ms
            try:
                await in_thread(self._context.mark_writer.renew, has_written, trio.current_time())
                status.succeeded("renewing the uploader's mark")
            except StorageError as error:
                status.failed("renewing the uploader's mark", error)

    async def _expire(self) -> None:
        """Apply the retention after each verification, and after each failure of the storage, which may be
        full."""
        context, status = self._context, self._status
        verified_ms = failures = 0
        while True:
            while (status.verified_ms, status.storage_failures) == (verified_ms, failures):
                await status.changed.wait()
            verified_ms, failures = status.verified_ms, status.storage_failures
            if timeline := self._attachment.timeline:
                time_ms = context.clock.now_ms()
                since_stored_s = trio.current_time() - context.stored_at
                try:
                    remaining = await in_thread(
                        delete_expired, context.repository, timeline, context.policy, time_ms, since_stored_s
                    )
                    status.listed([remaining], is_complete=False)
                    status.succeeded("deleting expired objects")
                except StorageError as error:
                    status.failed("deleting expired objects", error)
            await trio.sleep(context.policy.audit_interval_s)

    async def _report_age(self) -> None:
        """Tell the endpoints how old the backup is, for `doctor` and the status pages of proxies."""
        status = self._status
        while True:
            await trio.sleep(min(self._context.policy.interval_s, config.AGE_REPORT_S_MAX))
            for endpoint in self._client.endpoints:
                complete_ms = status.complete_ms
                if not complete_ms and not status.is_lost:
                    if not status.space.is_paused:
                        break
                    complete_ms = status.newest_ms  # the uploader has been paused since it started
                with suppress(KeyValueError):
                    await self._client.report_backup_age(
                        endpoint,
                        max(0, self._context.clock.now_ms() - complete_ms),
                        oldest_ms=status.oldest_ms,
                        missing_bytes=status.missing_bytes,
                        space=status.space,
                    )
