"""A node's side of `raftd.serving.frontend.unary_writes`: all writes travel on one `LeaderLink`."""

from functools import partial
from typing import Final

from raftd.duties.quota import WRITE_OVERHEAD_BYTES
from raftd.node.health import Work
from raftd.node.node import Node
from raftd.peers.links import PeerLinks
from raftd.services.leader_link import OWN_SESSIONS, LeaderLink
from raftd.services.request_decoding import MEMBER_KINDS, check_command, has_new_data
from raftd.services.response_header import Headers
from raftd.services.session_stream import SessionStreams
from raftd.services.writes import Writes
from raftd.serving.frontend.parsing import off_trio_if_large
from raftd.serving.frontend.unary_writes import UnaryWrites
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import REQUEST_BYTES_MAX, REQUEST_TIMEOUT_S
from raftd.shared.session.messages import Kind, Outcome
from raftd.shared.transport.call import Call

FAR_BEHIND_S: Final = 2 * REQUEST_TIMEOUT_S
"""A member that lags this much refuses writes, which would be executed and then time out with an unknown
outcome."""
_REFUSED_FAR_BEHIND: Final = frozenset({Kind.PUT, Kind.TXN, Kind.LEASE_GRANT})
"""Writes that release a lock or renew a token are not refused, because they are useful even without a
reply."""


class SessionWrites(UnaryWrites):
    """Executes clients' writes exactly once, on leaders and followers alike. `run` must be running."""

    def __init__(
        self, node: Node, links: PeerLinks, writes: Writes, streams: SessionStreams, headers: Headers
    ) -> None:
        self._link = LeaderLink(node, links, streams.member_stream, {OWN_SESSIONS: "true"})
        super().__init__(self._link.pipeline)
        self._node = node
        self._links = links
        self._writes = writes
        self._streams = streams
        self._headers = headers

    def write(self, kind: Kind, request: bytes, call: Call) -> None:
        """Execute a write, and finish its call. Raises Status.

        Normally the write goes straight into its user's session, and only the leader validates it. In two
        cases this node validates the write first, in a task: without a leader, so that an invalid write fails
        at once; and if the write may exceed this node's own limits, which can differ from the leader's.
        """
        if (
            kind in _REFUSED_FAR_BEHIND
            and self._node.is_out_of_rotation
            and self._node.health.ages_s.get(Work.COMMIT, 0.0) > FAR_BEHIND_S
        ):
            raise errors.out_of_rotation(self._node.health.condition).with_outcome(Outcome.NOT_DONE)
        if self._node.has_leader and len(request) <= REQUEST_BYTES_MAX and self._may_fit(request):
            self.add(kind, request, call)
        else:
            call.spawn(partial(self._validate, kind, request), lambda _: self.add(kind, request, call))

    async def _validate(self, kind: Kind, request: bytes) -> None:
        if kind in MEMBER_KINDS:
            return
        try:
            await off_trio_if_large((request,), check_command, kind, request, self._writes.limits)
        except Status as refused:
            raise refused.with_outcome(Outcome.NOT_DONE) from None
        quota = self._streams.quota
        if quota is None or self._may_fit(request):
            return
        is_new = await off_trio_if_large((request,), has_new_data, kind, request)
        if is_new and not all(await quota.admit([WRITE_OVERHEAD_BYTES + len(request)])):
            raise errors.NO_SPACE.not_done()

    def _may_fit(self, request: bytes) -> bool:
        """False if a write exceeds a follower's quota, which may be lower than the one that the leader
        enforces."""
        quota = self._streams.quota
        return quota is None or self._node.is_leader or len(request) <= quota.left_bytes

    def _deadline(self, deadline: float) -> float:
        return self._writes.deadline(deadline)

    def _timeout_error(self) -> errors.Error:
        return errors.TIMEOUT if self._node.has_leader else errors.NO_LEADER

    def _complete_reply(self, body: bytes, peer: str) -> bytes:
        return self._headers.complete(body)

    async def run(self) -> None:
        """Send the writes to whichever node leads, until cancelled."""
        await self._link.run()
