"""The replicated state machine: etcd's key-value model with sessions, over an ordered-map transaction.

`machine` is the way in; `command` defines the log's entries, `check` the validity of requests. The package
knows neither LMDB nor Raft nor gRPC, and no clock.
"""

from raftd.kv.state_machine import TABLES, StateMachine

__all__ = ["TABLES", "StateMachine"]
