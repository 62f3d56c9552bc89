"""What `clientctl.folders` and `clientctl.history` need of a client."""

from abc import abstractmethod

from clientctl.internal.pagination import PagedReads
from raftd.shared.pb.rpc_pb2 import TxnRequest, TxnResponse


class Keys(PagedReads):
    """Reads and writes keys: a `Client`, or whoever has the requests answered in another way."""

    @abstractmethod
    async def execute_txn(self, request: TxnRequest, *, timeout: float | None = None) -> TxnResponse:
        """Do a transaction."""
