"""Writes while a member runs a release without `Peer.Commands`, the last of which is 490e3d1.

They are forwarded one by one, without a session, as changes of users are. So a failover can leave their
outcome unknown.
"""

from functools import partial

from raftd.services.leader_link import LEADER_TOO_OLD
from raftd.services.request_decoding import assign_lease_id
from raftd.services.session_writes import SessionWrites
from raftd.shared import errors
from raftd.shared.session.messages import Kind, Outcome, Result
from raftd.shared.transport.call import Call


class WritesWithFallback(SessionWrites):
    def write(self, kind: Kind, request: bytes, call: Call) -> None:
        if self._links.all_take_commands:
            super().write(kind, request, call)
        else:
            call.spawn(partial(self._write_for_old_members, kind, request, call))

    async def _write_for_old_members(self, kind: Kind, request: bytes, call: Call) -> bytes:
        await self._validate(kind, request)
        return await self.write_without_session(
            kind, assign_lease_id(kind, request), call.deadline, call.user
        )

    def _on_failed(self, kind: Kind, request: bytes, call: Call, result: Result) -> None:
        if not LEADER_TOO_OLD.matches(result):
            super()._on_failed(kind, request, call, result)
        elif result.outcome == Outcome.NOT_DONE:
            call.spawn(partial(self._write_for_old_members, kind, request, call))
        else:  # an earlier leader may have executed it, and a write without a session could repeat that
            call.finish(errors.LEADER_CHANGED.unknown())
