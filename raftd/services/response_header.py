"""Fills in the response header. A stored result has only the revision; the node that replies adds the cluster
id, member id and term."""

from raftd.node.node import Node
from raftd.shared.http2.chunks import Chunks, Serialized
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.fast_codec import NodeFields, node_fields_of


class Headers:
    """Adds this node's header fields to serialized replies."""

    def __init__(self, node: Node, cluster_id: int, node_id: int) -> None:
        self._node = node
        self.cluster_id = cluster_id
        self._node_id = node_id
        self._term = -1
        """The term for which `_fields` was encoded."""
        self._fields = NodeFields(b"")

    @property
    def fields(self) -> NodeFields:
        if self._term != self._node.term:
            self._term = self._node.term
            self._fields = node_fields_of(self.cluster_id, self._node_id, self._term)
        return self._fields

    def complete(self, body: bytes) -> bytes:
        return self.fields.added_to(body)

    def complete_any(self, body: Serialized) -> Serialized:
        """Like `complete`, for a body that may be in chunks. Only the first is copied."""
        if isinstance(body, bytes):
            return self.complete(body)
        return Chunks([self.complete(body.pieces[0]), *body.pieces[1:]])

    def header(self, revision: int = 0) -> rpc_pb2.ResponseHeader:
        return rpc_pb2.ResponseHeader(
            cluster_id=self.cluster_id,
            member_id=self._node_id,
            revision=revision,
            raft_term=self._node.term,
        )
