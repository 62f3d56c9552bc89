"""Calls whose result is awaited by a task in this process: the HTTP gateway's calls, and the server's
internal ones."""

import math
from typing import Final

import trio

from raftd.serving.transport.admission import Account
from raftd.shared.http2.chunks import Serialized
from raftd.shared.tasks.containment import report
from raftd.shared.transport.call import Call, Metadata, Start, client_left
from raftd.shared.transport.method import Method

OWN_PEER: Final = "local"
_OWN: Final = Method.unary("own call")


class AwaitedCall(Call):
    """A call that has no connection: the task that runs it gets its reply or status directly."""

    def __init__(self, method: Method, start: Start, metadata: Metadata, peer: str) -> None:
        super().__init__(method, start, metadata, peer)
        self.log_failure = log_unexpected
        self._account = Account()
        """Decides when the call may execute. The base class admits every call at once."""
        self._has_concluded = trio.Event()
        self._tasks: trio.Nursery | None = None

    async def run(self, account: Account | None = None) -> None:
        """Execute the call once `account` has admitted it, and wait until it has its reply or status.
        Cancelling this ends the call."""
        self._account = account or self._account
        async with trio.open_nursery() as self._tasks:
            try:
                self._account.admit(self)
                await self._has_concluded.wait()
            finally:
                self.end(client_left())  # this has no effect if the call has finished

    async def result(self, account: Account | None = None) -> Serialized:
        """Like `run`, but return the reply or raise the status."""
        await self.run(account)
        if self.status is not None:
            raise self.status
        return self.reply or b""

    def _conclude(self) -> None:
        # The account may withhold the result, and execute the call again later. The task then keeps waiting.
        if self._account.release(self):
            self.run_at_end()
            self._has_concluded.set()

    def _nursery(self) -> trio.Nursery:
        assert self._tasks is not None, "the call is not running"
        return self._tasks


def own_call(deadline: float = math.inf, user: str = "") -> Call:
    """Return a placeholder call for `invoke` and for handlers, when this server itself is the caller. It only
    carries the deadline and the user, and is never run."""
    call = AwaitedCall(_OWN, lambda request, call: None, (), OWN_PEER)
    call.deadline, call.user = deadline, user
    return call


async def invoke(start: Start, request: bytes, caller: Call) -> Serialized:
    """Run the implementation of a raw unary method, with the credentials and deadline of `caller`, and return
    its reply. Raises Status."""
    call = AwaitedCall(_OWN, start, caller.received_metadata, caller.peer)
    call.request, call.deadline, call.ticket = request, caller.deadline, caller.ticket
    call.identity, call.user = caller.identity, caller.user
    return await call.result()


def log_unexpected(path: str, error: BaseException) -> None:
    """Log the unexpected exception of a method's implementation."""
    report("handler", error, method=path)
