"""Fills in the response header. A stored result has only the revision; the node that replies adds the cluster
id, member id and term.

Protobuf merges a message field that occurs twice, so the node's fields are prepended to the serialized reply
without parsing it (protobuf encoding guide, "Last One Wins").
"""

from raftd.node.node import Node
from raftd.shared.http2.chunks import Chunks, Serialized
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.fast_codec import header_prefix


class Headers:
    """Adds this node's header fields to serialized replies."""

    def __init__(self, node: Node, cluster_id: int, node_id: int) -> None:
        self._node = node
        self.cluster_id = cluster_id
        self._node_id = node_id
        self._term = -1
        self._prefix = b""

    @property
    def prefix(self) -> bytes:
        """The bytes to prepend to a serialized etcd response whose header has at most the revision."""
        if self._term != self._node.term:
            self._term = self._node.term
            self._prefix = header_prefix(self.cluster_id, self._node_id, self._term)
        return self._prefix

    def complete(self, body: bytes) -> bytes:
        return self.prefix + body

    def complete_any(self, body: Serialized) -> Serialized:
        """Like `complete`, for a body that may be in chunks."""
        return self.complete(body) if isinstance(body, bytes) else Chunks([self.prefix, *body.pieces])

    def header(self, revision: int = 0) -> rpc_pb2.ResponseHeader:
        return rpc_pb2.ResponseHeader(
            cluster_id=self.cluster_id,
            member_id=self._node_id,
            revision=revision,
            raft_term=self._node.term,
        )
