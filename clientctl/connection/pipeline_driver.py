"""Connects a client's pipeline to a server's session stream, and fails over to the next server."""

from collections.abc import Mapping

import trio

from clientctl.connection.detour import Detour
from clientctl.connection.fork_detection import Seen, lineage_at
from clientctl.connection.hedged_reads import HedgedReads
from clientctl.connection.leader_check import LeaderCheck
from clientctl.connection.link import Link
from clientctl.connection.shared_link import DIAL_TIMED_OUT, SharedLink
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.lineage import CLUSTER_METADATA, differ
from raftd.shared.pb.session_pb2 import NotLeader
from raftd.shared.session.driver import SESSION_STREAM, Attempt, keep_driving
from raftd.shared.session.messages import failure_fields
from raftd.shared.session.pipeline import DriveResult, Pipeline
from raftd.shared.session.session import Session


class PipelineDriver:
    """Opens session streams from one task, `run`, but only while operations are pending.

    `lacks_sessions` becomes permanently true if a server has no session stream (etcd). By then all pending
    operations have failed as not done with UNIMPLEMENTED, and callers use unary calls on `link` instead.
    """

    def __init__(self, link: SharedLink, pipeline: Pipeline, session: Session, seen: Seen) -> None:
        self.lacks_sessions = False
        self.link = link
        self.leader_check = LeaderCheck(link, pipeline)
        self._detour = Detour(link, pipeline)
        link.on_dial_failed = self._detour.on_failed
        self._hedges = HedgedReads(link, pipeline, seen)
        self._address = ""
        """The address of `_current_link`."""
        self._cluster_id = 0
        """The cluster of `_current_link`, or 0 if its server has not been asked."""
        self._pipeline = pipeline
        self._session = session
        self._seen = seen
        self._wakeup = trio.Event()
        self._current_link: Link | None = None
        self._attempt_scope = trio.CancelScope()
        """Cancelled when `_current_link` is replaced."""
        link.on_replaced = lambda: self._attempt_scope.cancel()
        self._replies_before = 0
        """The pipeline's `replies_served` when the current stream was opened."""

    @property
    def _has_served(self) -> bool:
        return self._pipeline.replies_served > self._replies_before

    def timeout_cause(self) -> Status:
        """Return why an operation has timed out."""
        if self.leader_check.is_leaderless:
            return errors.NO_LEADER.status()
        if self._pipeline.is_connected and (self._has_served or not self.link.has_met_no_leader):
            text = self._pipeline.unavailable_reason or f"no answer from {self.link.address}"
            return Status(errors.UNAVAILABLE, text)
        return self.link.last_error or Status(errors.UNAVAILABLE, f"no connection to {self.link.address} yet")

    def wake(self) -> None:
        """Connect if necessary. Call this before adding an operation to the pipeline."""
        self._wakeup.set()
        self.leader_check.wake()
        self._hedges.wake()

    async def run(self) -> None:
        """Drive the pipeline until cancelled, or until a server has no sessions."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._detour.run)
            nursery.start_soon(self._hedges.run)
            await keep_driving(self._pipeline, self)
            nursery.cancel_scope.cancel()

    async def next_attempt(self) -> Attempt:
        if len(self._pipeline) == 0:
            await self._wakeup.wait()
        self._wakeup = trio.Event()
        self._current_link = link = await self.link.get()
        self._attempt_scope, writes = trio.CancelScope(), self.link.writes
        self._replies_before = self._pipeline.replies_served
        self._address, self._cluster_id = self.link.address, 0
        metadata = {**await self._adopt_lineage(link), **self._detour.metadata}
        stream = link.stream(SESSION_STREAM, metadata=metadata or None)
        return Attempt(
            writes.counting(stream),
            self._attempt_scope,
            leave_when_unavailable=self.link.has_several_addresses,
        )

    async def _adopt_lineage(self, link: Link) -> Mapping[str, str]:
        """If the server belongs to another lineage than the client has seen, drop the old session and
        revisions. Return metadata that names the lineage, so that the stream is refused if the server is
        replaced in the meantime. Raises Status."""
        session, seen = self._session, self._seen
        if not (session.cluster_id or seen.cluster_id) or (lineage := await lineage_at(link)) is None:
            return {}
        if differ(session.cluster_id, lineage.id):
            session.abandon()
        if differ(seen.cluster_id, lineage.id):
            self._pipeline.drop_min_revisions()
        seen.on_lineage(lineage.id)
        self._cluster_id = lineage.id
        return {CLUSTER_METADATA: str(lineage.id)}

    async def on_attempt_ended(self, result: DriveResult) -> bool:
        assert self._current_link is not None, "the shared link never fails to return one"
        if self._has_served:  # `result` does not show this if the client has left the stream
            self.link.served()
        if result.not_leader is None:
            self._report_end(self._current_link, result)
        else:
            try:
                await self._on_redirect(self._current_link, result.not_leader)
            except Status as error:
                self._report_end(self._current_link, DriveResult(error=error))
        return not self.lacks_sessions

    async def _on_redirect(self, link: Link, redirect: NotLeader) -> None:
        """Move to the leader, or stay and have this node relay. Raises Status."""
        self.link.reached()
        redirect.has_pending = False  # this field would make redirects to one leader compare unequal
        # The server is not asked for its cluster while the session has none. If the session has a cluster
        # now, it is therefore this server's.
        cluster_id = self._cluster_id or self._session.cluster_id
        if not cluster_id and redirect.client_urls and (lineage := await lineage_at(link)) is not None:
            cluster_id = lineage.id
        leader = self.link.leader_in(redirect, cluster_id)
        if not self._detour.begins_with(redirect, leader):
            self.link.not_leader(link, redirect, leader)

    def _report_end(self, link: Link, end: DriveResult) -> None:
        """Report how the stream ended to the link, which chooses the next server accordingly."""
        if self._attempt_scope.cancel_called or (
            end.error is not None and end.error.code == errors.UNAVAILABLE
        ):
            self._detour.on_failed(self._address)
        if end.unavailable:
            self.link.failed(link, Status(errors.UNAVAILABLE, "the server is temporarily unavailable"))
        elif end.error is None:
            self.link.failed(link, Status(errors.UNAVAILABLE, "the session stream has ended"))
        elif end.error.code == errors.UNIMPLEMENTED:
            self.lacks_sessions = True
            self._pipeline.shut(errors.UNIMPLEMENTED, end.error.text)
        else:
            # A certificate that one server denies may be good at another, such as a proxy.
            is_denied = end.error.code == errors.PERMISSION_DENIED and self.link.has_tried_all
            self.link.failed(link, end.error)
            if is_denied or end.error.code == errors.INVALID_ARGUMENT:  # a wrong user name or password
                self._pipeline.end_all(*failure_fields(end.error))
            elif self.link.dial_timed_out:
                self._pipeline.end_all(*failure_fields(DIAL_TIMED_OUT.status()))
