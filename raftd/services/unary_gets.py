"""A node's side of `raftd.serving.frontend.unary_reads`: the gets of a batch share a ReadIndex round and a
transaction."""

from collections.abc import Callable, Sequence
from functools import partial

from raftd import config
from raftd.kv.schema.tables import Reader
from raftd.node.node import Node
from raftd.node.read import Budget, Read, Replies
from raftd.services.response_header import Headers
from raftd.services.writes import Writes
from raftd.serving.frontend.unary_reads import BatchedRead, ReadBatches, end_all
from raftd.shared.errors import PERMISSION_DENIED_ERROR
from raftd.shared.transport.call import Call


class _FirstAnswer:
    """Holds a batch's callback. A batch may become several reads, and only the first of them to finish calls
    it."""

    def __init__(self, on_answered: Callable[[], None]) -> None:
        self.on_answered: Callable[[], None] | None = on_answered


class UnaryGets(ReadBatches):
    """Gets of one key's latest version. `add` takes the key of a linearizable one as the request."""

    def __init__(
        self,
        node: Node,
        writes: Writes,
        headers: Headers,
        quorum_round_trip_s: Callable[[], float],
    ) -> None:
        super().__init__()
        self._quorum_round_trip_s = quorum_round_trip_s
        self._node = node
        self._writes = writes
        self._headers = headers
        self._serializable: list[BatchedRead] | None = None
        """The serializable gets that wait for the end of the poller's round. None until the round's first
        one, which does not wait."""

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
            reads = self._reads(batch, None)
            for read in reads:
                read.linearizable = False
            self._node.read(*reads)
        except Exception as error:
            end_all([call for call, _, _ in batch], error)

    def _network_s(self) -> float:
        return self._quorum_round_trip_s()

    def _execute(self, batch: Sequence[BatchedRead], now: float, on_answered: Callable[[], None]) -> None:
        self._node.read(*self._reads(batch, _FirstAnswer(on_answered)))

    def _reads(self, batch: Sequence[BatchedRead], first_answer: _FirstAnswer | None) -> list[Read[Replies]]:
        by_user: dict[str, list[BatchedRead]] = {}
        for get in batch:
            by_user.setdefault(get[0].user, []).append(get)
        return [
            self._read(user, gets[first : first + config.GETS_PER_BATCH], first_answer)
            for user, gets in by_user.items()
            for first in range(0, len(gets), config.GETS_PER_BATCH)
        ]

    def _read(self, user: str, gets: list[BatchedRead], first_answer: _FirstAnswer | None) -> Read[Replies]:
        """Return one read for several gets. It uses the latest deadline; each client enforces its own."""
        calls, keys = [call for call, _, _ in gets], [key for _, key, _ in gets]
        return Read(
            partial(self._get_all, keys, user),
            partial(self._finish, calls, first_answer),
            count=len(calls),
            deadline=self._writes.deadline(max([call.deadline for call in calls])),
            client=user,
        )

    def _get_all(self, keys: Sequence[bytes], user: str, reader: Reader, budget: Budget) -> Replies:
        return self._node.state_machine.get_all(reader, keys, user)

    def _finish(
        self, calls: list[Call], first_answer: _FirstAnswer | None, answer: Replies | Exception
    ) -> None:
        try:
            self._answer(calls, answer)
        except Exception as error:  # it must not end the node's turn
            end_all(calls, error)
        if first_answer is not None and first_answer.on_answered is not None:
            # Defer the callback. It may start the next batch, which would reenter the read scheduler.
            self._poller.call_soon(first_answer.on_answered)
            first_answer.on_answered = None

    def _answer(self, calls: list[Call], answer: Replies | Exception) -> None:
        if isinstance(answer, Exception):
            end_all(calls, answer)
            return
        fields = self._headers.fields
        for call, body in zip(calls, answer, strict=True):
            call.finish(PERMISSION_DENIED_ERROR.status() if body is None else fields.added_to(body))
