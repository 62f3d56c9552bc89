"""The replicated state machine: etcd's key-value model with sessions, over an ordered-map transaction.

`raftd.kv.state_machine` is the entry point. The package knows nothing of LMDB, gRPC or clocks.
"""

from raftd.kv.state_machine import TABLES, StateMachine

__all__ = ["TABLES", "StateMachine"]
