"""The links between nodes, which carry Raft's messages and let the nodes of a new cluster find each other.

`codec` serializes messages, `links` maintains the streams, `bootstrap` exchanges identities at the first
start, and `joining` asks an existing cluster to admit this node. The server side is `raftd.services.peer`.
Raft itself (`raftd.core`) knows none of this.
"""
