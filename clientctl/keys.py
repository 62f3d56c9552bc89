"""The client interface that `clientctl.folders` and `clientctl.history` depend on."""

from abc import abstractmethod

from clientctl.arguments.durations import Duration as Duration
from clientctl.connection.pagination import PagedReads
from raftd.shared.pb.rpc_pb2 import TxnRequest, TxnResponse


class Keys(PagedReads):
    """Reads and writes keys. Implemented by `Client`, and by servers that execute the requests themselves."""

    @abstractmethod
    async def execute_txn(self, request: TxnRequest, *, timeout: Duration | None = None) -> TxnResponse:
        """Execute a transaction request."""
