"""A node's side of `raftd.shared.frontend.unary_reads`: the gets of a batch share a ReadIndex round and a
transaction."""

from collections.abc import Callable, Sequence
from functools import partial

from raftd import config
from raftd.kv.schema.tables import Reader
from raftd.node.node import Node
from raftd.node.read import Budget, Read
from raftd.services.response_header import Headers
from raftd.services.writes import Writes
from raftd.shared.errors import PERMISSION_DENIED_ERROR
from raftd.shared.frontend.unary_reads import BatchedRead, ReadBatches, end_all
from raftd.shared.transport.call import Call


class UnaryGets(ReadBatches):
    """Gets of one key's latest version. `add` takes the key of a linearizable one as the request.

    `written_revision` returns the highest revision of the writes made through this node.
    """

    def __init__(
        self,
        node: Node,
        writes: Writes,
        headers: Headers,
        quorum_round_trip_s: Callable[[], float],
        written_revision: Callable[[], int],
    ) -> None:
        super().__init__()
        self._quorum_round_trip_s = quorum_round_trip_s
        self._node = node
        self._writes = writes
        self._headers = headers
        self._written_revision = written_revision
        self._serializable: list[BatchedRead] | None = None
        """The further serializable gets of this round of the poller, once it has had one."""

    def add_serializable(self, key: bytes, call: Call) -> None:
        """Read a key at once if it is the first of its round, and otherwise with the rest of the round."""
        if self._serializable is None:
            self._serializable = []
            self._poller.call_soon(self._end_round)
            self._execute_serializable([(call, key, False)])
        else:
            self._serializable.append((call, key, False))

    def _end_round(self) -> None:
        batch, self._serializable = self._serializable, None
        if batch:
            self._execute_serializable(batch)

    def _execute_serializable(self, batch: Sequence[BatchedRead]) -> None:
        try:
            reads = self._reads(batch, [])
            for read in reads:
                read.linearizable, read.min_revision = False, self._written_revision()
            self._node.read(*reads)
        except Exception as error:
            end_all([call for call, _, _ in batch], error)

    def _network_s(self) -> float:
        return self._quorum_round_trip_s()

    def _execute(self, batch: Sequence[BatchedRead], now: float, on_answered: Callable[[], None]) -> None:
        self._node.read(*self._reads(batch, [on_answered]))

    def _reads(
        self, batch: Sequence[BatchedRead], unanswered: list[Callable[[], None]]
    ) -> list[Read[list[bytes]]]:
        by_user: dict[str, list[BatchedRead]] = {}
        for get in batch:
            by_user.setdefault(get[0].user, []).append(get)
        return [
            self._read(user, gets[first : first + config.GETS_PER_BATCH], unanswered)
            for user, gets in by_user.items()
            for first in range(0, len(gets), config.GETS_PER_BATCH)
        ]

    def _read(
        self, user: str, gets: list[BatchedRead], unanswered: list[Callable[[], None]]
    ) -> Read[list[bytes]]:
        """Return one read for several gets. It uses the latest deadline; each client enforces its own."""
        calls = [call for call, _, _ in gets]
        return Read(
            partial(self._get_all, [key for _, key, _ in gets], user),
            partial(self._finish, calls, unanswered),
            count=len(calls),
            deadline=self._writes.deadline(max([call.deadline for call in calls])),
            client=user,
        )

    def _get_all(self, keys: Sequence[bytes], user: str, reader: Reader, budget: Budget) -> list[bytes]:
        return self._node.state_machine.get_all(reader, keys, user)

    def _finish(
        self, calls: list[Call], unanswered: list[Callable[[], None]], answer: list[bytes] | Exception
    ) -> None:
        try:
            self._answer(calls, answer)
        except Exception as error:  # it must not end the node's turn
            end_all(calls, error)
        if unanswered:
            # Not from within the read scheduler, which the next batch would reenter.
            self._poller.call_soon(unanswered.pop())

    def _answer(self, calls: list[Call], answer: list[bytes] | Exception) -> None:
        if isinstance(answer, Exception):
            end_all(calls, answer)
            return
        prefix = self._headers.prefix
        for call, body in zip(calls, answer, strict=True):
            call.finish(prefix + body if body else PERMISSION_DENIED_ERROR.status())
