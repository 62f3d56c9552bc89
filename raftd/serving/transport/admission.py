"""The transport's hooks for overload control. These defaults admit everything.

A client port passes `raftd.serving.admission.admission.FairAdmission` instead.
"""

from typing import Protocol

from raftd.shared.errors import Status
from raftd.shared.tls.identity import Identity
from raftd.shared.transport.call import Call


class Connection(Protocol):
    """An accepted connection, of any protocol. `identity` is that of its certificate."""

    peer: str
    identity: Identity | None

    @property
    def has_calls(self) -> bool: ...

    def drop_stalled(self, stall_s: float, status: Status) -> bool:
        """End with `status` the responses that have made no progress for `stall_s`, and free their bytes.
        Return True if there were any. Progress is measured between the calls of this method."""

    def evict(self) -> None:
        """Close the connection, and tell its peer why if the protocol allows."""

    def close(self) -> None: ...


class Account:
    """Admits one connection's calls, and accounts for the memory that they take. No method raises unless it
    says so."""

    def admit(self, call: Call) -> None:
        """Execute a call whose request has arrived, now or later, or finish it with a refusal."""
        call.execute()

    def release(self, call: Call) -> bool:
        """Called when a call has finished, before its result is sent. Return False to withhold the result."""
        return True

    def on_refused(self, call: Call, status: Status) -> None:
        """Called for a call that is refused before `admit`."""

    def count_messages(self, call: Call, received_bytes: int, sent_bytes: int) -> None:
        """Called for the messages of a stream."""

    def count_received(self, change_bytes: int) -> None:
        """Called when the incomplete HTTP requests take more or less memory. Raises Status for too much."""

    def count_unsent(self, change_bytes: int) -> None:
        """Called when the output that waits for the peer has grown or shrunk."""

    def close(self) -> None:
        """Called when the connection is closed. Idempotent."""


class Admission:
    """The overload control of one port. It opens an `Account` for each connection."""

    def open(self, connection: Connection) -> Account:
        return Account()

    def evict_connections(self) -> bool:
        """Close connections to free file descriptors. Return False if none was closed."""
        return False
